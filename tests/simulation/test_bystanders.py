"""Healthy work beside the faults that applications cause, on simulated workers. See `workers/bystanders.py`."""

import random

import pytest

from tests.chaos.plan import APPLICATION_KINDS, LOAD, TRANSACTIONS
from tests.simulation.workers.bystanders import simulate_faults
from tests.tiers import seeds

pytestmark = [pytest.mark.promise("E58"), pytest.mark.timeout(900)]

KINDS = [kind for kind in APPLICATION_KINDS if kind.name != "upgrade"]
"""The stand-in builds no indexes, so only the chaos run has an upgrade."""

SEEDS_OF_A_ROUND = 2


def faults_of(seed):
    """Each round of seeds deals out all faults in a new order."""
    round_number, turn = divmod(seed, SEEDS_OF_A_ROUND)
    dice = random.Random(round_number)  # noqa: S311 - a seeded simulation
    dealt = []
    for lanes in (TRANSACTIONS, LOAD):
        kinds = [kind for kind in KINDS if kind.lanes == lanes]
        dealt += dice.sample(kinds, len(kinds))
    return dealt[turn::SEEDS_OF_A_ROUND]


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(quick=1, long=4 * SEEDS_OF_A_ROUND - 1, soak=100))
def test_bystanders_run_once_and_on_time(seed):
    faults = faults_of(seed)
    findings = simulate_faults(seed, faults)
    assert not findings.violations, "\n".join(findings.violations)
    for fault in faults:
        assert findings.figures[fault.name].bystanders > 0
