"""List a tenant's effects with indexed pagination."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.domain.event import Event, Undecodable
from outbox_core.domain.identity import TASKS, dead_event_key, join_key, launch_key, split_key, task_key
from outbox_core.domain.row_place import BY_EVENT, RowPlace, place_of, place_text
from outbox_core.ports.effect_outbox import RowPage

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.event import LogEntry
    from outbox_core.ports.store import TenantStore

MOST_LOOKED_AT = 10_000
"""Maximum effects or events that one call scans."""

_EVENT_BATCH = 200
_MAX_SEQ = 2**62


def list_effects(
    store: TenantStore, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
) -> RowPage:
    """Return up to `limit` effects, in the index order of `state` if given, otherwise newest event first.

    Effects of one event are ordered by id, as are tasks, which come last. A call scans at most MOST_LOOKED_AT, so a
    short page may not be the last. Raises InvalidInputError if `after` comes from a different listing.
    """
    if state is not None:
        return _of_state(store, state, sub_id, after, limit)
    prefix = task_key(store.tenant_id, "")
    page = RowPage([], "", 0) if after.startswith(prefix) else _by_event(store, sub_id, after, limit)
    if page.next_after or sub_id not in {None, TASKS}:
        return page
    found = store.effects.list(after=after if after.startswith(prefix) else prefix, limit=limit - len(page.rows))
    rows = [*page.rows, *(row for row in found if row["_id"].startswith(prefix))]
    return RowPage(rows, rows[-1]["_id"] if len(rows) == limit else "", page.looked + len(rows) - len(page.rows))


def _of_state(store: TenantStore, state: str, sub_id: str | None, after: str, limit: int) -> RowPage:
    rows: list[Mapping[str, Any]] = []
    scanned = 0
    while True:
        page = store.effects.page(state, sub_id=sub_id, after=after, limit=limit - len(rows))
        rows += page.rows
        scanned, after = scanned + page.looked, page.next_after
        if len(rows) == limit or not after or scanned >= MOST_LOOKED_AT:
            return RowPage(rows, after, scanned)


def _by_event(store: TenantStore, sub_id: str | None, after: str, limit: int) -> RowPage:
    cursor = place_of(after, BY_EVENT)
    below, skip = (_MAX_SEQ, 0) if cursor is None else (min(cursor.number, _MAX_SEQ) + 1, cursor.skip)
    rows: list[Mapping[str, Any]] = []
    # Start small: an event may have many effects, and a page should not read far more than it returns.
    scanned, batch_size = 0, max(1, limit // 10)
    while scanned < MOST_LOOKED_AT:
        entries = store.log.read_before(below, batch_size if sub_id is None else _EVENT_BATCH, bare=True)
        if not entries:
            return RowPage(rows, "", scanned)
        found = _rows_of(store, entries, sub_id)
        for entry in entries:
            scanned += 1
            shown = found.get(entry.seq, ())[skip : skip + limit - len(rows)]
            rows += shown
            if len(rows) == limit:
                return RowPage(rows, place_text(RowPlace(BY_EVENT, entry.seq, skip + len(shown))), scanned)
            skip = 0
        below, batch_size = entries[-1].seq, min(2 * batch_size, _EVENT_BATCH)
    return RowPage(rows, place_text(RowPlace(BY_EVENT, below - 1, 0)), scanned)


def _rows_of(
    store: TenantStore, entries: Sequence[LogEntry], sub_id: str | None
) -> Mapping[int, Sequence[Mapping[str, Any]]]:
    """Return the entries' effects, keyed by sequence number and ordered by id."""
    tenant = store.tenant_id
    seq_by_event = {event_id: entry.seq for entry in entries if (event_id := event_id_of(tenant, entry))}
    if sub_id is not None:
        keys = {launch_key(tenant, event_id, sub_id): seq for event_id, seq in seq_by_event.items()}
        return {keys[key]: [row] for key, row in store.effects.rows(keys).items()}
    return rows_of(store, entries)


def rows_of(store: TenantStore, entries: Sequence[LogEntry]) -> Mapping[int, Sequence[Mapping[str, Any]]]:
    """Read the entries' effects in bulk, keyed by sequence number."""
    tenant = store.tenant_id
    seq_by_event = {event_id: entry.seq for entry in entries if (event_id := event_id_of(tenant, entry))}
    broken = {entry.document_id: entry.seq for entry in entries if isinstance(entry, Undecodable)}
    dead = {dead_event_key(tenant, document): seq for document, seq in broken.items()}
    dead |= {dead_event_key(tenant, join_key(tenant, event_id)): seq for event_id, seq in seq_by_event.items()}
    found: dict[int, list[Mapping[str, Any]]] = {}
    for row in store.effects.history_of(seq_by_event, broken):
        seq = dead[row["_id"]] if row["_id"] in dead else seq_by_event[split_key(row["_id"])[1]]
        found.setdefault(seq, []).append(row)
    return found


def event_id_of(tenant_id: str, entry: LogEntry) -> str:
    """Return an entry's event id, or "" if it has none. For an undecodable event, use its document key."""
    if isinstance(entry, Event):
        return entry.event_id
    if isinstance(entry, Undecodable):
        parts = split_key(entry.document_id)
        return parts[1] if len(parts) == 2 and parts[0] == tenant_id else ""  # noqa: PLR2004 - tenant and event
    return ""
