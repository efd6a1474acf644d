"""List a tenant's rows for people: by an index, page by page, however many there are."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.domain.event import Event, Undecodable
from outbox_core.domain.identity import dead_event_key, join_key, launch_key, split_key
from outbox_core.domain.row_place import BY_EVENT, RowPlace, place_of, place_text
from outbox_core.ports.effect_outbox import RowPage

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.event import LogEntry
    from outbox_core.ports.store import TenantStore

MOST_LOOKED_AT = 10_000
"""How many rows, or events, one call looks at where few of them are asked for."""

_EVENTS_AT_ONCE = 200
_ABOVE_ALL = 2**62


def list_effects(
    store: TenantStore, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
) -> RowPage:
    """Return up to `limit` rows: of a state in that state's own order, else those of the newest events first.

    Those of one event stand in the order of their ids. Where few rows are asked for a page may have fewer than `limit`,
    and a next, since a call looks at MOST_LOOKED_AT at most. Raises InvalidInputError for an `after` of another list.
    """
    return _by_event(store, sub_id, after, limit) if state is None else _of_state(store, state, sub_id, after, limit)


def _of_state(store: TenantStore, state: str, sub_id: str | None, after: str, limit: int) -> RowPage:
    rows: list[Mapping[str, Any]] = []
    looked = 0
    while True:
        page = store.effects.page(state, sub_id=sub_id, after=after, limit=limit - len(rows))
        rows += page.rows
        looked, after = looked + page.looked, page.next_after
        if len(rows) == limit or not after or looked >= MOST_LOOKED_AT:
            return RowPage(rows, after, looked)


def _by_event(store: TenantStore, sub_id: str | None, after: str, limit: int) -> RowPage:
    place = place_of(after, BY_EVENT)
    below, skip = (_ABOVE_ALL, 0) if place is None else (min(place.number, _ABOVE_ALL) + 1, place.skip)
    rows: list[Mapping[str, Any]] = []
    # Few at first: each event may have many rows, and a page should not read ten times what it shows.
    looked, at_once = 0, max(1, limit // 10)
    while looked < MOST_LOOKED_AT:
        entries = store.log.read_before(below, at_once if sub_id is None else _EVENTS_AT_ONCE, bare=True)
        if not entries:
            return RowPage(rows, "", looked)
        found = _rows_of(store, entries, sub_id)
        for entry in entries:
            looked += 1
            shown = found.get(entry.seq, ())[skip : skip + limit - len(rows)]
            rows += shown
            if len(rows) == limit:
                return RowPage(rows, place_text(RowPlace(BY_EVENT, entry.seq, skip + len(shown))), looked)
            skip = 0
        below, at_once = entries[-1].seq, min(2 * at_once, _EVENTS_AT_ONCE)
    return RowPage(rows, place_text(RowPlace(BY_EVENT, below - 1, 0)), looked)


def _rows_of(
    store: TenantStore, entries: Sequence[LogEntry], sub_id: str | None
) -> Mapping[int, Sequence[Mapping[str, Any]]]:
    """Return the rows of each entry by its number, in the order of their ids."""
    tenant = store.tenant_id
    named = {event_id: entry.seq for entry in entries if (event_id := event_id_of(tenant, entry))}
    if sub_id is not None:
        keys = {launch_key(tenant, event_id, sub_id): seq for event_id, seq in named.items()}
        return {keys[key]: [row] for key, row in store.effects.rows(keys).items()}
    return rows_of(store, entries)


def rows_of(store: TenantStore, entries: Sequence[LogEntry]) -> Mapping[int, Sequence[Mapping[str, Any]]]:
    """Return the rows of entries, read together, by the number of each."""
    tenant = store.tenant_id
    named = {event_id: entry.seq for entry in entries if (event_id := event_id_of(tenant, entry))}
    broken = {entry.document_id: entry.seq for entry in entries if isinstance(entry, Undecodable)}
    dead = {dead_event_key(tenant, document): seq for document, seq in broken.items()}
    dead |= {dead_event_key(tenant, join_key(tenant, event_id)): seq for event_id, seq in named.items()}
    found: dict[int, list[Mapping[str, Any]]] = {}
    for row in store.effects.history_of(named, broken):
        seq = dead[row["_id"]] if row["_id"] in dead else named[split_key(row["_id"])[1]]
        found.setdefault(seq, []).append(row)
    return found


def event_id_of(tenant_id: str, entry: LogEntry) -> str:
    """Return the id of an event, and of one that does not decode by the key that it stands under; "" for another."""
    if isinstance(entry, Event):
        return entry.event_id
    if isinstance(entry, Undecodable):
        parts = split_key(entry.document_id)
        return parts[1] if len(parts) == 2 and parts[0] == tenant_id else ""  # noqa: PLR2004 - tenant and event
    return ""
