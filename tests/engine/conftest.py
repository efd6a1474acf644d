import pytest

from tests.engine.world import World
from tests.tasks.conftest import app, cli, deploy, echo, flows, kit, timed, work  # noqa: F401 - fixtures


@pytest.fixture
def world(harness):
    return World(harness)
