"""The stored form of lifecycle events, consumers and dead-lettered deliveries."""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Any

from pydantic import Field

from outbox_core.common.payload import stored_count, stored_text
from outbox_core.common.times import Time
from outbox_core.engine.model.dead_letters import NEVER
from outbox_core.engine.mongo.decoding import StoredDocument, Text, Whole, why_invalid
from outbox_core.errors import InvariantError
from outbox_core.observers.consumers import Consumer, DeliveryLetter, FailedAttempts, LetterState, Start
from outbox_core.observers.events import EVENT_TYPES, PAYLOAD_VERSION, LifecycleEvent, PriorStatus, UnreadableEvent

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.observers.events import StreamEntry

SEQUENCES = "lifecycle_sequences"
OUTBOX = "lifecycle_outbox"
LETTERS = "lifecycle_dead_letters"

INVALID_CURSOR = -1
"""Represents a stored cursor that is not a non-negative integer."""


class LifecycleEventDocument(StoredDocument):
    """An event in lifecycle_outbox, or its copy in a dead letter."""

    tenant_id: str
    sequence: Whole
    event_type: str
    event_id: str
    task_id: str
    deleted_at: Time
    prior_column: Text = ""
    prior_status: str
    writer_process_id: str
    occurred_at: Time
    payload_version: Whole = PAYLOAD_VERSION


class FailedAttemptsDocument(StoredDocument):
    """`failing` of a consumer."""

    event_id: str
    attempts: Whole = Field(ge=0)
    next_attempt_at: Time
    failure_class: Text = ""


class ConsumerDocument(StoredDocument):
    """A registration in lifecycle_consumer_cursors; `last_acked_sequence` is read by `cursor_of`."""

    tenant_id: str
    consumer_id: str
    start: str
    registered_at: Time
    must_reconcile: bool = False
    retired_at: Time | None = None
    paused_at: Time | None = None
    stopped_for: Text = ""
    lease_owner: Text = ""
    lease_until: Time | None = None
    heartbeat_at: Time | None = None
    fence: Whole = Field(default=0, ge=0)
    failing: FailedAttemptsDocument | None = None
    idle_polls: Whole = Field(default=0, ge=0)
    next_poll_at: Time | None = None


class LetterDocument(StoredDocument):
    """A failed delivery in lifecycle_dead_letters."""

    tenant_id: str
    consumer_id: str
    event_id: str
    sequence: Whole
    event: dict[str, Any] | None = None
    attempts: Whole = 0
    failure_class: Text = ""
    parked_at: Time
    state: str
    replays: Whole = 0
    settled_at: Time | None = None
    settled_by: Text = ""
    settled_why: Text = ""
    traceback: Text = ""


def damaged_counter(tenant_id: str, why: str = "not an integer") -> InvariantError:
    """Return the error for a stream counter that cannot be decoded."""
    return InvariantError(f"the lifecycle counter of tenant {tenant_id} is damaged: {why}")


def event_document(event: LifecycleEvent) -> dict[str, Any]:
    """Return the stored form of an event, without its key."""
    return {**asdict(event), "event_id": event.event_id, "prior_status": event.prior_status.value}


def event_of(document: Mapping[str, Any]) -> LifecycleEvent:
    """Decode an event, or raise ValueError."""
    values = LifecycleEventDocument.model_validate(document).model_dump()
    values["prior_status"] = PriorStatus(values["prior_status"])
    event_id = values.pop("event_id")
    return with_matching_id(LifecycleEvent(**values), event_id)


def with_matching_id(event: LifecycleEvent, event_id: str) -> LifecycleEvent:
    """Return the event, or raise ValueError if its stored id is another. Observers deduplicate by that id."""
    if event.event_type not in EVENT_TYPES or event.event_id != event_id:
        raise ValueError("event_id: does not match the event's fields")
    return event


def entry_of(document: Mapping[str, Any], sequence: int) -> StreamEntry:
    """Decode an event, or return the reason it cannot be delivered."""
    if _why_newer(document):
        return unreadable_entry(document, sequence)
    try:
        return event_of(document)
    except ValueError as error:
        return unreadable_entry(document, sequence, why_invalid(error))


def unreadable_entry(document: Mapping[str, Any], sequence: int, damage: str = "") -> UnreadableEvent:
    """Describe an event that a newer version wrote, or that has this damage."""
    why_newer = _why_newer(document)
    return UnreadableEvent(
        sequence=sequence,
        event_id=stored_text(document, "event_id") or f"#sequence.{sequence}",
        why=why_newer or f"the stored event is malformed: {damage}",
        unknown=bool(why_newer),
    )


def _why_newer(document: Mapping[str, Any]) -> str:
    """Describe why the document requires a newer version, or return "" if it does not."""
    kind = document.get("event_type")
    if isinstance(kind, str) and kind not in EVENT_TYPES:
        return f"a newer version wrote the event type {kind[:80]!r}"
    version = document.get("payload_version")
    if isinstance(version, int) and version > PAYLOAD_VERSION:
        return f"a newer version wrote the payload version {version}"
    return ""


def consumer_of(document: Mapping[str, Any]) -> Consumer:
    """Decode a registration, or return `damaged_consumer` if it is malformed."""
    try:
        values = ConsumerDocument.model_validate(document).model_dump()
        values["start"] = Start(values["start"])
    except ValueError as error:
        return damaged_consumer(document, error, retired=isinstance(document.get("retired_at"), datetime))
    if values["failing"] is not None:
        values["failing"] = FailedAttempts(**values["failing"])
    return Consumer(**values, cursor=cursor_of(document.get("last_acked_sequence")))


def damaged_consumer(document: Mapping[str, Any], error: ValueError, *, retired: bool) -> Consumer:
    """Return a stopped consumer. Unless it is retired, it blocks pruning until an operator intervenes."""
    key = str(document.get("_id", ""))
    return Consumer(
        tenant_id=str(document.get("tenant_id", "")),
        consumer_id=str(document.get("consumer_id") or key.partition("|")[2]),
        start=Start.LATEST,
        cursor=INVALID_CURSOR,
        registered_at=NEVER,
        retired_at=NEVER if retired else None,
        stopped_for=f"its row does not decode: {why_invalid(error)}",
        damaged=True,
    )


def cursor_of(stored: object) -> int | None:
    """Decode a cursor: None if it is missing, INVALID_CURSOR if it is not a non-negative integer."""
    if stored is None:
        return None
    if isinstance(stored, bool) or not isinstance(stored, int | float) or stored < 0:
        return INVALID_CURSOR
    return int(stored) if isinstance(stored, int) or stored.is_integer() else INVALID_CURSOR


def letter_of(document: Mapping[str, Any]) -> DeliveryLetter:
    """Decode a dead letter, or raise ValueError. If only its event is malformed, the event is None."""
    values = LetterDocument.model_validate(document).model_dump()
    values["state"] = LetterState(values["state"])
    try:
        values["event"] = event_of(values["event"] or {})
    except ValueError:
        values["event"] = None
    return DeliveryLetter(**values)


def damaged_letter(tenant_id: str, consumer_id: str, event_id: str, document: Mapping[str, Any]) -> DeliveryLetter:
    """Return the readable fields of a malformed dead letter. An invalid `parked_at` becomes NEVER."""
    parked_at = document.get("parked_at")
    settled_at = document.get("settled_at")
    state = document.get("state")
    return DeliveryLetter(
        tenant_id=tenant_id,
        consumer_id=consumer_id,
        event_id=event_id,
        sequence=stored_count(document, "sequence"),
        event=None,
        attempts=stored_count(document, "attempts"),
        failure_class=stored_text(document, "failure_class"),
        parked_at=parked_at if isinstance(parked_at, datetime) else NEVER,
        state=LetterState(state) if state in set(LetterState) else LetterState.UNRESOLVED,
        replays=stored_count(document, "replays"),
        settled_at=settled_at if isinstance(settled_at, datetime) else None,
        settled_by=stored_text(document, "settled_by"),
        settled_why=stored_text(document, "settled_why"),
    )


def letter_detail(event_id: str, operation: str) -> dict[str, str | int]:
    """Return the audit detail of an operator's action on a dead letter."""
    return {"event_id": event_id, "operation": operation} if operation else {"event_id": event_id}
