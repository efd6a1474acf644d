from tests.tasks.conftest import app, cli, deploy, echo, flows, kit, later, timed, work  # noqa: F401 - fixtures
