"""A call has one ending, and everyone learns the same one, whichever stop races with it."""

import logging

import pytest

from outbox_core.common.ids import task_key
from outbox_core.operations.tasks.sweeping import sweep_tasks
from tests.tiers import seeds
from tests.workflows.undo.races import Race, races, run, violations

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


def test_a_revocation_that_is_only_recorded_so_far_stops_the_chain_of_an_overdue_call(app, kit):
    ran = []

    @app.task(name="late", bind=True)
    def late(self):
        kit.advance("2h")
        sweep_tasks(app.outbox.store, app.outbox.runtime)
        app.outbox.store.maintenance.remember_revoked([task_key("default", self.request.id)])

    @app.task(name="following")
    def following():
        ran.append("following")

    result = (late.si().set(deadline="1h") | following.si()).delay()
    kit.drain_and_run_all()
    assert (result.parent.state, result.state, ran) == ("SUCCESS", "REVOKED", [])
