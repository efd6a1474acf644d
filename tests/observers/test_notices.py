"""Whom a process tells of what it has committed, and that it tells nobody of what it has not."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.boards.store.boards import MongoCards
from outbox_core.errors import TransientError
from outbox_core.observers.api import Consumers
from outbox_core.observers.consumers import Poll
from outbox_core.observers.delivery import RECONCILING
from outbox_core.observers.poll import ConsumerHeartbeat, observe_lifecycle
from outbox_core.observers.runtime import LifecycleListeners
from outbox_core.worker.lifecycle_consumer import LifecycleConsumer
from tests.harness.base import ACME
from tests.harness.examples import said
from tests.harness.faults import Fault, FaultyStore, When, with_calls
from tests.harness.lifecycle import row
from tests.harness.surroundings import as_observed
from tests.simulation.observing import Cache, cursor, delete, observer, poll_to_rest, put_cards, restore, watched

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.store.store import Tenant
    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Harness


OVER = timedelta(seconds=16)


class Told(LifecycleListeners):
    """Keeps what was told."""

    def __init__(self) -> None:
        self.events: list[LifecycleEvent] = []

    def committed(self, event: LifecycleEvent) -> None:
        self.events.append(event)


def telling(harness: Harness) -> tuple[Runtime, Told]:
    told = Told()
    return replace(harness.runtime(), listeners=told), told


@pytest.mark.promise("L02")
def test_a_rolled_back_delete_that_another_process_completes_is_announced_only_by_that_process(
    harness: Harness,
) -> None:
    """Its first commit did not happen; when it tried again the card was deleted already."""
    put_cards(harness.acme, "c1")
    mine, told = telling(harness)
    theirs, others = telling(harness)

    def forestall() -> None:
        delete(harness.acme, theirs, "c1")

    faulty = FaultyStore(
        harness.store,
        Fault("transaction.commit", When.BEFORE, TransientError),
        Fault("log.fill", When.BEFORE, None, then=forestall),
    )
    delete(faulty.tenant(ACME), mine, "c1")
    assert faulty.struck
    assert (len(others.events), told.events) == (1, [])
    assert as_observed(harness.acme).stream.head() == 1


@pytest.mark.promise("L02")
def test_a_delete_whose_first_commit_did_not_happen_is_announced_once_as_it_is_stored(harness: Harness) -> None:
    put_cards(harness.acme, "c1")
    runtime, told = telling(harness)
    faulty = FaultyStore(harness.store, Fault("transaction.commit", When.BEFORE, TransientError, times=2))
    delete(faulty.tenant(ACME), runtime, "c1")
    delete(harness.acme, runtime, "c1")
    assert told.events == list(as_observed(harness.acme).stream.read_after(0, 10).entries)
    restore(harness.acme, runtime, "c1")
    assert told.events == list(as_observed(harness.acme).stream.read_after(0, 10).entries)


def without_heart(store: Tenant) -> Tenant:
    """Return the handle of a process that stalls whole: its heart beats no more either."""
    return with_calls(store, "consumers", renew=lambda *_: False)


def _stalls(harness: Harness) -> Runtime:
    return harness.runtime(worker="stalled")


@pytest.mark.promise("L07", "L11")
def test_a_consumer_that_stalled_beyond_its_lease_replays_no_dead_letter(harness: Harness) -> None:
    store, cache = harness.acme, Cache("c1")
    watched(store, harness.runtime(), 1)
    poll_to_rest(harness, store, harness.runtime(), observer(cache))
    (letter,) = as_observed(store).consumers.letters()
    cache.told, cache.fails = [], set()
    assert as_observed(store).consumers.ask_replay("cache", letter.event_id, "ann", "")

    def stall(*asked: object) -> Mapping[str, datetime]:
        harness.advance(OVER)
        return harness.acme.part(MongoCards).deletions(*asked)

    stalled = without_heart(with_calls(store, "cards", deletions=stall))
    assert observe_lifecycle(as_observed(stalled), _stalls(harness), observer(cache)).poll is Poll.LOST
    assert not cache.told
    assert observe_lifecycle(as_observed(store), harness.runtime(), observer(cache)).replayed == 1


@pytest.mark.promise("L07", "L12")
def test_a_consumer_that_stalled_beyond_its_lease_does_not_reconcile(harness: Harness) -> None:
    """It would take the cards of one moment for those of another, beside who reconciles now."""
    store, cache = harness.acme, Cache()
    watched(store, harness.runtime(), 1)
    as_observed(store).consumers.require_reconcile("cache", "ann", "")

    def stall(*asked: int) -> object:
        harness.advance(OVER)
        return as_observed(harness.acme).stream.read_after(*asked)

    stalled = without_heart(with_calls(store, "stream", read_after=stall))
    assert observe_lifecycle(as_observed(stalled), _stalls(harness), observer(cache)).poll is Poll.LOST
    assert not cache.reconciled
    found = row(store)
    assert found.failing is None or found.failing.event_id != RECONCILING
    assert observe_lifecycle(as_observed(store), harness.runtime(), observer(cache)).reconciled
    assert cursor(store) == 1


@pytest.mark.promise("L15")
def test_a_poll_that_waits_for_a_retry_says_how_far_behind_it_is(harness: Harness) -> None:
    store, runtime, cache = harness.acme, harness.runtime(), Cache("c1")
    watched(store, runtime, 3)
    assert [observe_lifecycle(as_observed(store), runtime, observer(cache)).lag for _ in range(2)] == [3, 3]


@pytest.mark.promise("L05")
@pytest.mark.parametrize("more", [{}, {"idempotent": True}, {"transactional": True}], ids=["plain", "batch", "own"])
def test_a_store_that_takes_longer_than_a_slice_to_answer_lets_each_poll_observe_something(
    harness: Harness, more: dict[str, bool]
) -> None:
    store, cache = harness.acme, Cache()
    watched(store, harness.runtime(), 3)

    def slow(*asked: int) -> object:
        harness.advance(2 * harness.limits.slice_time)
        return as_observed(harness.acme).stream.read_after(*asked)

    slowly = with_calls(store, "stream", read_after=slow)
    one = observer(cache, idempotent=more.get("idempotent", False), transactional=more.get("transactional", False))
    for number in range(1, 4):
        observe_lifecycle(as_observed(slowly), harness.runtime(), one)
        assert len(cache.told) >= number
    assert cursor(store) == 3


@pytest.mark.promise("L06")
@pytest.mark.parametrize("transactional", [False, True], ids=["idempotent", "transactional"])
def test_a_batch_ends_with_its_slice_and_what_was_observed_is_acknowledged(
    harness: Harness, *, transactional: bool
) -> None:
    store, cache = harness.acme, Cache()
    watched(store, harness.runtime(), 3)
    cache.on_call = lambda _: harness.clock.advance(2 * harness.limits.slice_time)
    one = observer(cache, idempotent=not transactional, transactional=transactional)
    report = observe_lifecycle(as_observed(store), harness.runtime(slice_time=timedelta(seconds=1)), one)
    assert (report.observed, report.more, len(cache.told), cursor(store)) == (1, True, 1, 1)


@pytest.mark.promise("L07", "L14")
def test_no_delivery_starts_after_a_lease_renewal_is_refused(harness: Harness) -> None:
    """An operator has taken the lease away: by its time it would hold for seconds yet."""
    store, runtime = harness.acme, harness.runtime()
    watched(store, runtime, 1)
    taken = as_observed(store).consumers.lease("cache", "worker", runtime.limits.consumer_lease)
    assert taken is not None
    with ConsumerHeartbeat(as_observed(store), runtime, taken, runtime.clock.monotonic()) as heart:
        with heart.quiet(OVER) as held:
            assert held
        assert heart.holds
        as_observed(store).consumers.retire("cache", "ann", "")
        assert heart.holds
        with heart.quiet(OVER) as held:
            assert not held
        assert not heart.holds


@pytest.mark.promise("L15")
@pytest.mark.parametrize("why", ["paused", "retired", "stopped", "idle"])
def test_a_hosted_consumer_that_has_nothing_to_do_polls_ever_less_often(harness: Harness, why: str) -> None:
    store, runtime, cache = harness.acme, harness.runtime(), Cache()
    watched(store, runtime, 1)
    poll_to_rest(harness, store, runtime, observer(cache))
    if why == "paused":
        as_observed(store).consumers.set_paused(None, said(), paused=True)
    elif why == "retired":
        as_observed(store).consumers.retire("cache", "ann", "")
    elif why == "stopped":
        as_observed(store).consumers.require_reconcile("cache", "ann", "")
    hosted = LifecycleConsumer(Hosting(harness, runtime), ACME, observer(cache, reconcile=None))
    waits = [hosted._poll() for _ in range(9)]
    wanted = [harness.limits.idle_delay(polls) for polls in range(9)]
    assert waits == wanted
    assert waits[-1] == harness.limits.consumer_idle_cap
    assert cache.ids == ["-c1"]


class Hosting:
    """What a hosted consumer asks of an Outbox."""

    def __init__(self, harness: Harness, runtime: Runtime) -> None:
        self.runtime, self.settings, self._harness = runtime, runtime, harness
        self.require_schema = lambda **_: None
        self.lifecycle = as_observed(harness.store)

    def consumers(self, tenant: str) -> Consumers:
        return Consumers(as_observed(self._harness.store.tenant(tenant)))
