"""The stores of a tenant's log, its drain cursor and journal, and its subscriptions."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple, Protocol

from outbox_core.engine.model.workers import Service
from outbox_core.events.model import Poison

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.events.model import Event, Horizon, LogEntry, Mark, Undecodable
    from outbox_core.events.subscriptions import Route, Subscription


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


class StagedEventStore(Protocol):
    """The staged events of one tenant or several. Any call may raise TransientError and still have taken effect."""

    def add(self, calls: Sequence[NewTask], transaction: Transaction | None = None) -> None:
        """Insert the calls that hold the first tenant's events, after all that have committed. Safe to repeat.

        Their positions are allocated outside the transaction, so it conflicts with no other.
        """

    def exist(self, *, to_move: bool = False) -> bool:
        """Return whether a committed event is staged. With `to_move`, wait until `waiting` can see all of those."""

    def waiting(self, limit: int) -> tuple[Sequence[StagedEvent], Sequence[str]]:
        """Return about `limit` events, the first of each tenant in order, and the tenants that may have more."""

    def allocate(self, counts: Mapping[str, int]) -> Mapping[str, Allocation]:
        """Like `EventLog.allocate`, for each tenant. One whose numbers are not known afterwards is left out."""

    def insert(self, events: Sequence[Event]) -> Sequence[Stop]:
        """Store each tenant's events in the log in order, up to the first that is rejected."""

    def end(self, effect_ids: Sequence[str]) -> None:
        """Mark the effects as done, and remove their content. One that a worker has claimed is left to it."""

    def set_aside(self, effect_id: str) -> None:
        """Make an effect an ordinary task, for which no later event waits."""


class EventLog(Protocol):
    """One consistency boundary: the counter, its undrained flag and the events.

    Any call may raise TransientError and still have taken effect.
    """

    has_staged: bool
    """Whether this handle has learned that the tenant stages events."""

    def allocate_unless_staged(self, count: int, *, direct: bool = False) -> Allocation | None:
        """Like `allocate`. If the tenant has ever staged an event, set `has_staged` and return None instead."""

    def allocate(self, count: int, *, direct: bool = False) -> Allocation:
        """Allocate `count` sequence numbers and set the undrained flag in one write, outside any transaction.

        A retry allocates new ones. The first become a gap, which is filled after the grace period. That is
        shorter with `direct`, which means that one command outside a transaction inserts the events.
        The flag lets polls and ticks find the tenant after a crash, without reading idle tenants (E16).
        """

    def insert(self, events: Sequence[Event], transaction: Transaction | None = None) -> None:
        """Store events at their sequence numbers, durably on a majority.

        If an event id or sequence number is taken, stores the other events and raises EventConflictError, which aborts
        any transaction. Raises InvalidInputError, writing nothing, if an event cannot be stored. A retry after a lost
        response raises EventConflictError with ids that `find` can resolve.
        """

    def fill(self, seqs: Sequence[int], *, check_first: bool = False) -> int:
        """Tombstone missing sequence numbers, lowest first, within FILL_TIME. Return the count written.

        Those taken meanwhile are unchanged. Skipping a gap would leave a late event behind the cursor; a tombstone
        makes the unique index reject its writer, which takes a new number (E04).

        With `check_first`, it raises TransientError at once if an open transaction has inserted the lowest number.
        """

    def find(self, event_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, int]:
        """Return sequence numbers by event id, using a majority read or the transaction."""

    def get(self, event_ids: Iterable[str]) -> Mapping[str, Event | Undecodable]:
        """Return events by id, in one majority read."""

    def read_after(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        """Return up to `limit` majority-committed entries above `seq`, ascending.

        `bare` leaves `data` and `trace` empty; they can be large and matching does not need them.
        """

    def read_before(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        """Like `read_after`, but below `seq` and descending."""

    def read_range(self, wanted: EventRange, after: int, upto: int, limit: int) -> Sequence[LogEntry]:
        """Return the first `limit` wanted events with sequence numbers in (after, upto], without their `data`."""

    def mark_backfilled(self, name: str, seqs: Sequence[int], transaction: Transaction | None = None) -> None:
        """Add a launch's name to `Event.backfilled` of these events. Safe to repeat."""

    def mark_dropped(self, name: str, seqs: Sequence[int], transaction: Transaction | None = None) -> None:
        """Add a launch's name to `Event.dropped` of these events. Safe to repeat."""

    def of_card(self, card_id: str, *, before: int | None = None, limit: int = 100) -> Sequence[LogEntry]:
        """Return up to `limit` board events of a card below sequence number `before`, newest first."""

    def head(self) -> Head:
        """Return the highest allocated sequence number, or 0."""

    def horizon(self, after: int) -> Horizon:
        """Return the highest inserted sequence number and the gaps between `after` and it, using a majority read.

        `after` is the tenant's cursor: nothing at or below it is missing.
        """

    def clear_undrained(self, reached_seq: int) -> bool:
        """Clear the flag if nothing above `reached_seq` was allocated. Return whether it is clear.

        A tenant that never appended is clear.
        """

    def flag_undrained(self) -> bool:
        """Set the flag if the tenant has a counter. Return whether it was clear."""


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

    `rules` names the subscription set used (`SubscriptionStore.remembered`), and `boards` lists the bound boards that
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


class DrainProgress(Protocol):
    """One consistency boundary: the cursor and its journal. Every call may raise TransientError."""

    def look(self) -> Cursor | None:
        """Return the majority-committed cursor, or None. Creates nothing."""

    def load(self) -> Cursor:
        """Return the majority-committed cursor, creating it at 0 if it is missing."""

    def commit(
        self,
        read: Cursor,
        *,
        seq: int,
        marks: tuple[Mark, ...],
        poison: Poison,
        entry: JournalEntry | None,
    ) -> bool:
        """Move the cursor if it still equals `read`, and record the entry. Return whether it moved.

        `seq` must not be below `read.seq`. False means that another drain wrote first, or that this is a retry after a
        lost response: read the cursor again.
        """

    def journal(self, after: int, upto: int, limit: int) -> Sequence[JournalEntry]:
        """Return up to `limit` entries that overlap (after, upto], sorted by last sequence number.

        Includes entries buffered on the cursor. Omits invalid ones: undecodable, or longer than MAX_EVENT_BATCH.
        """

    def entries(self, entry_ids: Iterable[str]) -> Mapping[str, JournalEntry]:
        """Return entries by id, from the cursor or the journal. Missing and undecodable ones are omitted."""


class Backlog(NamedTuple):
    """The due effects of a tenant that are claimed in the order of their due times."""

    queue: str
    rank: int


class SubscriptionStore(Protocol):
    """A tenant's subscriptions. Every call may raise TransientError. Reads return majority-committed data."""

    def add(self, subscription: Subscription) -> bool:
        """Store a subscription durably on a majority. Return False, changing nothing, if its id exists.

        It starts paused if its id or bot has an active pause.
        """

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return all enabled subscriptions, including the declared ones, never from a cache.

        Undecodable ones are omitted, so they match nothing, and their errors are passed to `unreadable`.
        """

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return the tenant's own decodable subscriptions in id order, passing decoding errors to `unreadable`."""

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        """Return own or declared subscriptions by id. Missing ones are omitted; undecodable ones map to their error."""

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        """Atomically store the EDITABLE fields of `change(current)` and return the result. `change` may run twice.

        The pauses of a new bot replace those of the old one. Raises SubscriptionNotFoundError, or InvalidInputError
        if the stored subscription cannot be decoded.
        """

    def set_enabled(
        self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None, since: datetime | None = None
    ) -> bool:
        """Enable (with a new horizon) or disable a subscription. Return whether it changed.

        A shared one starts at the time `since` instead. An already enabled subscription keeps its start.
        Raises SubscriptionNotFoundError.
        """

    def remember(self, subscriptions: Sequence[Subscription]) -> str:
        """Store a snapshot of these subscriptions for the life of the journal, and return the set's name.

        Names are deterministic, and "" is the empty set. Repeating a set in the same process costs nothing. Pass the
        subscriptions as read, each with its `version`.
        """

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        """Return a stored subscription set in id order, or None if it is missing."""

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        """Return all stored versions of a subscription, omitting undecodable ones."""

    def pauses(self) -> frozenset[Scope]:
        """Return the active pauses of this tenant, its subscriptions and its bots, and of bots for all tenants.

        Needed for effects whose subscription was removed. An existing subscription has its own `paused` flag.
        """

    def pauses_and_hold(self, endpoint_key: str) -> tuple[frozenset[Scope], timedelta]:
        """Return `pauses`, and how much longer an endpoint is held, or zero. It is one read."""

    def pause(self, scope: Scope, request: OperatorRequest) -> bool:
        """Like `PauseStore.pause`, for a subscription of this tenant or of all tenants."""

    def due_deliveries(self, backlog: Backlog, senders: Sequence[str]) -> Mapping[str, Sequence[str]]:
        """Return the ids of these bots' launches by subscription, oldest first. It reads the backlog's last 10,000."""

    def advance_deliveries(self, effect_ids: Sequence[str], before: datetime) -> None:
        """Give these launches increasing due times just before `before`, if they are still pending and due."""

    def release_deliveries(self, sub_id: str) -> None:
        """Move a subscription's deliveries out of the stored queues of endpoints, and make the postponed ones due.

        For a shared subscription, this covers all tenants. Claimed deliveries are left alone.
        """

    def free_ordering_keys(self, sub_id: str) -> None:
        """Take their keys from a removed webhook's deliveries, which would block those of a new one with its id."""

    def remove(self, sub_id: str) -> bool:
        """Delete a subscription and return whether it existed."""


class DeclarationState(StrEnum):
    """Only an active declaration matches events. The stored launches of the others still run."""

    WAITING = "waiting"
    """It has not begun. Releases 0.4.0 to 0.6.0 stored this state while a worker of 0.3.0 or earlier was alive."""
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
    """The service whose task declares it. Release 0.5.0 did not store that."""


class DeclarationStore(Protocol):
    """What the code of tasks decides about subscriptions. Every call may raise TransientError."""

    def all(self) -> Mapping[str, Declaration]:
        """Return the readable declarations, in order of id."""

    def put(self, declaration: Declaration) -> bool:
        """Store a declaration with its next revision. Returns False if another process has changed it first."""

    def summary(self) -> object:
        """Return a small value that changes when a subscription is added, declared again or loses its route."""

    def targets(self) -> frozenset[str]:
        """Return the bots and tasks that any subscription names."""

    def tenant_using(self, sub_id: str) -> str | None:
        """Return any tenant that has its own subscription with this id, even a disabled one."""

    def set_routes(self, routes: Mapping[str, Route]) -> None:
        """Store each task's route in all the subscriptions that name it."""
