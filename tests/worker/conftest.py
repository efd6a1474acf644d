from tests.tasks.conftest import app, cli, deploy, echo, flows, kit, timed, work  # noqa: F401 - fixtures
