import pytest

from tests.durable.conftest import app, echo, kit  # noqa: F401 - fixtures
from tests.flow.world import World


@pytest.fixture
def world(harness):
    return World(harness)
