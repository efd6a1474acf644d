"""The store's protocol for reading the events of all tenants, and the work that they have started."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import join_key

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.events.model import Event
    from outbox_core.events.store.model import JournalEntry


@dataclass(frozen=True, slots=True, kw_only=True)
class EventFilter:
    """The terms that the store applies. Times are inclusive, and a term that is not given accepts every event."""

    event_ids: tuple[str, ...] = ()
    tenant_id: str | None = None
    type: str | None = None
    subject: str | None = None
    since: datetime | None = None
    until: datetime | None = None

    def accepts(self, event: Event) -> bool:
        """Apply the terms to an event that is not in the log."""
        return (
            (not self.event_ids or event.event_id in self.event_ids)
            and self.tenant_id in {None, event.tenant_id}
            and self.type in {None, event.attributes.type}
            and self.subject in {None, event.attributes.subject}
            and (self.since is None or self.since <= event.recorded_at)
            and (self.until is None or event.recorded_at <= self.until)
        )


class LogPosition(NamedTuple):
    """An event's place among those of all tenants. Lists are in descending order of these."""

    recorded_at: datetime
    seq: int
    tenant_id: str


class StagedPosition(NamedTuple):
    """A staged event's place among those of all tenants."""

    position: int
    tenant_id: str


class Scanned(NamedTuple):
    """The result of one bounded read of an index."""

    matches: Sequence[LogPosition]
    """The events that the filter accepts, newest first."""
    looked: int
    """The number of events that were examined."""
    last: LogPosition | None
    """The position after which the next read begins, or None at the end."""


class FoundEvent(NamedTuple):
    """An event in the log, or on its way there."""

    event: Event
    """Its `seq` is 0 while it is staged."""
    damage: str = ""
    """Why its document cannot be decoded. It then has no data."""

    @property
    def key(self) -> str:
        """Its tenant and id, with which the ids of its effects begin."""
        return join_key(self.event.tenant_id, self.event.event_id)


class DrainHistory(NamedTuple):
    """How far a tenant's log has been drained."""

    seq: int = 0
    """The cursor."""
    is_paused: bool = False
    """Whether the tenant is paused."""
    entries: Sequence[JournalEntry] = ()
    """Journal entries, including all that are kept for the events that were asked about."""


class LaunchRun(NamedTuple):
    """The run record of a launch, which is kept for longer than its effect."""

    name: str
    """The bot or task."""
    task_id: str
    """The `task_id` in its result, or ""."""


class ChordBody(NamedTuple):
    """The stored body of a chord. Its `key` is like a task's, and `called` has those of the tasks that followed it."""

    key: str
    body: str
    called: Sequence[str]
