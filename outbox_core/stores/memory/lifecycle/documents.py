"""Document formats for lifecycle events, consumers and dead letters."""

from __future__ import annotations

from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from outbox_core.lifecycle.consumers import Consumer, DeliveryLetter, Failing, LetterState, Start
from outbox_core.lifecycle.events import (
    EVENT_TYPES,
    PAYLOAD_VERSION,
    LifecycleEvent,
    Standing,
    StreamEntry,
    UnreadableEvent,
)
from outbox_core.stores.memory.documents import Fields, storable_document

if TYPE_CHECKING:
    from outbox_core.stores.memory.database import Document

INVALID_CURSOR = -1
_NEVER = datetime.min.replace(tzinfo=UTC)


def event_document(event: LifecycleEvent) -> Document:
    """Return the stored form of an event, without its key."""
    return storable_document({**asdict(event), "event_id": event.event_id, "prior_status": event.prior_status.value})


def entry_of(document: Document) -> StreamEntry:
    """Decode an event, or return the reason it cannot be delivered."""
    kind = document.get("event_type")
    if isinstance(kind, str) and kind not in EVENT_TYPES:
        return _unreadable(document, f"a newer version wrote the event type {kind!r}", unknown=True)
    version = document.get("payload_version")
    if isinstance(version, int) and version > PAYLOAD_VERSION:
        return _unreadable(document, f"a newer version wrote the payload version {version}", unknown=True)
    try:
        return event_of(document)
    except ValueError as error:
        return _unreadable(document, f"the stored event is malformed: {error}", unknown=False)


def event_of(document: object) -> LifecycleEvent:
    """Decode an event. Raises ValueError if it is malformed."""
    fields = Fields(document)
    event = LifecycleEvent(
        tenant_id=fields.text("tenant_id", None),
        sequence=fields.number("sequence"),
        event_type=fields.text("event_type", None),
        task_id=fields.text("task_id", None),
        deleted_at=fields.instant("deleted_at"),
        prior_column=fields.text("prior_column"),
        prior_status=Standing(fields.text("prior_status", None)),
        writer_process_id=fields.text("writer_process_id", None),
        occurred_at=fields.instant("occurred_at"),
        payload_version=fields.number("payload_version"),
    )
    if event.event_id != fields.text("event_id", None):
        raise ValueError("event_id: does not match the event's fields")
    return event


def _unreadable(document: Document, why: str, *, unknown: bool) -> UnreadableEvent:
    event_id = document.get("event_id")
    return UnreadableEvent(
        sequence=document["sequence"],
        event_id=event_id if isinstance(event_id, str) else f"#sequence.{document['sequence']}",
        why=why,
        unknown=unknown,
    )


def consumer_of(document: Document) -> Consumer:
    """Decode a registration. A malformed one gets an invalid cursor and a reason in `stopped_for`."""
    try:
        return _consumer(document)
    except ValueError as error:
        registered_at = document.get("registered_at")
        return Consumer(
            tenant_id=document["tenant_id"],
            consumer_id=str(document.get("consumer_id")),
            start=Start.LATEST,
            cursor=INVALID_CURSOR,
            registered_at=registered_at if isinstance(registered_at, datetime) else _NEVER,
            # Retirement applies even if the rest of the document is malformed.
            retired_at=_NEVER if isinstance(document.get("retired_at"), datetime) else None,
            stopped_for=f"its row does not decode: {error}",
            damaged=True,
        )


def _consumer(document: Document) -> Consumer:
    fields = Fields(document)
    return Consumer(
        tenant_id=fields.text("tenant_id", None),
        consumer_id=fields.text("consumer_id", None),
        start=Start(fields.text("start", None)),
        cursor=cursor_of(document.get("last_acked_sequence")),
        registered_at=fields.instant("registered_at"),
        must_reconcile=fields.flag("must_reconcile", default=False),
        retired_at=fields.instant_or_none("retired_at"),
        paused_at=fields.instant_or_none("paused_at"),
        stopped_for=fields.text("stopped_for"),
        lease_owner=fields.text("lease_owner"),
        lease_until=fields.instant_or_none("lease_until"),
        heartbeat_at=fields.instant_or_none("heartbeat_at"),
        fence=fields.count("fence"),
        failing=_failing(fields) if document.get("failing") is not None else None,
        idle_polls=fields.count("idle_polls"),
        next_poll_at=fields.instant_or_none("next_poll_at"),
    )


def _failing(fields: Fields) -> Failing:
    failing = fields.nested("failing")
    return Failing(
        event_id=failing.text("event_id", None),
        attempts=failing.count("attempts"),
        next_attempt_at=failing.instant("next_attempt_at"),
        failure_class=failing.text("failure_class"),
    )


def cursor_of(stored: Any) -> int | None:  # noqa: ANN401 - a stored value
    """Decode a cursor: None if it is missing, -1 if it is not a non-negative integer."""
    if stored is None:
        return None
    if isinstance(stored, bool) or not isinstance(stored, int) or stored < 0:
        return INVALID_CURSOR
    return stored


def letter_of(document: Document) -> DeliveryLetter:
    """Decode a dead letter. A malformed event becomes None."""
    fields = Fields(document)
    try:
        event = event_of(document.get("event"))
    except ValueError:
        event = None
    return DeliveryLetter(
        tenant_id=fields.text("tenant_id", None),
        consumer_id=fields.text("consumer_id", None),
        event_id=fields.text("event_id", None),
        sequence=fields.number("sequence"),
        event=event,
        attempts=fields.count("attempts"),
        failure_class=fields.text("failure_class"),
        traceback=fields.text("traceback"),
        parked_at=fields.instant("parked_at"),
        state=LetterState(fields.text("state", None)),
        replays=fields.count("replays"),
        settled_at=fields.instant_or_none("settled_at"),
        settled_by=fields.text("settled_by"),
        settled_why=fields.text("settled_why"),
    )
