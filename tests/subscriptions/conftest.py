from tests.engine.conftest import world  # noqa: F401 - a fixture
from tests.events.conftest import add_task, command, seen  # noqa: F401 - fixtures
from tests.tasks.conftest import app, cli, deploy, echo, flows, kit, timed, work  # noqa: F401 - fixtures
