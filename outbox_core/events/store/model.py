"""The stores of a tenant's log, its drain cursor and journal, and its subscriptions."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.workers import Service
from outbox_core.events.model import Poison

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.events.model import Event, Mark
    from outbox_core.events.subscriptions import Subscription


@dataclass(frozen=True, slots=True)
class Allocation:
    """`count` sequence numbers from `first_seq`. `now` is server time; `was_undrained` is the flag's previous value."""

    first_seq: int
    count: int
    now: datetime
    was_undrained: bool

    @property
    def seqs(self) -> range:
        """The allocated sequence numbers."""
        return range(self.first_seq, self.first_seq + self.count)


@dataclass(frozen=True, slots=True)
class Head:
    """The highest allocated sequence number and the server time of the read."""

    last_seq: int
    now: datetime
    moved: tuple[range, ...] = ()
    """The numbers of the latest allocations for staged events."""
    direct: tuple[range, ...] = ()
    """The numbers of the latest allocations that were `direct`."""


class EventRange(NamedTuple):
    """Selects events by their `recorded_at` and type."""

    since: datetime
    until: datetime
    """The end, which is not included."""
    types: tuple[str, ...] = ()
    """The accepted types. Empty accepts all."""


class StagedEvent(NamedTuple):
    """The effect that holds a published event until that is in the log."""

    effect_id: str
    tenant_id: str
    message: str
    published_at: datetime | None


class Stop(NamedTuple):
    """The first of a tenant's events that was not inserted. Unless it `is_refused`, its id or number was taken."""

    event: Event
    is_refused: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Cursor:
    """A snapshot of the cursor. Everything up to `seq` is materialized; `rev` increases with each write.

    `marks` and `poison` are stored because consecutive drains run in different processes. `now` is the server time of
    the read, `entry_id` identifies the last batch, and `journal` counts the entries still buffered on the cursor.
    Events up to `floor` may have been pruned.
    """

    seq: int
    rev: int
    now: datetime
    marks: tuple[Mark, ...] = ()
    poison: Poison = field(default_factory=Poison)
    entry_id: str = ""
    journal: int = 0
    floor: int = 0
    paused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalEntry:
    """The record of one batch: its range, effect count, and skipped sequence numbers with reasons.

    The drain generates `entry_id`; `follows` is the previous entry's id. The write that moves the cursor also buffers
    the entry on it, so only committed batches have one. Entries move to the journal in groups, which saves a durable
    write per batch. An entry that a failover orphaned is not in the chain of `follows`.

    `rules` names the subscription set used (`MongoSubscriptions.remembered`), and `boards` lists the bound boards that
    had moves. With the log, they determine the expected effects. `rules` and `drained_at` are None if unknown.
    """

    entry_id: str
    follows: str
    first_seq: int
    last_seq: int
    rows: int
    skips: tuple[tuple[int, str], ...]
    rules: str | None = None
    boards: tuple[str, ...] = ()
    drained_at: datetime | None = None


JOURNAL_ITEMS = 64
"""How many entries and skips a cursor buffers before the next batch flushes them to the journal."""


class Backlog(NamedTuple):
    """The due effects of a tenant that are claimed in the order of their due times."""

    queue: str
    rank: int


class DeclarationState(StrEnum):
    """Only an active declaration matches events. The stored launches of the others still run."""

    WAITING = "waiting"
    """It has not begun. No worker writes this state, and the first that finds it makes the declaration active."""
    ACTIVE = "active"
    ENDED = "ended"
    """Its task no longer has `on`."""
    REMOVED = "removed"
    """An operator has ended it."""


@dataclass(frozen=True, slots=True)
class Declaration:
    """A stored declared subscription."""

    subscription: Subscription
    state: DeclarationState
    is_task_deleted: bool = False
    """Whether its service runs without its task, and has handed over the events that were waiting then."""
    rev: int = 0
    """The number of writes, by which `put` detects a concurrent change."""
    service: Service = field(default_factory=Service)
    """The service whose task declares it. It is empty if the document does not name one."""
