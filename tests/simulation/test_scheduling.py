"""With default limits: how work spreads over processes, how much is claimed, and when outcomes are written."""

import threading
from datetime import timedelta

import pytest

from outbox_core.dispatch import dispatch_slice
from outbox_core.drain.tenant import drain_tenant
from outbox_core.execution.claim import ClaimState
from outbox_core.execution.slice import run_slice
from outbox_core.subscriptions import add_subscription
from outbox_core.worker.turn import run_turn
from tests.harness.base import ACME
from tests.harness.examples import claim, materialize, subscription
from tests.harness.faults import Fault, FaultyStore, When, with_calls
from tests.simulation.play import append, drain_whole, run_whole
from tests.waiting import wait_until


def logged(harness, bot, events, **limits):
    if harness.name == "mongo":
        harness.local_clock.freeze()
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

    def bot(_run):
        claimed.append(count(harness, "claimed"))
        if harness.hints.sent:  # An idle process takes the message while this bot runs.
            run_slice(harness.acme, runtime, harness.hints.sent.pop()[2])

    harness.cap_slots(slots)
    runtime = logged(harness, bot, 12, claim_batch=1)
    run_turn(harness.acme, runtime)
    assert (max(claimed), count(harness, "done")) == (concurrent, 12)


@pytest.mark.promise("E42")
def test_at_most_four_messages_are_queued_and_each_works_once(harness):
    runtime = harness.runtime()
    assert [dispatch_slice(harness.acme, runtime) for _ in range(5)] == [True] * 4 + [False]
    assert run_slice(harness.acme, runtime) is not None, "a direct call does not wait for the queue"
    token = harness.hints.sent[0][2]
    assert [run_slice(harness.acme, runtime, token) is None for _ in range(2)] == [False, True]
    assert [dispatch_slice(harness.acme, runtime) for _ in range(2)] == [True, False]


@pytest.mark.promise("E41")
@pytest.mark.parametrize(("milliseconds", "sizes"), [(0, [1, 11]), (100, [1, 2, 5, 4]), (2_000, [1] * 12)])
def test_claims_start_with_one_effect_and_grow_for_quick_bots_and_busy_processes(twin, milliseconds, sizes):
    claims = {}

    def bot(run):
        claims.setdefault(twin.row(run.effect_id)["claim_id"], []).append(run.effect_id)
        twin.advance(timedelta(milliseconds=milliseconds))

    runtime = logged(twin, bot, 12)
    drain_whole(twin.acme, runtime)
    if milliseconds:  # Slightly high, so that rounding cannot change a size.
        runtime.pace.note(ACME, "bot", milliseconds / 990)
    run_whole(twin.acme, runtime)
    assert [len(ids) for ids in claims.values()] == sizes


@pytest.mark.promise("E41")
def test_effects_behind_an_overrunning_bot_are_released_with_a_hint(harness):
    def bot(_run):
        assert count(harness, "claimed") == 3
        harness.advance(timedelta(milliseconds=101))
        wait_until(lambda: harness.hints.sent)

    runtime = logged(harness, bot, 3)
    runtime.pace.note(ACME, "bot", 0.0)
    run_turn(harness.acme, runtime)
    assert (count(harness, "done"), count(harness, "pending")) == (1, 2)


@pytest.mark.promise("E50")
@pytest.mark.parametrize(("milliseconds", "most", "writes"), [(0, 12, 1), (3, 3, 4), (20, 2, 12)])
def test_unrecorded_work_is_limited_to_the_settle_interval_or_two_effects(twin, milliseconds, most, writes):
    finished, unrecorded = [], []

    def bot(run):
        twin.advance(timedelta(milliseconds=milliseconds))
        finished.append(run.effect_id)
        unrecorded.append(len(finished) - len(twin.raw("runs")))

    def slow_settle(*arguments):
        threading.Event().wait(0.005)
        return store.tenant(ACME).effects.settle(*arguments)

    runtime, store = logged(twin, bot, 12, claim_ahead=timedelta(seconds=1)), FaultyStore(twin.store)
    runtime.pace.note(ACME, "bot", milliseconds / 1_000)
    run_turn(with_calls(twin.acme, "effects", settle=slow_settle), runtime)
    assert max(unrecorded) <= most
    assert store.calls.count("effects.settle") <= writes
    assert count(twin, "done") == 12


def test_a_drain_hands_a_tenant_that_keeps_appending_to_a_delayed_turn(harness):
    runtime, delayed = logged(harness, print, 4), []
    harness.hints.turn_later = lambda *arguments: delayed.append(arguments) or True
    late = Fault("progress.commit", When.AFTER, None, then=lambda: append(harness.acme, runtime, "late"))
    assert drain_tenant(FaultyStore(harness.store, late).tenant(ACME), runtime).reached_seq == 4
    assert delayed == [(ACME, 0.02)]


@pytest.mark.promise("E41")
def test_a_slow_read_does_not_release_a_claim_before_it_starts(twin):
    def stall():
        twin.advance(timedelta(seconds=11))
        wait_until(lambda: "effects.renew" in store.answered)

    runtime = logged(twin, print, 1)
    drain_whole(twin.acme, runtime)
    store = FaultyStore(twin.store, Fault("log.get", When.AFTER, None, then=stall))
    assert run_slice(store.tenant(ACME), runtime).settled == 1
    assert "effects.release" not in store.calls


def test_time_spent_writing_counts_towards_an_overrun_only_up_to_its_limit(twin):
    (key,) = materialize(twin.acme, 1, now=twin.now())
    lease, began = timedelta(minutes=1), twin.clock.monotonic()
    state = ClaimState(claim(twin.acme, 1, lease), twin.clock, lease)
    state.start(key, lease)
    for expected in (0.7, 1.0):
        with state.writing():
            twin.advance(timedelta(seconds=0.6))
            assert state.overrun_at(0.1, 1.0) - began == pytest.approx(expected)
