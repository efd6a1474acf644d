"""Pruning the lifecycle streams of all tenants: what goes, what is kept, and whom a failure concerns."""

from __future__ import annotations

import logging
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

from outbox_core.common.limits import Limits
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import TransientError
from outbox_core.observers.api import Consumers
from outbox_core.observers.consumers import LetterState, Poll, Start
from outbox_core.observers.poll import observe_lifecycle
from outbox_core.observers.ticks import prune_lifecycle
from tests.harness.examples import said
from tests.harness.faults import FaultyStore, with_calls
from tests.harness.lifecycle import CURSORS, begun, deletion, register, tell, tell_many
from tests.harness.surroundings import as_observed
from tests.simulation.observing import Cache, cursor, observer, poll_to_rest, put_cards, watched

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Store, Tenant
    from tests.harness.base import Harness


DAY, LONG = timedelta(days=1), Limits().lifecycle_retention + timedelta(minutes=1)


class Tenants:
    """A store some of whose tenants a test has changed."""

    def __init__(self, store: Store, **changed: Tenant) -> None:
        self._store, self._changed = as_observed(store), changed
        self.maintenance = self._store.maintenance

    def tenant(self, tenant_id: str):
        return as_observed(self._changed.get(tenant_id) or self._store.tenant(tenant_id))


class Pruned(NamedTuple):
    events: int
    letters: int


def prune(harness: Harness, store: Store | None = None, **limits: Any) -> Pruned | None:
    """Prune at the next tick, and count the documents that have gone."""
    harness.advance(harness.limits.prune_tick)

    def stored() -> list[set[str]]:
        return [{one["_id"] for one in harness.raw(name)} for name in ("lifecycle_outbox", "lifecycle_dead_letters")]

    before = stored()
    if not prune_lifecycle(as_observed(store or harness.store), harness.runtime(**limits)):
        return None
    return Pruned(*(len(old - new) for old, new in zip(before, stored(), strict=True)))


def left(store: Tenant) -> list[int]:
    return [
        entry.sequence
        for entry in as_observed(store).stream.read_after(as_observed(store).stream.floor() - 1, 1_000).entries
    ]


def level(store: Tenant, *consumers: str, at: int | None = None) -> None:
    """Have consumers that have acknowledged up to a number."""
    for name in consumers:
        taken = begun(store, name)
        assert as_observed(store).consumers.acknowledge(
            taken, read=0, sequence=as_observed(store).stream.head() if at is None else at
        )
        assert as_observed(store).consumers.release(taken, idle=False, delay=timedelta(0))


@pytest.mark.promise("L13")
def test_only_old_events_that_every_consumer_has_acknowledged_are_pruned(harness: Harness) -> None:
    store = harness.acme
    tell_many(store, 4)
    harness.advance(LONG)
    tell_many(store, 3, first=5)
    level(store, "far")
    level(store, "near", at=2)
    tell_many(harness.other, 2)
    level(harness.other, "far")
    assert prune(harness) == Pruned(2, 0)
    assert left(store) == [3, 4, 5, 6, 7]
    state = Consumers(as_observed(store)).state()
    assert (state.floor, state.prunable.held_by, state.lags) == (3, ("near",), {"far": 0, "near": 5})
    assert "near has acknowledged 2 of 7" in state.prunable.why
    as_observed(store).consumers.retire("near", "ann", "gone")
    assert prune(harness) == Pruned(2, 0)
    assert left(store) == [5, 6, 7]
    assert left(harness.other) == [1, 2]
    harness.advance(LONG)
    assert prune(harness) == Pruned(5, 0)
    assert (as_observed(store).stream.floor(), as_observed(harness.other).stream.floor()) == (8, 3)


@pytest.mark.promise("L13")
@pytest.mark.scenario(17)
def test_events_after_the_cursor_of_a_paused_consumer_outlast_the_retention(harness: Harness) -> None:
    """C is paused 8 days with a retention of 7, D has acknowledged all (seen at: FerroEHR #3330)."""
    store, runtime = harness.acme, harness.runtime()
    watched(store, runtime, 5, consumer="c")
    level(store, "d")
    level(store, "c", at=2)
    assert as_observed(store).consumers.set_paused(["c"], said(), paused=True) == ["c"]
    harness.advance(8 * DAY)
    assert prune(harness, lifecycle_retention=7 * DAY) == Pruned(2, 0)
    assert left(store) == [3, 4, 5]
    harness.advance(100 * DAY)
    assert prune(harness, lifecycle_retention=7 * DAY) == Pruned(0, 0)
    as_observed(store).consumers.set_paused(["c"], said(), paused=False)
    told = Cache()
    poll_to_rest(harness, store, runtime, observer(told, "c"))
    assert (told.ids, told.reconciled, cursor(store, "c")) == (["-c3", "-c4", "-c5"], [], 5)
    assert prune(harness, lifecycle_retention=7 * DAY) == Pruned(3, 0)


@pytest.mark.promise("L12")
@pytest.mark.scenario(18)
@pytest.mark.parametrize("gone", ["some", "all"])
@pytest.mark.parametrize("able", [True, False], ids=["reconciles", "stops"])
def test_a_cursor_below_the_retained_floor_is_reported_and_never_reads_on_silently(
    harness: Harness, gone: str, *, able: bool
) -> None:
    """A cursor below the retained floor read on as if nothing were missing (seen at: technocore-chat PR 800)."""
    store, runtime, cache = harness.acme, harness.runtime(), Cache()
    watched(store, runtime, 6)
    put_cards(store, "live")
    level(store, "far", at=6 if gone == "all" else 4)
    harness.advance(LONG)
    # The consumer has not begun: it is taken out of the reckoning, as a restored backup does it, then it is back.
    harness.change(CURSORS, "acme|cache", retired_at=harness.now())
    assert prune(harness) == Pruned(6 if gone == "all" else 4, 0)
    harness.change(CURSORS, "acme|cache", retired_at=None, last_acked_sequence=1)
    cache.cards = {"c1", "c2", "live"}
    one = observer(cache) if able else observer(cache, reconcile=None)
    report = observe_lifecycle(as_observed(store), runtime, one)
    assert not cache.told
    if able:
        assert (report.reconciled, cache.reconciled) == (True, ["events after 1 are gone"])
        assert (cache.cards, cursor(store)) == ({"live"}, 6)
        (row,) = store.part(MongoAuditLog).rows(code="lifecycle-observation:consumer-reconciled")
        assert row.why == "events after 1 are gone"
    else:
        assert (report.poll, cursor(store)) == (Poll.STOPPED, 1)
        (consumer,) = (row for row in as_observed(store).consumers.all() if row.consumer_id == "cache")
        assert consumer.stopped_for == "events after 1 are gone"


@pytest.mark.promise("L12", "L13")
@pytest.mark.scenario(53)
def test_a_consumer_that_starts_from_the_beginning_of_a_fully_pruned_stream_reconciles(harness: Harness) -> None:
    """A registration that raced the pruning, or came after it, found no row and took that for an empty stream."""
    store, runtime, cache = harness.acme, harness.runtime(), Cache()
    put_cards(store, "live")
    tell_many(store, 3)
    harness.advance(LONG)

    def before_the_rows_go(*told: Any) -> int:
        register(store)
        return as_observed(harness.acme).stream.prune(*told)

    raced = with_calls(store, "stream", prune=before_the_rows_go)
    assert prune(harness, Tenants(harness.store, acme=raced)) == Pruned(3, 0)
    assert observe_lifecycle(as_observed(store), runtime, observer(cache)).reconciled
    assert (cache.cards, cache.told, cursor(store)) == ({"live"}, [], 3)


@pytest.mark.promise("L13")
def test_an_acknowledgement_during_pruning_is_not_mistaken_for_an_invalid_cursor(
    harness: Harness,
) -> None:
    store = harness.acme
    tell_many(store, 3)
    level(store, "cache")
    harness.advance(LONG)
    real = as_observed(store).stream.head

    def head() -> int:
        found = real()
        (event,) = tell(store, deletion(4))
        taken = as_observed(store).consumers.lease("cache", "worker-2", timedelta(seconds=15))
        assert taken is not None
        assert as_observed(store).consumers.acknowledge(taken, read=3, sequence=event.sequence)
        return found

    raced = with_calls(store, "stream", head=head)
    assert prune(harness, Tenants(harness.store, acme=raced)) == Pruned(3, 0)


@pytest.mark.promise("L13")
def test_one_tick_prunes_everything_in_bounded_batches(harness: Harness) -> None:
    for store in (harness.acme, harness.other):
        tell_many(store, 4)
        level(store, "cache")
    harness.advance(LONG)
    counting = FaultyStore(harness.store)
    assert prune(harness, counting, prune_batch=3) == Pruned(8, 0)
    assert counting.calls.count("stream.prune") == 4


@pytest.mark.promise("L13")
def test_of_two_ticks_at_once_one_prunes(harness: Harness) -> None:
    tell_many(harness.acme, 1)
    assert prune(harness) is not None
    assert not prune_lifecycle(as_observed(harness.store), harness.runtime())


@pytest.mark.promise("L13")
def test_resolved_dead_letters_go_after_the_retention_and_unresolved_ones_stay_with_their_event(
    harness: Harness,
) -> None:
    store = harness.acme
    taken = begun(store)
    first, second = tell_many(store, 2)
    for event in (first, second):
        assert as_observed(store).consumers.dead_letter(
            taken, event, read=event.sequence - 1, attempts=10, failure_class="KeyError"
        )
    harness.advance(LONG)
    assert as_observed(store).consumers.resolve("cache", first.event_id, "ann", "seen to")
    # It is its resolution that has to be old, not the letter.
    assert prune(harness) == Pruned(2, 0)
    harness.advance(LONG)
    assert prune(harness) == Pruned(0, 1)
    (letter,) = as_observed(store).consumers.letters()
    assert (letter.event_id, letter.event, letter.state) == (second.event_id, second, LetterState.UNRESOLVED)
    as_observed(store).consumers.retire("cache", "ann", "")
    harness.advance(LONG)
    assert prune(harness) == Pruned(0, 1)


@pytest.mark.promise("L13")
def test_one_tenants_damaged_counter_keeps_no_other_from_being_pruned_and_is_reported(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("acme", "beta", "gamma"):
        tell_many(harness.store.tenant(name), 2)
    harness.change("lifecycle_sequences", "acme", last_sequence="broken")
    harness.advance(LONG)
    with caplog.at_level(logging.ERROR, "outbox.lifecycle"):
        assert prune(harness) == Pruned(4, 0)
    (record,) = caplog.records
    assert "acme" in record.getMessage()


@pytest.mark.promise("L13")
def test_one_failing_tenant_stops_no_other_and_a_store_outage_ends_pruning(
    harness: Harness,
) -> None:
    names = [f"t{number}" for number in range(6)]
    for name in names:
        tell_many(harness.store.tenant(name), 1)
    harness.advance(LONG)
    asked: list[str] = []

    def silent(name: str) -> Tenant:
        def prune_it(*_: object) -> int:
            asked.append(name)
            raise TransientError("no answer")

        return with_calls(harness.store.tenant(name), "stream", prune=prune_it)

    some = Tenants(harness.store, **{name: silent(name) for name in ("t0", "t1", "t3")})
    assert prune(harness, some) == Pruned(3, 0)
    with pytest.raises(TransientError):
        prune(harness, Tenants(harness.store, **{name: silent(name) for name in names}))
    assert asked == ["t0", "t1", "t3", "t0", "t1", "t2"]


@pytest.mark.promise("L10", "L12")
@pytest.mark.parametrize("able", [True, False], ids=["reconciles", "does not"])
def test_an_undecodable_consumer_stops_raises_one_alarm_and_waits_for_an_operator(
    harness: Harness, caplog: pytest.LogCaptureFixture, *, able: bool
) -> None:
    store, runtime, cache = harness.acme, harness.runtime(), Cache()
    watched(store, runtime, 1)
    harness.change(CURSORS, "acme|cache", start="broken")
    one = observer(cache) if able else observer(cache, reconcile=None)
    with caplog.at_level(logging.ERROR, "outbox.lifecycle"):
        for _ in range(3):
            report = observe_lifecycle(as_observed(store), runtime, one)
            assert (report.poll, report.wait) == (Poll.STOPPED, None)
            harness.advance(timedelta(seconds=61))
    (record,) = caplog.records
    assert "does not decode" in record.getMessage()
    assert not cache.told
    assert as_observed(store).consumers.retire("cache", "ann", "broken")
    as_observed(store).consumers.register("cache", Start.BEGINNING, "ann")
    assert observe_lifecycle(as_observed(store), runtime, observer(cache)).reconciled


@pytest.mark.promise("L12")
def test_a_fence_that_is_no_number_is_repaired_by_the_next_lease(harness: Harness) -> None:
    store, runtime, cache = harness.acme, harness.runtime(), Cache()
    watched(store, runtime, 2)
    harness.change(CURSORS, "acme|cache", fence="broken")
    poll_to_rest(harness, store, runtime, observer(cache))
    assert cache.ids == ["-c1", "-c2"]
