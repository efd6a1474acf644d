"""The store's protocol for reading the events of all tenants, and the work that they have started."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from outbox_core.common.ids import join_key

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.events.model import Event
    from outbox_core.events.store.model import JournalEntry, StagedEvent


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


class EventSearch(Protocol):
    """Every call may raise TransientError. Effects are read without their arguments and results."""

    def scan(self, terms: EventFilter, after: LogPosition | None, size: int, limit: int) -> Scanned:
        """Examine about `size` events for each term, and return up to `limit` matches."""

    def at(self, positions: Sequence[LogPosition]) -> Mapping[LogPosition, FoundEvent]:
        """Return the events at these positions, unless they have been pruned."""

    def staged(
        self, tenant_id: str | None, after: StagedPosition | None, limit: int
    ) -> Mapping[StagedPosition, StagedEvent]:
        """Return up to `limit` staged events, newest first."""

    def logged(self, event_keys: Collection[str]) -> set[str]:
        """Return those of the keys whose events are in the log."""

    def types(self, since: datetime, limit: int) -> Sequence[str]:
        """Return up to `limit` types that have an event from that time on."""

    def declared_types(self) -> set[str]:
        """Return the types that any enabled subscription names."""

    def drains(self, events: Sequence[Event]) -> Mapping[str, DrainHistory]:
        """Return the history of each of these events' tenants."""

    def effects(self, event_keys: Collection[str]) -> Sequence[StoredEffect]:
        """Return the launches, projections and dead events of these events."""

    def runs(self, event_keys: Collection[str]) -> Mapping[str, LaunchRun]:
        """Return the run records of these events' launches, by effect id."""

    def tasks(self, effect_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks with these ids."""

    def subscribed_tasks(self, tenant_id: str | None, event_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks that have one of these events as their argument."""

    def called_tasks(self, sources: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks of any tenant with one of these values as their SOURCE; see `engine/model/causes.py`."""

    def batches(self, event_keys: Collection[str]) -> set[str]:
        """Return the SOURCE of each batch that has made a call, or published an event, with these events' data."""

    def published_by(self, keys: Collection[str]) -> set[str]:
        """Return the keys of the events, unless erased, that these tasks, batches or events' work have published."""

    def called_for_others(self, tenant_id: str) -> set[str]:
        """Return the keys of other tenants' tasks, unless erased, that a tenant's events have led to."""

    def published_for_others(self, tenant_id: str) -> set[str]:
        """Return the keys of other tenants' events, unless erased, that a tenant's tasks and bots have published."""

    def chord_bodies(self, tenant_id: str | None) -> Iterator[ChordBody]:
        """Yield the body of each stored chord. This scan reports its progress."""

    def has_unlisted_chunks(self, tenant_id: str | None) -> bool:
        """Return whether a large value may have outlasted its task. It is true if there are too many to check."""

    def with_data(self, sources: Collection[str]) -> set[str]:
        """Return the keys of these events, and of these batches' events, unless they are erased or deleted."""

    def members(self, tenant_id: str, chord_ids: Sequence[str]) -> Sequence[str]:
        """Return the task ids of these chords' members."""

    def descendants(self, tenant_id: str, root_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks of the workflows that begin with these tasks or chords."""
