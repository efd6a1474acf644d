import pytest

from tests.effects.world import World
from tests.tasks.conftest import app, echo, kit  # noqa: F401 - fixtures


@pytest.fixture
def world(harness):
    return World(harness)
