"""A call has one ending, and everyone learns the same one, whichever stop races with it."""

import logging

import pytest

from tests.tasks.undo.races import Race, races, run, violations
from tests.tiers import seeds

pytestmark = [pytest.mark.promise("T32", "T33"), pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.CRITICAL, logger="celery")


def broken(chosen):
    return {race: found for race in chosen if (found := list(violations(race, run(race))))}


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(quick=1, long=2, soak=70))
def test_each_stop_races_with_each_ending(seed):
    assert broken(races(seed)) == {}


@pytest.mark.parametrize(
    "race",
    [
        Race("deadline", "after the last step", "return", ("chain", "caller"), "outbox"),
        Race("terminate", "after the last step", "return", ("caller",), "outbox"),
        Race("deadline", "asleep", "return", ("chain to a group",), "cache+memory://"),
    ],
)
def test_everyone_learns_the_same_ending(race):
    assert broken([race]) == {}
