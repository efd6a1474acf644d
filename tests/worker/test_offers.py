"""Ticks and hints on both stores: who is told that there is work, and what a drain leaves at its end."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.operations.upkeep import ticks as drains_module
from outbox_core.operations.upkeep import ticks as repair_module
from outbox_core.operations.upkeep.ticks import dispatch_drains, dispatch_slices, repair_undrained
from outbox_core.subscriptions.drain import Step, drain_tenant
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.base import ACME
from tests.harness.examples import event, materialize, subscription
from tests.harness.faults import with_calls
from tests.simulation.play import append, cursor_of, drain, drain_whole, rows_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.subscriptions.drain import DrainReport
    from tests.harness.base import Harness


GRACE = timedelta(seconds=30)


@pytest.mark.promise("E16")
def test_an_event_that_is_appended_as_the_flag_is_cleared_is_drained_at_once(harness: Harness) -> None:
    """Else the append that follows the clearing would wait for a tick."""
    store, runtime = harness.acme, harness.runtime()
    add_subscription(store, subscription("s"))
    append(store, runtime, "a")
    second: list[DrainReport | None] = []

    def clear_then_append(reached_seq: int) -> bool:
        cleared = store.part(MongoEventLog).clear_undrained(reached_seq)
        append(store, runtime, "b")
        second.append(drain_tenant(store, runtime))
        return cleared

    drain(with_calls(store, "log", clear_undrained=clear_then_append), runtime)
    assert len(second) == 1
    assert second[0] is not None
    assert sorted(rows_of(harness, ACME)) == ["a|s", "b|s"]


@pytest.mark.promise("E16")
def test_a_drain_that_must_end_as_more_is_appended_hints_for_it(harness: Harness) -> None:
    """The append does not: the flag is set still."""
    store, runtime = harness.acme, harness.runtime(stopping=lambda: True)
    append(store, runtime, "a")

    def append_then_clear(reached_seq: int) -> bool:
        append(store, runtime, "b")
        harness.hints.sent.clear()
        return store.part(MongoEventLog).clear_undrained(reached_seq)

    assert drain(with_calls(store, "log", clear_undrained=append_then_clear), runtime).reached_seq == 1
    assert harness.hints.sent == [("turn", ACME, None)]


@pytest.mark.promise("E13")
def test_a_drain_that_loses_the_race_for_an_unmoved_cursor_keeps_the_undrained_flag(harness: Harness) -> None:
    """A peer that waited before a hole has only noted a mark: nobody else moves the cursor."""
    store, runtime = harness.acme, harness.runtime()
    append(store, runtime, "a")
    commits: list[bool] = []

    def commit_late(read: Any, **values: Any) -> bool:
        if not commits:
            store.part(MongoDrainProgress).commit(read, seq=read.seq, marks=(), poison=read.poison, entry=None)
        commits.append(store.part(MongoDrainProgress).commit(read, **values))
        return commits[-1]

    assert drain(with_calls(store, "progress", commit=commit_late), runtime).step is Step.CAUGHT_UP
    assert commits == [False, True]
    assert cursor_of(harness, ACME) == 1


@pytest.mark.promise("E04")
def test_only_numbers_that_were_read_to_be_missing_are_filled(harness: Harness) -> None:
    """Beyond a full batch nothing was read."""
    store, runtime = harness.acme, harness.runtime(event_batch=3)
    allocation = store.part(MongoEventLog).allocate(9)
    store.part(MongoEventLog).insert([event(seq, now=allocation.now) for seq in allocation.seqs if seq != 2])
    filled: list[list[int]] = []

    def fill(seqs: Sequence[int], **options: bool) -> int:
        filled.append(list(seqs))
        return store.part(MongoEventLog).fill(seqs, **options)

    watched = with_calls(store, "log", fill=fill)
    drain(watched, runtime)
    assert filled == []
    harness.advance(GRACE + timedelta(seconds=6))
    assert drain_whole(watched, runtime).reached_seq == 9
    assert filled == [[2]]


@pytest.mark.promise("E16")
def test_a_drain_that_must_end_sends_a_hint_for_the_rest(harness: Harness) -> None:
    store, runtime = harness.acme, harness.runtime(event_batch=1, stopping=lambda: True)
    append(store, runtime, "a", "b", "c")
    assert drain(store, runtime).step is Step.ADVANCED
    assert harness.hints.sent[-1] == ("turn", ACME, None)
    next_one = drain_tenant(store, runtime)
    assert next_one is not None
    assert next_one.reached_seq == 2


@pytest.mark.promise("E03")
def test_a_drain_that_got_no_further_than_a_gap_leaves_it_to_the_tick(harness: Harness) -> None:
    """A hint would bring the next one at once, for as long as the grace."""
    store, runtime = harness.acme, harness.runtime()
    store.part(MongoEventLog).allocate(1)
    append(store, runtime, "b")
    harness.hints.sent.clear()
    assert drain(store, runtime).step is Step.WAITING
    assert harness.hints.sent == []


@pytest.mark.promise("E16")
def test_ticks_reach_every_tenant_page_after_page(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drains_module, "_PAGE", 2)
    monkeypatch.setattr(repair_module, "_PAGE", 2)
    runtime, tenants = harness.runtime(), [f"t{number}" for number in range(5)]
    for tenant in tenants:
        append(harness.store.tenant(tenant), runtime, "a")
        harness.change("event_sequences", tenant, undrained=False)
    assert repair_undrained(harness.store, runtime) == 5
    harness.hints.sent.clear()
    assert dispatch_drains(harness.store, runtime) == 5
    assert [tenant for _, tenant, _ in harness.hints.sent] == tenants


@pytest.mark.promise("C04")
def test_a_tick_that_another_beat_has_just_done_offers_nothing(harness: Harness) -> None:
    runtime, limits = harness.runtime(), harness.limits
    append(harness.acme, runtime, "a")
    materialize(harness.acme, 1, now=harness.now())
    harness.change("event_sequences", ACME, undrained=False)
    assert [repair_undrained(harness.store, runtime), repair_undrained(harness.store, runtime)] == [1, 0]
    assert dispatch_drains(harness.store, runtime) == 1
    assert dispatch_slices(harness.store, runtime) == 1
    append(harness.other, runtime, "a")
    materialize(harness.other, 1, now=harness.now())
    harness.change("event_sequences", "other", undrained=True)
    assert [dispatch_drains(harness.store, runtime), dispatch_slices(harness.store, runtime)] == [0, 0]
    harness.advance(max(limits.drain_tick, limits.sweep_tick))
    assert [dispatch_drains(harness.store, runtime), dispatch_slices(harness.store, runtime)] == [2, 2]


@pytest.mark.promise("E01", "E07")
def test_a_subscription_created_before_an_append_matches_it_during_a_drain(harness: Harness) -> None:
    """Both come while a drain is between its cursor and the log."""
    store, runtime = harness.acme, harness.runtime()
    append(store, runtime, "a")
    ruled: list[str] = []

    def rule_then_read(seq: int, limit: int) -> object:
        if not ruled:
            ruled.append(add_subscription(store, subscription("s")).rule.sub_id)
            append(store, runtime, "b")
        return store.part(MongoEventLog).read_after(seq, limit)

    drain(with_calls(store, "log", read_after=rule_then_read), runtime)
    assert cursor_of(harness, ACME) == 2
    assert sorted(rows_of(harness, ACME)) == ["b|s"]
