from tests.effects.conftest import world  # noqa: F401 - a fixture
from tests.tasks.conftest import app, echo  # noqa: F401 - fixtures
