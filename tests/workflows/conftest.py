from tests.tasks.conftest import app, cli, flows, kit, timed  # noqa: F401 - fixtures
