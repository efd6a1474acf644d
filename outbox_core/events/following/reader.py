"""Read the new events of the followed tenants, in each tenant's order.

A poll asks which tenants' counters have changed recently, which is one empty index scan while nothing happens. The
reader then reads those logs from its positions. Times only tell it where to look. Sequence numbers decide what is
delivered, so a slow write or a wrong clock delays an event until a wider poll, and never loses it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.events.model import Event, Horizon, Undecodable
from outbox_core.events.store.feed import LogCounter, MongoEventFeed
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.system import Clock
    from outbox_core.engine.store.store import Store
    from outbox_core.events.following.follower import Follower
    from outbox_core.events.store.feed import SizedEntry

STALL_S = 1.0
"""While committed events cannot be delivered, `on_gap` is called at this interval."""

LONGEST_WRITE = timedelta(minutes=2)
"""A number that has no event after this long is passed. MongoDB aborts a transaction within 90 s."""

_OVERLAP = timedelta(seconds=2)
"""A poll looks back this far before the previous one, because an allocation is dated before it becomes visible."""

_WIDE_OVERLAP = timedelta(seconds=30)
_WIDE_INTERVAL_S = 5.0
_COMPARED_TENANTS_PER_S = 50
"""All counters are compared at this average rate. Only that finds a log that was erased or restored, and is idle."""

_ENTRIES_PER_TENANT = 100
_ENTRIES_PER_COMMAND = 400
_EMPTY = Horizon(0)
_UNUSED = LogCounter(0, None)


@dataclass(slots=True)
class _Wait:
    """A wait at a sequence number that has no entry yet."""

    seq: int
    """The missing number."""

    check_at: float
    """The monotonic time at which to look for events behind it."""

    upto: int
    """The head when the wait began. All missing numbers up to it expire together."""

    expires_at: float
    """The monotonic time at which they do."""


@dataclass(slots=True)
class _Position:
    """How far one tenant's log has been read."""

    counter: LogCounter
    """The counter as it was last read."""

    latest: datetime
    """No event up to `seq` was recorded after this. If one is, the log has been replaced."""

    seq: int = 0
    """The last number that has been delivered or passed."""

    earlier: Horizon = _EMPTY
    """The events that had committed before following began."""

    wait: _Wait | None = None
    """The most recent wait, which may have ended."""

    @property
    def is_waiting(self) -> bool:
        return self.wait is not None and self.wait.seq == self.seq + 1

    def next_seqs(self) -> range:
        """Return the numbers to read. They begin with the last one that was read, to check it against `latest`."""
        count = 1 if self.is_waiting else _ENTRIES_PER_TENANT
        return range(self.seq, min(self.seq + count, self.counter.last_seq) + 1)


class Audience:
    """The followers at one moment."""

    def __init__(self, followers: Sequence[Follower]) -> None:
        self.followers = followers
        interests = [one.interest for one in followers]
        self.tenant_ids: set[str] | None = None
        """The followed tenants, or None for all."""
        self.types: set[str] | None = None
        """The followed types, or None for all."""
        if all(one.tenant_id for one in interests):
            self.tenant_ids = {one.tenant_id for one in interests if one.tenant_id}
        if all(one.match.types for one in interests):
            self.types = {name for one in interests for name in one.match.types}

    def includes(self, tenant_id: str | None) -> bool:
        """Return whether a tenant is followed or, for None, whether all are."""
        return self.tenant_ids is None or tenant_id in self.tenant_ids

    def of(self, tenant_id: str) -> list[Follower]:
        """Return a tenant's followers."""
        return [one for one in self.followers if one.follows(tenant_id)]

    def note_gap(self, tenant_id: str, reason: str) -> None:
        """Tell a tenant's followers that they may be out of date."""
        for follower in self.of(tenant_id):
            follower.note_gap(f"tenant {tenant_id}: {reason}")

    def note_gap_for_all(self, reason: str) -> None:
        """Tell every follower that it may be out of date."""
        for follower in self.followers:
            follower.note_gap(reason)


class Reader:
    """A process's positions in the logs. Not thread-safe. Any call may raise TransientError, and can be repeated."""

    def __init__(self, store: Callable[[], Store], clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._positions: dict[str, _Position] = {}
        self._unread: dict[str, _Position] = {}
        """The tenants whose logs must be read, in the order of their turns."""
        self._polled_at = self._widened_at = self._compared_at = clock.monotonic()

    def extend(self, audience: Audience, tenant_id: str | None) -> None:
        """Begin at the end of the logs that a new follower adds to those of `audience`."""
        if audience.includes(tenant_id):
            return
        self._forget([one for one in self._positions if not audience.includes(one)])
        counters = self._store().part(MongoEventFeed).counters(None if tenant_id is None else [tenant_id])
        self._begin({one: counter for one, counter in counters.items() if not audience.includes(one)})

    def _begin(self, counters: Mapping[str, LogCounter]) -> None:
        """Place tenants before the first number whose event may still commit."""
        store = self._store()
        now = store.maintenance.now()
        recent = {
            tenant_id: counter.last_seq
            for tenant_id, counter in counters.items()
            if counter.numbered_at and now - counter.numbered_at < LONGEST_WRITE
        }
        horizons = store.part(MongoEventFeed).horizons(recent)
        self._forget(counters)
        for tenant_id, counter in counters.items():
            position = _Position(counter, latest=now, seq=counter.last_seq)
            self._positions[tenant_id] = position
            horizon = horizons.get(tenant_id, _EMPTY)
            if horizon.holes:
                first_missing, _last = horizon.holes[0]
                position.seq = first_missing - 1
                position.earlier = horizon
                self._unread[tenant_id] = position

    def _forget(self, tenant_ids: Collection[str]) -> None:
        for tenant_id in tenant_ids:
            self._positions.pop(tenant_id, None)
            self._unread.pop(tenant_id, None)

    def _begin_again(self, audience: Audience, tenant_id: str, counter: LogCounter) -> None:
        self._begin({tenant_id: counter})
        audience.note_gap(tenant_id, "its events have been erased or restored")

    def compare_all(self) -> None:
        """Make the next poll read every counter. After an outage, the server may have another clock or older data."""
        self._compared_at = -math.inf

    def poll(self, audience: Audience) -> None:
        """Find the tenants that have new sequence numbers."""
        store = self._store()
        began = self._clock.monotonic()
        now = store.maintenance.estimated_now()
        compare_interval_s = max(_WIDE_INTERVAL_S, len(self._positions) / _COMPARED_TENANTS_PER_S)
        if began - self._compared_at >= compare_interval_s:
            counters = store.part(MongoEventFeed).counters(audience.tenant_ids)
            for tenant_id in self._positions.keys() - counters.keys():
                self._forget([tenant_id])
                audience.note_gap(tenant_id, "its events have been erased or restored")
            self._compared_at = self._widened_at = began
        elif began - self._widened_at >= _WIDE_INTERVAL_S:
            since = now - timedelta(seconds=began - self._widened_at) - _WIDE_OVERLAP
            counters = store.part(MongoEventFeed).counters(audience.tenant_ids, since)
            self._widened_at = began
        else:
            since = now - timedelta(seconds=began - self._polled_at) - _OVERLAP
            counters = store.part(MongoEventFeed).counters(audience.tenant_ids, since)
        for tenant_id, counter in counters.items():
            position = self._positions.setdefault(tenant_id, _Position(_UNUSED, latest=now))
            if counter.last_seq < max(position.seq, position.earlier.highest):
                self._begin_again(audience, tenant_id, counter)
            elif counter != position.counter:
                position.counter = counter
                self._unread[tenant_id] = position
        self._polled_at = began

    def read(self, audience: Audience) -> bool:
        """Offer a page of each unread log to the followers, and return whether more can be read at once."""
        page: dict[str, range] = {}
        size = 0
        for tenant_id, position in list(self._unread.items()):
            page[tenant_id] = position.next_seqs()
            size += len(page[tenant_id])
            if size >= _ENTRIES_PER_COMMAND:
                self._read_page(audience, page)
                page = {}
                size = 0
        if page:
            self._read_page(audience, page)
        return not all(position.is_waiting for position in self._unread.values())

    def _read_page(self, audience: Audience, page: Mapping[str, range]) -> None:
        for tenant_id, entries in self._store().part(MongoEventFeed).entries(page, audience.types).items():
            position = self._positions[tenant_id]
            if entries and _is_replaced(position, entries[0]):
                self._begin_again(audience, tenant_id, position.counter)
                continue
            _advance(audience, tenant_id, position, entries)
            if position.seq >= position.counter.last_seq:
                position.wait = None
                del self._unread[tenant_id]
            elif position.seq + 1 in page[tenant_id]:
                self._wait(audience, tenant_id, position)

    def _wait(self, audience: Audience, tenant_id: str, position: _Position) -> None:
        """Wait at a missing number, as the drain does, but tell the followers if committed events wait behind it."""
        now = self._clock.monotonic()
        missing = position.seq + 1
        wait = position.wait
        if wait is None or missing > wait.upto:
            expires_at = now + LONGEST_WRITE.total_seconds()
            position.wait = _Wait(missing, now + STALL_S, position.counter.last_seq, expires_at)
            return
        wait.seq = missing
        if now < wait.check_at:
            return
        tenant = self._store().tenant(tenant_id)
        cursor = tenant.part(MongoDrainProgress).look()
        if cursor is not None and cursor.floor >= missing:
            position.seq = min(cursor.floor, position.counter.last_seq)
            audience.note_gap(tenant_id, "events were pruned before they were read")
        elif now >= wait.expires_at:
            later = tenant.part(MongoEventLog).read_after(position.seq, 1, bare=True)
            position.seq = min(wait.upto, later[0].seq - 1) if later else wait.upto
            audience.note_gap(tenant_id, f"event number {missing} was never stored")
        else:
            wait.check_at = now + STALL_S
            if tenant.part(MongoEventLog).read_after(max(missing, position.earlier.highest), 1, bare=True):
                audience.note_gap(tenant_id, f"events wait behind number {missing}, which has not been committed")


def _is_replaced(position: _Position, first: SizedEntry) -> bool:
    """Return whether a new event has a number that was already read."""
    entry = first.entry
    return isinstance(entry, Event) and entry.seq == position.seq and entry.recorded_at > position.latest


def _advance(audience: Audience, tenant_id: str, position: _Position, entries: Sequence[SizedEntry]) -> None:
    """Offer the entries that follow the position without a missing number."""
    followers = audience.of(tenant_id)
    for entry, size in entries:
        if entry.seq != position.seq + 1:
            continue
        position.seq = entry.seq
        if position.earlier.covers(entry.seq):
            continue
        if isinstance(entry, Undecodable):
            audience.note_gap(tenant_id, f"event number {entry.seq} cannot be read")
        elif isinstance(entry, Event):
            position.latest = max(position.latest, entry.recorded_at)
            for follower in followers:
                follower.offer(entry, size)
