"""Decode dead letters leniently, so that operators can list and settle damaged ones."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from outbox_core.domain.consumer import DeliveryLetter, LetterState
from outbox_core.domain.dead_letter import DeadLetter, LetterKind, delivery_letter_id, kind_of_row
from outbox_core.domain.effect_lifecycle import REPLAY

if TYPE_CHECKING:
    from collections.abc import Mapping


NEVER = datetime(1, 1, 1, tzinfo=UTC)
"""Placeholder for an unreadable `parked_at`."""


def letter_of_row(tenant_id: str, row: Mapping[str, Any]) -> DeadLetter:
    """Return the dead letter for a failed effect, whose `updated_at` must be a datetime."""
    key, history = row.get("_id"), row.get("history")
    entries = history if isinstance(history, list) else []
    return DeadLetter(
        kind=kind_of_row(row),
        tenant_id=tenant_id,
        letter_id=key if isinstance(key, str) else repr(key),
        event_id=_text(row, "event_id"),
        seq=_count(row, "seq"),
        parked_at=row["updated_at"],
        attempts=_count(row, "attempts"),
        error_class=_text(row, "error_class"),
        error=_text(row, "last_error"),
        bot_id=_text(row, "bot_id"),
        sub_id=_text(row, "sub_id"),
        replays=sum(isinstance(entry, dict) and entry.get("edge") == REPLAY.name for entry in entries),
        key=key,
    )


def letter_of_delivery(tenant_id: str, letter: Mapping[str, Any]) -> DeadLetter:
    """Return the dead letter for a stored delivery, whose `parked_at` must be a datetime."""
    consumer_id, event_id = _text(letter, "consumer_id"), _text(letter, "event_id")
    return DeadLetter(
        kind=LetterKind.DELIVERY,
        tenant_id=tenant_id,
        letter_id=delivery_letter_id(tenant_id, consumer_id, event_id),
        event_id=event_id,
        seq=_count(letter, "sequence"),
        parked_at=letter["parked_at"],
        attempts=_count(letter, "attempts"),
        error_class=_text(letter, "failure_class"),
        error="",
        consumer_id=consumer_id,
        replays=_count(letter, "replays"),
        key=letter.get("_id"),
    )


def damaged_delivery(tenant_id: str, consumer_id: str, event_id: str, letter: Mapping[str, Any]) -> DeliveryLetter:
    """Return the readable fields of a damaged dead-lettered delivery. An invalid `parked_at` becomes NEVER."""
    parked_at, settled_at, state = (letter.get(name) for name in ("parked_at", "settled_at", "state"))
    return DeliveryLetter(
        tenant_id=tenant_id,
        consumer_id=consumer_id,
        event_id=event_id,
        sequence=_count(letter, "sequence"),
        event=None,
        attempts=_count(letter, "attempts"),
        failure_class=_text(letter, "failure_class"),
        parked_at=parked_at if isinstance(parked_at, datetime) else NEVER,
        state=LetterState(state) if state in set(LetterState) else LetterState.UNRESOLVED,
        replays=_count(letter, "replays"),
        settled_at=settled_at if isinstance(settled_at, datetime) else None,
        settled_by=_text(letter, "settled_by"),
        settled_why=_text(letter, "settled_why"),
    )


def _text(document: Mapping[str, Any], name: str) -> str:
    value = document.get(name)
    return value if isinstance(value, str) else ""


def _count(document: Mapping[str, Any], name: str) -> int:
    value = document.get(name)
    return value if isinstance(value, int) and not isinstance(value, bool) else 0
