"""Types and payloads of lifecycle events.

The set of types is closed (L19): adding one to `EVENT_TYPES` affects every consumer. Payloads have fixed keys and no
free text (L03). Restores are events too, because an observer would otherwise not learn that a card is back.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from enum import StrEnum
from typing import TYPE_CHECKING

from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from datetime import datetime

PAYLOAD_VERSION = 1

CARD_DELETED = "task:deleted"
CARD_RESTORED = "task:restored"


class PriorStatus(StrEnum):
    """A card's status before the change. Archived cards can be deleted too."""

    ACTIVE = "active"
    ARCHIVED = "archived"
    DELETED = "deleted"


EVENT_TYPES = {CARD_DELETED: "task-deleted", CARD_RESTORED: "task-restored"}
"""The prefix of each type's ids. The rest of an id is the card and `deleted_at`.

Each deletion of a card has a distinct `deleted_at`, and is restored at most once.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LifecycleChange:
    """A change to a card that has no sequence number yet.

    `deleted_at`, in whole milliseconds, identifies the deletion (for a restore, the one it reverses). `prior_column`
    and `prior_status` describe the card before the change. `writer_process_id` is the process that made it.
    """

    event_type: str
    task_id: str
    deleted_at: datetime
    prior_column: str
    prior_status: PriorStatus
    writer_process_id: str

    @property
    def event_id(self) -> str:
        """`task-deleted:<card id>:<deleted_at>`, unique for its tenant."""
        return f"{id_prefix(self.event_type)}:{self.task_id}:{instant_text(self.deleted_at)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class LifecycleEvent(LifecycleChange):
    """An event of the stream; `occurred_at` is the server's time.

    A tenant's sequence numbers start at 1 and follow commit order without gaps.
    """

    tenant_id: str
    sequence: int
    occurred_at: datetime
    payload_version: int = PAYLOAD_VERSION


def numbered(change: LifecycleChange, tenant_id: str, sequence: int, occurred_at: datetime) -> LifecycleEvent:
    """Return the event that records a change."""
    values = {field.name: getattr(change, field.name) for field in fields(LifecycleChange)}
    return LifecycleEvent(tenant_id=tenant_id, sequence=sequence, occurred_at=occurred_at, **values)


@dataclass(frozen=True, slots=True)
class UnreadableEvent:
    """A stored event that this version cannot pass to an observer.

    `unknown` means that a newer version wrote an unrecognized type, which does not count as a failure.
    """

    sequence: int
    event_id: str
    why: str
    unknown: bool


StreamEntry = LifecycleEvent | UnreadableEvent


def id_prefix(name: str) -> str:
    """Return the prefix of an event type's ids. Raises InvalidInputError if the type is unknown."""
    found = EVENT_TYPES.get(name)
    if found is None:
        raise InvalidInputError(f"unknown lifecycle event type {name!r}; valid types: {', '.join(EVENT_TYPES)}")
    return found


def instant_text(instant: datetime) -> str:
    """Format a UTC time for event ids: 2026-11-30T15:00:00.000Z."""
    return instant.isoformat(timespec="milliseconds")[:23] + "Z"


def superseded(event: LifecycleEvent, deleted_at: datetime | None) -> bool:
    """Return whether an event is obsolete, given its card's current `deleted_at` (L18).

    A deletion is delivered only while that same deletion is in effect, or a late one would evict a live card.
    """
    return event.event_type == CARD_DELETED and deleted_at != event.deleted_at
