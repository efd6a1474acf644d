"""Give events their sequence numbers, and deal with the numbers and events that turn out not to be needed."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.errors import OutboxError
from outbox_core.events.model import Event, NewEvent

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from outbox_core.events.store import Allocation
    from outbox_core.store import TenantStore

_log = logging.getLogger("outbox.append")


def first_by_id(events: Iterable[NewEvent]) -> dict[str, NewEvent]:
    """Return the first event with each id, in order."""
    first: dict[str, NewEvent] = {}
    for event in events:
        first.setdefault(event.event_id, event)
    return first


def number_events(tenant_id: str, events: Iterable[NewEvent], allocation: Allocation) -> list[Event]:
    """Assign each event its sequence number and the server time."""
    return [
        Event(
            tenant_id=tenant_id,
            seq=seq,
            event_id=event.event_id,
            attributes=event.attributes,
            data=event.data,
            trace=event.trace,
            occurred_at=event.occurred_at,
            recorded_at=allocation.now,
        )
        for seq, event in zip(allocation.seqs, events, strict=True)
    ]


def tombstone_unused_sequences(store: TenantStore, seqs: Sequence[int]) -> None:
    """Tombstone unused sequence numbers so that no drain waits GAP_GRACE for them. Best effort."""
    if not seqs:
        return
    try:
        store.log.fill(seqs)
    except OutboxError as error:
        _log.info(
            "tenant %s: could not tombstone %d sequence numbers; the drain fills them after OUTBOX_GAP_GRACE: %s",
            store.tenant_id,
            len(seqs),
            error,
        )


def warn_if_reused(store: TenantStore, events: Sequence[NewEvent], stored_ids: Collection[str]) -> None:
    """Log each event that was discarded as a duplicate although its content differs. Never raises a store error.

    `stored_ids` were in the log already.
    """
    if not stored_ids and len(first_by_id(events)) == len(events):
        return
    originals: dict[str, object] = {}
    with suppress(OutboxError):
        originals.update(store.log.get(stored_ids) if stored_ids else {})
    for event in events:
        first = originals.setdefault(event.event_id, event)
        if isinstance(first, Event) and first.erased:
            continue
        if isinstance(first, Event | NewEvent) and (first.attributes, first.data) != (event.attributes, event.data):
            _log.warning(
                "tenant %s: event_id %r was reused with different content, which was not stored; "
                "give each event its own id",
                store.tenant_id,
                event.event_id,
            )
