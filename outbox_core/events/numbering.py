"""Give events their sequence numbers, and deal with the numbers and events that turn out not to be needed."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.django_schemas import have_other_schemas
from outbox_core.common.reused_ids import ReusedId
from outbox_core.errors import OutboxError
from outbox_core.events.model import Event, NewEvent

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from outbox_core.common.checks import Checks
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.store.model import Allocation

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
            published_at=event.published_at,
        )
        for seq, event in zip(allocation.seqs, events, strict=True)
    ]


def tombstone_unused_sequences(store: Tenant, seqs: Sequence[int]) -> None:
    """Tombstone unused sequence numbers so that no drain waits GAP_GRACE for them. Best effort."""
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    if not seqs:
        return
    try:
        store.part(MongoEventLog).fill(seqs)
    except OutboxError as error:
        _log.info(
            "tenant %s: could not tombstone %d sequence numbers; the drain fills them after OUTBOX_GAP_GRACE: %s",
            store.tenant_id,
            len(seqs),
            error,
        )


def check_reused(store: Tenant, checks: Checks, events: Sequence[NewEvent], stored_ids: Collection[str]) -> None:
    """Fail the check for `reused_event_ids`."""
    for reused in reused_event_ids(store, checks, events, stored_ids).values():
        reused.fail(checks)


def reused_event_ids(
    store: Tenant, checks: Checks, events: Sequence[NewEvent], stored_ids: Collection[str]
) -> dict[int, ReusedId]:
    """Return, by position, the duplicates of events of another name or schema, and report other differences.

    `stored_ids` were in the log already. Never raises a store error.
    """
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    if not stored_ids and len(first_by_id(events)) == len(events):
        return {}
    reused = {}
    originals: dict[str, object] = {}
    with suppress(OutboxError):
        originals.update(store.part(MongoEventLog).get(stored_ids) if stored_ids else {})
    for position, event in enumerate(events):
        first = originals.setdefault(event.event_id, event)
        if not isinstance(first, Event | NewEvent) or (isinstance(first, Event) and first.erased):
            continue
        is_in_other_schema = have_other_schemas(first.trace, event.trace)
        if is_in_other_schema or _name(first) != _name(event):
            reused[position] = ReusedId("event", event.event_id, _name(event), _name(first), is_in_other_schema)
        elif (first.attributes, first.data) != (event.attributes, event.data):
            _log.warning(
                "tenant %s: event_id %r was reused with different content, which was not stored; "
                "give each event its own id",
                store.tenant_id,
                event.event_id,
            )
            detail = f"The event {_name(event)!r} has the event_id of one with other data or attributes"
            checks.report(Check.DUPLICATE_DIFFERS, _name(event), detail, example=event.event_id)
    return reused


def _name(event: Event | NewEvent) -> str:
    attributes = event.attributes
    return f"{attributes.type}/{attributes.action}" if attributes.action else attributes.type
