"""A stored event as operators see it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from outbox_core.tasks.display import json_text, one_line

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.causes import Cause


@dataclass(frozen=True, slots=True)
class StartedWork:
    """A call, or other work such as a webhook delivery, that an event has started."""

    subscription: str
    """The subscription that matched. A projection has none."""
    name: str
    """The name of the task or bot, or "projection"."""
    state: str
    """A `TaskState`, or "ended" if the work is no longer stored."""
    effect_id: str = ""
    """The id to pass to `Outbox.task`, while the work is stored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredEvent:
    """An event, and what it has started."""

    type: str
    subject: str
    data: Mapping[str, Any]
    """Its data, in which secrets are hidden."""
    status: str
    """What it has started, or why it has started nothing, such as "no subscription matched"."""
    started: Sequence[StartedWork]
    """Its work in any state, including work that was cancelled or has expired."""
    event_id: str
    tenant_id: str
    seq: int | None
    """Its number in the tenant's log, or None until a worker has numbered it."""
    source: str
    action: str
    recorded_at: datetime
    """When it was stored."""
    cause: Cause | None
    """The event whose subscriber has published it, if any."""
    erased: bool
    """Whether an operator has removed its subject and data."""

    @property
    def data_text(self) -> str:
        """Its data as one short line."""
        if self.erased:
            return "(erased)"
        return one_line(json_text(self.data)) if self.data else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventPage:
    """A page of events."""

    events: Sequence[StoredEvent]
    next_after: str
    """The next page's cursor, or "" at the end."""
    looked: int
    """The number of events that were examined for this page."""
    reached: datetime | None
    """The time back to which the log has been read, if the next page continues in the log."""
    stopped_early: bool
    """Whether the page is short because the search ran out of time."""


@dataclass(frozen=True, slots=True)
class EventDetail:
    """An event, and the chain of events that has led to it."""

    event: StoredEvent
    causes: Sequence[StoredEvent]
    """Its cause, the cause of that, and so on, for up to 100 events."""

    @property
    def earlier(self) -> Cause | None:
        """The next cause, if it has been pruned or the chain is longer than `causes`."""
        oldest = self.causes[-1] if self.causes else self.event
        return oldest.cause
