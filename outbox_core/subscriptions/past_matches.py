"""Work out from the journal which events the drain has given to a subscription."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from enum import Enum
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from outbox_core.events.store.log import MongoDrainProgress
from outbox_core.events.subscriptions import name_of_set, receivers
from outbox_core.subscriptions.matching import POISON, UNDECODABLE
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Event
    from outbox_core.events.store.model import JournalEntry
    from outbox_core.events.subscriptions import Subscription

_JOURNAL_PAGE = 1_000
_CACHED_SETS = 8


class PastMatch(Enum):
    """What the drain has done with one event for one subscription, or will do if the event is undrained."""

    MATCHED = "matched"
    WAITING = "waiting"
    """It is undrained, and will be matched."""
    UNMATCHED = "unmatched"
    UNKNOWN = "unknown"


def drain_matches(event: Event, subscriptions: Sequence[Subscription], sub_id: str) -> bool:
    """Return whether a drain with all these subscriptions launches one of them, which can depend on the others."""
    return any(one.sub_id == sub_id for one in receivers(event, subscriptions))


def past_subscriptions(store: Tenant, name: str) -> Sequence[Subscription] | None:
    """Return the set of subscriptions that a journal entry names, or None if it is missing or damaged."""
    subscriptions = store.part(MongoSubscriptions).remembered(name)
    if subscriptions is None or name_of_set(subscriptions) != name:
        return None
    return subscriptions


def past_receivers(store: Tenant, events: Sequence[Event]) -> dict[int, set[str]]:
    """Return the subscriptions that the drain has matched, by sequence number, for events in the order of the log."""
    subscriptions_of = lru_cache(maxsize=_CACHED_SETS)(partial(past_subscriptions, store))
    sub_ids: dict[int, set[str]] = {event.seq: set() for event in events}
    for event, entry, skip in _drains(store, events):
        if entry.rows and entry.rules and not skip:
            sub_ids[event.seq].update(one.sub_id for one in receivers(event, subscriptions_of(entry.rules) or ()))
    return sub_ids


def _drains(store: Tenant, events: Sequence[Event]) -> Iterator[tuple[Event, JournalEntry, str]]:
    """Yield each event with every journal entry that covers it, and the reason why that drain skipped it."""
    seqs = [event.seq for event in events]
    for entry in _entries(store, seqs):
        skips = dict(entry.skips)
        for event in events[bisect_left(seqs, entry.first_seq) : bisect_right(seqs, entry.last_seq)]:
            yield event, entry, skips.get(event.seq, "")


def _entries(store: Tenant, seqs: Sequence[int]) -> Iterator[JournalEntry]:
    """Yield the entries that may cover these ascending numbers."""
    while seqs:
        entries = store.part(MongoDrainProgress).journal(seqs[0] - 1, seqs[-1], _JOURNAL_PAGE)
        yield from entries
        if len(entries) < _JOURNAL_PAGE:
            return
        seqs = seqs[bisect_right(seqs, entries[-1].last_seq) :]


class PastMatches:
    """Reads one tenant's journal for one subscription. The journal is kept as long as its events."""

    def __init__(self, store: Tenant, sub_id: str) -> None:
        self._store = store
        self._sub_id = sub_id
        self._subscriptions = lru_cache(maxsize=_CACHED_SETS)(self._read_set)

    def of(self, events: Sequence[Event]) -> dict[int, PastMatch]:
        """Return the results by sequence number, for events in the order of the log. May raise TransientError."""
        cursor = self._store.part(MongoDrainProgress).look()
        drained_seq = cursor.seq if cursor else 0
        results: dict[int, set[PastMatch]] = {event.seq: set() for event in events}
        for event, entry, skip in _drains(self._store, events):
            results[event.seq].add(self._in_batch(event, entry, skip))
        if undrained := [event for event in events if event.seq > drained_seq]:
            enabled = self._store.part(MongoSubscriptions).enabled()
            for event in undrained:
                will_match = drain_matches(event, enabled, self._sub_id)
                results[event.seq].add(PastMatch.WAITING if will_match else PastMatch.UNMATCHED)
        return {seq: _combined(found) for seq, found in results.items()}

    def _in_batch(self, event: Event, entry: JournalEntry, skip: str) -> PastMatch:
        if skip in {POISON, UNDECODABLE}:  # The replay of a dead event leaves no journal entry.
            return PastMatch.UNKNOWN
        if skip:
            return PastMatch.UNMATCHED
        subscriptions = None if entry.rules is None else self._subscriptions(entry.rules)
        if subscriptions is None:
            return PastMatch.UNKNOWN
        return PastMatch.MATCHED if drain_matches(event, subscriptions, self._sub_id) else PastMatch.UNMATCHED

    def _read_set(self, name: str) -> Sequence[Subscription] | None:
        """Return None for a missing or damaged set. One that lacks the subscription is not worth matching."""
        subscriptions = past_subscriptions(self._store, name)
        if subscriptions is None:
            return None
        return subscriptions if any(one.sub_id == self._sub_id for one in subscriptions) else ()


def _combined(results: set[PastMatch]) -> PastMatch:
    """An event has several results if its cursor was rewound, and none if its journal entry is lost."""
    if PastMatch.MATCHED in results:
        return PastMatch.MATCHED
    if PastMatch.WAITING in results:
        return PastMatch.WAITING
    return PastMatch.UNMATCHED if results == {PastMatch.UNMATCHED} else PastMatch.UNKNOWN
