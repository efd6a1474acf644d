"""With default limits: how work spreads over processes and when outcomes are written."""

from datetime import timedelta

import pytest

from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.run.slice import run_slice
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.base import ACME
from tests.harness.examples import subscription
from tests.harness.faults import Fault, FaultyStore, When
from tests.simulation.play import append, drain_whole, run_turn, run_whole
from tests.waiting import wait_until


def logged(harness, bot, events, **limits):
    runtime = harness.runtime({"bot": bot}, adaptive=True, **limits)
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, *(f"e{number}" for number in range(events)))
    harness.hints.sent.clear()
    return runtime


def count(harness, state):
    return len(harness.raw("trigger_effects", state=state))


@pytest.mark.promise("E42")
@pytest.mark.parametrize(("slots", "concurrent"), [(0, 12), (3, 3)])
def test_a_tenant_uses_every_idle_process_unless_its_slots_are_limited(harness, slots, concurrent):
    claimed = []

    def idle_process():
        run_slice(harness.acme, runtime, admission=Admission.of(harness.store, runtime, ""))

    def bot(_run):
        claimed.append(count(harness, "claimed"))
        idle_process()

    harness.cap_slots(slots)
    runtime = logged(harness, bot, 12, claim_batch=1)
    drain_whole(harness.acme, runtime)
    idle_process()
    assert (max(claimed), count(harness, "done")) == (concurrent, 12)


@pytest.mark.promise("E41")
def test_effects_behind_a_slow_bot_are_released_with_a_hint(harness):
    claimed = []

    def bot(_run):
        claimed.append(count(harness, "claimed"))
        harness.hints.sent.clear()
        harness.advance(runtime.limits.slice_time)
        wait_until(lambda: harness.hints.sent)

    runtime = logged(harness, bot, 3)
    run_turn(harness.acme, runtime)
    assert (claimed, count(harness, "done"), count(harness, "pending")) == ([3], 1, 2)


@pytest.mark.promise("E50")
@pytest.mark.parametrize(("milliseconds", "most", "writes"), [(0, 12, 1), (10, 3, 4), (30, 1, 12)])
def test_unrecorded_work_is_limited_to_the_settle_interval_or_one_effect(twin, milliseconds, most, writes):
    finished, unrecorded = [], []

    def bot(run):
        twin.advance(timedelta(milliseconds=milliseconds))
        finished.append(run.effect_id)
        unrecorded.append(len(finished) - len(twin.raw("runs")))

    runtime, store = logged(twin, bot, 12), FaultyStore(twin.store)
    run_turn(store.tenant(ACME), runtime)
    assert (max(unrecorded), store.calls.count("effects.settle_claims")) == (most, writes)
    assert count(twin, "done") == 12


@pytest.mark.promise("E41")
def test_effects_that_a_slow_read_made_late_run_once_and_use_no_attempt(twin):
    def stall():
        twin.advance(timedelta(seconds=11))
        wait_until(lambda: "effects.release" in store.answered)

    ran = []
    runtime = logged(twin, ran.append, 1)
    drain_whole(twin.acme, runtime)
    store = FaultyStore(twin.store, Fault("log.get", When.AFTER, None, then=stall))
    run_whole(store.tenant(ACME), runtime)
    (row,) = twin.raw("trigger_effects")
    assert (len(ran), row["state"], row["attempts"]) == (1, "done", 0)
