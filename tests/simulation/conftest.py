"""Fixtures that several files of this folder share."""

import pytest

from tests.simulation.round_trips import Site
from tests.simulation.workers.simulation import simulated


@pytest.fixture
def site():
    with simulated() as simulation, simulation.estimating_time():
        yield Site(simulation)
