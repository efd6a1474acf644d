"""List the effects of one tenant, or of all tenants in time order, with indexed pagination.

Each page returns a cursor as `next_after`, which the caller passes as `after` to get the next page. There are three
kinds of cursor, and each is valid only for the listing that returned it:

- An `EffectPosition`, such as `events@42.3`, is a place in one tenant's listing. It has an event's sequence number or,
  in the listing of a state, a time. It ends with the number of effects to skip there. `list_effects` returns it to the
  command `outbox effects list`.
- A task's effect id is the cursor of `list_effects` after the last event, if no state is given. Tasks have no sequence
  number, so they follow in the order of their ids.
- A `_Position`, written as `MILLISECONDS|TENANT|SUBSCRIPTION|SKIP`, is a place in the listings of one state, merged by
  time across tenants. `StateRange` returns it to `Outbox.effects`. Unlike the others, it includes a tenant, which
  orders the effects of one millisecond. Each tenant's `EffectPosition` is derived from it.
"""

from __future__ import annotations

import heapq
import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import TASKS, dead_event_key, join_key, split_key, task_key
from outbox_core.common.payload import stored_time
from outbox_core.engine.model.order import BY_EVENT, EffectPosition, in_ms, parse_position, position_text
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.errors import InvalidInputError
from outbox_core.events.model import Event, Undecodable
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.effects.reading import FINISHED_AT, MAX_SCANNED, EffectPage

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from outbox_core.engine.model.states import State
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.model import LogEntry

    _EffectsBySeq = Mapping[int, Sequence[StoredEffect]]


MAX_SCANNED_PER_CALL = 10_000
"""Maximum effects or events that one call scans."""

_EVENT_BATCH = 200
_MAX_SEQ = 2**62

_CURSOR = re.compile(r"(-?\d{1,15})\|([\w.-]+)\|([#\w.-]*)\|(\d{1,9})", re.ASCII)
"""A `_Position` as text."""
_EARLIEST = datetime.min.replace(tzinfo=UTC)
_LATEST = datetime.max.replace(microsecond=999_000, tzinfo=UTC)
_MAX_READS = 150

_Position = tuple[int, str, str, int]
"""An effect's place in a `StateRange`. Positions sort in the order of the results.

The parts are the effect's time in milliseconds (negated if the newest comes first), its tenant, the subscription of its
listing or "", and the number of earlier effects that have the same three values.
"""


def list_effects(
    store: Tenant, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
) -> EffectPage:
    """Return up to `limit` effects, in the index order of `state` if given, otherwise newest event first.

    Effects of one event are ordered by id, as are tasks, which come last. A call scans a limited number, so a
    short page may not be the last. Raises InvalidInputError if `after` comes from a different listing.
    """
    if state is not None:
        return _of_state(store, state, sub_id, after, limit)
    prefix = task_key(store.tenant_id, "")
    page = EffectPage([], "", 0) if after.startswith(prefix) else _by_event(store, sub_id, after, limit)
    if page.next_after or sub_id not in {None, TASKS}:
        return page
    found = store.part(MongoAdministeredEffects).list(
        after=after if after.startswith(prefix) else prefix, limit=limit - len(page.rows)
    )
    tasks = [document for document in found if StoredEffect(document).effect_id.startswith(prefix)]
    documents = [*page.rows, *tasks]
    next_after = StoredEffect(documents[-1]).effect_id if len(documents) == limit else ""
    return EffectPage(documents, next_after, page.looked + len(tasks))


def _of_state(store: Tenant, state: str, sub_id: str | None, after: str, limit: int) -> EffectPage:
    """Return a page of one state. The store's `EffectPosition` cursor is passed through unchanged."""
    documents: list[Mapping[str, Any]] = []
    scanned = 0
    while True:
        page = store.part(MongoAdministeredEffects).page(
            state, sub_id=sub_id, after=after, limit=limit - len(documents)
        )
        documents += page.rows
        scanned += page.looked
        after = page.next_after
        if len(documents) == limit or not after or scanned >= MAX_SCANNED_PER_CALL:
            return EffectPage(documents, after, scanned)


def _by_event(store: Tenant, sub_id: str | None, after: str, limit: int) -> EffectPage:
    """Return a page of the events' effects, newest event first. The cursor is an `EffectPosition` in the log."""
    cursor = parse_position(after, BY_EVENT)
    below = _MAX_SEQ if cursor is None else min(cursor.number, _MAX_SEQ) + 1
    skip = 0 if cursor is None else cursor.skip
    scanned = 0
    documents: list[Mapping[str, Any]] = []
    # Start small: an event may have many effects, and a page should not read far more than it returns.
    batch_size = max(1, limit // 10)
    while scanned < MAX_SCANNED_PER_CALL:
        entries = store.part(MongoEventLog).read_before(
            below, batch_size if sub_id is None else _EVENT_BATCH, bare=True
        )
        if not entries:
            return EffectPage(documents, "", scanned)
        found = effects_of(store, entries) if sub_id is None else _launches_of(store, entries, sub_id)
        for entry in entries:
            scanned += 1
            shown = found.get(entry.seq, ())[skip : skip + limit - len(documents)]
            documents += [effect.document for effect in shown]
            if len(documents) == limit:
                return EffectPage(
                    documents, position_text(EffectPosition(BY_EVENT, entry.seq, skip + len(shown))), scanned
                )
            skip = 0
        below = entries[-1].seq
        batch_size = min(2 * batch_size, _EVENT_BATCH)
    return EffectPage(documents, position_text(EffectPosition(BY_EVENT, below - 1, 0)), scanned)


def _launches_of(store: Tenant, entries: Sequence[LogEntry], sub_id: str) -> _EffectsBySeq:
    """Read one subscription's effects for these entries."""
    seq_by_event = seqs_by_event_id(store.tenant_id, entries)
    found: dict[int, list[StoredEffect]] = {}
    for launch in store.part(MongoAdministeredEffects).launches_of(seq_by_event, sub_id):
        event_id = split_key(launch.effect_id)[1]
        found.setdefault(seq_by_event[event_id], []).append(launch)
    return found


def effects_of(store: Tenant, entries: Sequence[LogEntry]) -> _EffectsBySeq:
    """Read the entries' effects in bulk. Those of one entry are ordered by id."""
    tenant = store.tenant_id
    seq_by_event = seqs_by_event_id(tenant, entries)
    broken = {entry.document_id: entry.seq for entry in entries if isinstance(entry, Undecodable)}
    dead = {dead_event_key(tenant, document_id): seq for document_id, seq in broken.items()}
    dead |= {dead_event_key(tenant, join_key(tenant, event_id)): seq for event_id, seq in seq_by_event.items()}
    found: dict[int, list[StoredEffect]] = {}
    for effect in map(StoredEffect, store.part(MongoAdministeredEffects).history_of(seq_by_event, broken)):
        effect_id = effect.effect_id
        seq = dead[effect_id] if effect_id in dead else seq_by_event[split_key(effect_id)[1]]
        found.setdefault(seq, []).append(effect)
    return found


def seqs_by_event_id(tenant_id: str, entries: Sequence[LogEntry]) -> dict[str, int]:
    """Return the sequence numbers of the entries that have an event id."""
    seqs = {event_id_of(tenant_id, entry): entry.seq for entry in entries}
    seqs.pop("", None)
    return seqs


def event_id_of(tenant_id: str, entry: LogEntry) -> str:
    """Return an entry's event id, or "" if it has none. For an undecodable event, use its document key."""
    if isinstance(entry, Event):
        return entry.event_id
    if isinstance(entry, Undecodable):
        parts = split_key(entry.document_id)
        return parts[1] if len(parts) == 2 and parts[0] == tenant_id else ""  # noqa: PLR2004 - tenant and event
    return ""


class StateRange:
    """Reads one page of the effects in a state, optionally within an inclusive time range.

    The store has a sorted *listing* for each tenant and, for paused effects, for each subscription. This class merges
    the listings by time. A listing's *head* is its first effect in the range.
    """

    def __init__(self, store: Store, state: State, since: datetime | None, until: datetime | None) -> None:
        self._store = store
        self._state = state
        self._sign = -1 if state in FINISHED_AT else 1
        self._start, self._end = sorted(self._sign * in_ms(at) for at in (since or _EARLIEST, until or _LATEST))
        self._reads = 0

    def page(self, tenant_id: str | None, bot_id: str | None, after: str, limit: int) -> EffectPage:
        """Return the page that starts at the cursor `after`, which is a `_Position` as text.

        No index has the bot, so a page for one bot can end early after a bounded search.
        """
        documents: list[Mapping[str, Any]] = []
        scanned = 0
        for position, document in self._merged(tenant_id, max(_parse(after), (self._start, "", "", 0))):
            if len(documents) == limit or (scanned and (scanned >= MAX_SCANNED_PER_CALL or self._reads >= _MAX_READS)):
                return EffectPage(documents, "|".join(map(str, position)), scanned)
            scanned += 1
            if bot_id is None or StoredEffect(document).name == bot_id:
                documents.append(document)
        return EffectPage(documents, "", scanned)

    def _merged(self, tenant_id: str | None, start: _Position) -> Iterator[tuple[_Position, Mapping[str, Any]]]:
        """Yield the effects from `start` on, with their positions. A listing is read only once its head is next."""
        first, last = sorted(EffectPosition("", self._sign * ms, 0).at for ms in (start[0], self._end))
        heap: list[tuple[_Position, Any, Any]] = []
        for at, tenant, sub_id in self._store.part(MongoSearch).heads(self._state, tenant_id, first, last):
            head = (self._sign * in_ms(at), tenant, sub_id, 0)
            if head < start:
                head = start if head[1:3] == start[1:3] else (start[0] + 1, tenant, sub_id, 0)
            heapq.heappush(heap, (head, None, self._listing(head)))
        while heap and heap[0][0][0] <= self._end:
            position, document, listing = heapq.heappop(heap)
            if document is not None:
                yield position, document
            if following := next(listing, None):
                heapq.heappush(heap, (*following, listing))

    def _listing(self, start: _Position) -> Iterator[tuple[_Position, Mapping[str, Any]]]:
        """Yield the effects of one listing from `start` on, by paging through it with `EffectPosition` cursors."""
        ms, tenant, sub_id, skip = start
        after = position_text(EffectPosition(self._state.value, self._sign * ms, skip, sub_id))
        sorted_by = FINISHED_AT.get(self._state, "not_before")
        effects = self._store.tenant(tenant).part(MongoAdministeredEffects)
        size = 16
        while after:
            self._reads += 1
            page = effects.page(self._state, sub_id=sub_id or None, after=after, limit=size)
            for document in page.rows:
                at = self._sign * in_ms(stored_time(document, sorted_by) or _EARLIEST)
                if at != ms:
                    ms = at
                    skip = 0
                yield (ms, tenant, sub_id, skip), document
                skip += 1
            after = page.next_after
            size = min(4 * size, MAX_SCANNED)


def _parse(after: str) -> _Position:
    """Return the `_Position` in a cursor, or the lowest one for "". Raises InvalidInputError for any other text."""
    if not after:
        return -(2**63), "", "", 0
    found = _CURSOR.fullmatch(after)
    if found is None:
        raise InvalidInputError(f"after: {after!r:.80} is not a pagination cursor; use the previous page's next_after")
    return int(found[1]), found[2], found[3], int(found[4])
