"""The store, its handles for one tenant or several, and its operations across tenants."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeAlias

from outbox_core.engine.model.states import State
from outbox_core.engine.store.handles import EngineGroup, EngineMaintenance, EngineStore
from outbox_core.observers.store.protocols import CardEntities, LifecycleMaintenance
from outbox_core.telemetry.metrics import MetricsStore

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.boards.model import BoardStore, CardStore
    from outbox_core.common.transactions import Transaction, Transactions
    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.outcomes import RunRecord
    from outbox_core.engine.model.server_clock import FutureTimes
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_values import StoredValue
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.protocols import EffectWriter
    from outbox_core.engine.workflows.steps import Answer
    from outbox_core.events.following.store import EventFeed
    from outbox_core.events.model import Event, LogEntry, Undecodable
    from outbox_core.events.schedules import ScheduleStore
    from outbox_core.events.store.model import (
        Cursor,
        DeclarationStore,
        DrainProgress,
        EventLog,
        JournalEntry,
        StagedEventStore,
        SubscriptionStore,
    )
    from outbox_core.events.store.pauses_protocol import PauseStore
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.observers.store.protocols import ConsumerStore, LifecycleStream
    from outbox_core.operations.events.store.model import EventSearch
    from outbox_core.operations.events.store.protocol import EventData
    from outbox_core.operations.health.write_refusals import WriteProbe
    from outbox_core.operations.limits.store.model import LimitAdmin
    from outbox_core.operations.retention.run_records import RunRecords
    from outbox_core.operations.tasks.store.protocol import TaskData
    from outbox_core.operations.tasks.store.workflows_protocol import WorkflowReads
    from outbox_core.tasks.output.flushing import Flusher
    from outbox_core.tasks.output.model import OutputStore
    from outbox_core.tasks.output.polling import OutputPoller
    from outbox_core.tasks.parameters import KnownParameters
    from outbox_core.tasks.periodic.stored import TaskScheduleStore
    from outbox_core.tasks.scan import CountsBySubscription, ErrorCount, PathCount, ScanExtent, TaskPosition, TaskScan
    from outbox_core.tasks.store.effects.model import AdministeredEffects

    IdsByTenant = Mapping[str, Collection[str]]


MAX_SUBSCRIPTIONS = 50
"""A tenant with more enabled subscriptions would delay the others, so a group does not read it."""

FINISHED_AT = {State.FAILED: "updated_at", State.DONE: "done_at"}
"""Finished effects are listed by these fields, newest first. The others are listed by `not_before`, oldest first."""

OWNED = {"subscriptions": "trigger_subscriptions", "consumers": "lifecycle_consumer_cursors", "schedules": "schedules"}


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantStore:
    """An `EngineTenant` with the features' stores. They never read or change another tenant's data."""

    tenant_id: str
    log: EventLog
    staged: StagedEventStore
    progress: DrainProgress
    effects: AdministeredEffects
    subscriptions: SubscriptionStore
    boards: BoardStore
    cards: CardStore
    stream: LifecycleStream
    consumers: ConsumerStore
    audit: AuditLog
    event_data: EventData
    task_data: TaskData
    tenant_data: TenantData
    transactions: Transactions

    @property
    def entities(self) -> CardEntities:
        """The cards as consumers see them. With this, the handle is a LifecycleStore."""
        return CardEntities(self.cards)

    def pauses(self) -> frozenset[Scope]:
        """Read the active pauses that apply to the tenant's work."""
        return self.subscriptions.pauses()


Stores: TypeAlias = "Callable[[str], TenantStore]"
"""Returns a tenant's store. A run calls it only if it needs a transaction."""


class Store(EngineStore, Protocol):
    """All tenants of one database."""

    @property
    def maintenance(self) -> Maintenance:
        """Operations that span tenants."""

    @property
    def metrics(self) -> DeploymentMetrics:
        """Deployment-wide metrics."""

    @property
    def pauses(self) -> PauseStore:
        """The pauses of all tenants."""

    @property
    def search(self) -> Search:
        """Lookups across tenants."""

    @property
    def events(self) -> EventSearch:
        """Reads of the events of all tenants, and of their work."""

    @property
    def output(self) -> OutputStore:
        """The output of all tenants' tasks."""

    @property
    def output_flusher(self) -> Flusher:
        """Stores the output that this process writes."""

    @property
    def output_poller(self) -> OutputPoller:
        """Reads the output that this process waits for."""

    @property
    def event_feed(self) -> EventFeed:
        """The reads of the processes that follow events."""

    @property
    def workflows(self) -> WorkflowReads:
        """Reads of related tasks and chords."""

    @property
    def results(self) -> ResultStore:
        """The storage of the result backend."""

    @property
    def unreached(self) -> UnreachedStore:
        """The tasks that canvases will call later, and their revocations."""

    @property
    def schedules(self) -> ScheduleStore:
        """The cron schedules of all tenants."""

    @property
    def task_schedules(self) -> TaskScheduleStore:
        """The schedules of tasks, of all tenants."""

    @property
    def declarations(self) -> DeclarationStore:
        """The subscriptions that tasks declare for all tenants."""

    @property
    def all_tenants(self) -> SubscriptionStore:
        """The subscriptions under the tenant ALL_TENANTS. Change the declared ones only through `declarations`."""

    @property
    def limit_admin(self) -> LimitAdmin:
        """The reads and writes of the operators of limits."""

    @property
    def limited_calls(self) -> LimitedCalls:
        """The calls that wait for limits, as operators see them."""

    @property
    def future_times(self) -> FutureTimes:
        """The times that were stored before the server's clock went back."""

    @property
    def write_probe(self) -> WriteProbe:
        """Tells operators whether the database takes writes."""

    @property
    def parameters(self) -> KnownParameters:
        """The parameters of tasks, which `search`, `effects.get` and `effects.stored` add to the calls they read."""

    @property
    def transactions(self) -> Transactions:
        """The object that begins and adopts transactions, which all tenants share."""

    def writer(self, tenant_ids: Sequence[str]) -> EffectWriter:
        """Return what stores these tenants' calls. Raises InvalidInputError for an invalid id. No I/O.

        Unlike `tenant` and `group`, it loads no feature's store, which a process that only sends tasks does not need.
        """

    def tenant(self, tenant_id: str) -> TenantStore:
        """Return a tenant's handle. Raises InvalidInputError for an invalid id. No I/O."""

    def group(self, tenant_ids: Sequence[str]) -> TenantGroup:
        """Return a handle for several tenants. Raises InvalidInputError for an invalid id. No I/O."""


@dataclass(frozen=True, slots=True)
class Undrained:
    """A tenant's cursor, the log entries after it and its enabled subscriptions, read in that order."""

    cursor: Cursor
    entries: Sequence[LogEntry]
    subscriptions: Sequence[Subscription]


class LaunchData(NamedTuple):
    """Some of a tenant's events and subscriptions, by id."""

    events: dict[str, Event | Undecodable]
    subscriptions: dict[str, Subscription | str]


class TenantGroup(EngineGroup, Protocol):
    """A handle for the named tenants only. Every call may raise TransientError, even if partly applied."""

    @property
    def staged(self) -> StagedEventStore:
        """The staged events of these tenants."""

    def read(self, limit: int) -> Mapping[str, Undrained]:
        """Read up to `limit` entries per tenant from a majority.

        Omits a tenant that is paused, has no readable cursor, or has unreadable or more than
        MAX_SUBSCRIPTIONS subscriptions.
        """

    def commit(self, batches: Mapping[str, tuple[Cursor, JournalEntry]]) -> frozenset[str]:
        """Move each unchanged cursor to the end of its entry, as `DrainProgress.commit` does. Return who moved."""

    def add_cursors(self, tenant_ids: Sequence[str]) -> bool:
        """Create the cursors that these tenants lack, and return whether there were any."""

    def clear_undrained(self, reached: Mapping[str, int]) -> frozenset[str]:
        """Clear the flag of each tenant whose counter equals its number. Return the tenants that have more to drain."""

    def launches(self, event_ids: IdsByTenant, sub_ids: IdsByTenant) -> Mapping[str, LaunchData]:
        """Return `EventLog.get` and `SubscriptionStore.get` for each tenant in `event_ids`, with one read."""


class Maintenance(EngineMaintenance, LifecycleMaintenance, Protocol):
    """Every call may raise TransientError. Pages of tenants are in ascending order after `after`."""

    @property
    def retention(self) -> RetentionStore:
        """The retention of all tenants' tasks and events."""

    def undrained_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants whose undrained flag is set. Idle tenants add no cost."""

    def due_tenants(self) -> Sequence[str]:
        """Return tenants with a live effect that is due or can never become due, longest due first."""

    def tenants_to_unblock(self) -> Sequence[str]:
        """Return the tenants with an ordering key that has changed since it was last checked."""

    def due_queues(self, for_s: float = 0, *, with_default: bool = False) -> Mapping[str, Sequence[str]]:
        """Return the tenants with an effect that has been due for `for_s` seconds, for each named queue with any.

        `with_default` adds the default queue, as "". It also lists the tenants with a malformed due time in any queue,
        because a claim that finds nothing dead-letters those effects.
        """

    def unfinished_tenants(self) -> Sequence[str]:
        """Return tenants with a pending, claimed or paused effect."""

    def cache_bytes(self) -> int | None:
        """Return the size of MongoDB's cache, or None if the server does not say. Raises no store error."""

    def remember_revoked(self, keys: Sequence[str], ahead: timedelta | None = None) -> None:
        """Store revocations for at least RUN_TTL; see `NewTask.revocation_keys`.

        With `ahead`, they are early revocations, which also apply to the calls that are made within that time.
        """

    def check_chunks(self, limit: int) -> int:
        """Check up to `limit` due chunks, and remove those that nothing lists. Returns how many were checked."""

    def forget_revoked(self, keys: Sequence[str]) -> None:
        """Withdraw stored revocations."""

    def has_audited(self, by: str, why: str, since: datetime) -> bool:
        """Return whether any tenant has an audit record with an operator's reason, from a time on."""

    def revoked(self, keys: Sequence[str]) -> Mapping[str, datetime]:
        """Return the keys that `remember_revoked` has stored."""

    def revoked_within(self, age: timedelta, limit: int) -> Sequence[str]:
        """Return the keys of up to `limit` revocations that are younger than `age`, the latest first."""

    def past_deadline(self, now: datetime, limit: int, *, is_indexed: bool = True) -> Sequence[StoredEffect]:
        """Return the ids and tenants of up to `limit` tasks whose deadlines have passed.

        Unless the schema step `deadlines` `is_indexed`, this reads every unfinished effect.
        """

    def forget_deadlines(self, tenant_id: str, effect_ids: Sequence[str], now: datetime) -> None:
        """Remove the deadlines of these tasks that had passed at `now`, so that `past_deadline` omits them."""

    def missed_undos(self, limit: int) -> Sequence[StoredEffect]:
        """Return the ids and tenants of up to `limit` tasks that have ended without the undo that they may need."""

    def mark_undo_checked(self, tenant_id: str, tasks: Sequence[StoredEffect]) -> None:
        """Make `missed_undos` omit these tasks, unless they have changed since they were read."""

    def lagging_tenants(self, after: str, limit: int) -> tuple[Sequence[str], str]:
        """Return unflagged tenants whose counter is ahead of their cursor, and the last tenant scanned.

        Scans up to `limit` counters after `after`. The second value is "" when none remain.
        """

    def tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants that have a log, a cursor or effects."""


class RetentionStore(Protocol):
    """The retention of all tenants' tasks and events. Every call can be repeated, and may raise TransientError."""

    @property
    def runs(self) -> RunRecords:
        """The run records of subscribed tasks and webhooks."""

    def to_review(self, now: datetime, limit: int, built_in: str = "") -> Sequence[StoredEffect]:
        """Return the done tasks whose retention may have ended, without their data. `built_in` selects one name."""

    def remove_erased_progress(self) -> None:
        """Remove the progress of the tasks that release 0.7.0 has erased."""

    def chords_to_review(self, now: datetime, limit: int) -> Mapping[str, Sequence[str]]:
        """Return the ids of the ended chords that hold tags and whose tasks may have expired, by tenant."""

    def event_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return a page of the tenants that may have drained events, in ascending order."""

    def prune_events(self, tenant_id: str, keep: timedelta, limit: int) -> bool:
        """Delete up to `limit` of a tenant's old events that nothing needs. Returns whether more may remain."""


class QueueDemand(NamedTuple):
    """One tenant's running and due effects in one stored queue."""

    queue: str
    tenant_id: str
    running: int
    """The number of busy processes."""
    due: int
    since: datetime
    """When the first effect became due."""
    charges: Charges = ()
    """The keys and costs of each of the effects, if they were read."""


class DueLine(NamedTuple):
    """The first call of a line that has been due `since` then; see `engine/limits/lines.py`."""

    call: StoredEffect
    since: datetime


class LimitedCalls(Protocol):
    """Bounded reads of the calls that wait for limits. A returned call has only its place and its charges.

    The calls of the `paused` tenants are left out. Every method may raise TransientError.
    """

    def parked_queues(self) -> Sequence[str]:
        """Return the stored queues that have parked calls."""

    def needing_workers(self, queues: Iterable[str], for_s: float = 0) -> Sequence[str]:
        """Return these stored queues, except the parked ones in which no line has been due for `for_s` seconds."""

    def due_lines(self, queue: str, until: datetime, limit: int, paused: Collection[str] = ()) -> Sequence[DueLine]:
        """Return the lines of a parked queue that have calls and are due by `until`, oldest first.

        A queue without any line, as release 0.6.0 can leave one, counts as one due line, because it needs a sweep.
        """

    def has_outdated_line(self, queue: str, rules: str) -> bool:
        """Return whether the time of a parked queue's line was computed under other limits than these `rules`."""

    def due_calls(
        self, queue: str, until: datetime, limit: int, paused: Collection[str] = ()
    ) -> Sequence[StoredEffect]:
        """Return the calls of a stored queue that are due by `until`, oldest first."""

    def competing(
        self, call: StoredEffect, quota: Quota, now: datetime, limit: int, default_queue: str
    ) -> Sequence[StoredEffect]:
        """Return the first due calls of a call's task that wait for the same limiter, in claim order.

        Unless the limit is per key, they are those of the call's tenant, because tenants take turns.
        """


class DeploymentMetrics(MetricsStore, Protocol):
    """The metrics of the database that holds the effects."""

    def demand(self, now: datetime) -> Sequence[QueueDemand]:
        """Count the busy processes and the due effects of each stored queue and tenant. Running work comes first.

        Running calls are also grouped by their charges. Parked calls are left out.
        """

    def has_due_schedule(self, now: datetime) -> bool:
        """Return whether a schedule of tasks or of events is due. Those of paused tenants do not count."""


class TenantData(Protocol):
    """Counts and deletes everything that one tenant has. Every call can be repeated, and may raise TransientError."""

    def unfinished(self) -> int:
        """Count the unfinished effects, and the failed ones with undos. Of the own tasks, only undos count."""

    def has_open_chord(self) -> bool:
        """Return whether a chord waits for a member."""

    def counts(self) -> dict[str, int]:
        """Return the number of documents to delete in each collection."""

    def require_privilege(self) -> None:
        """Raise AccessDeniedError unless the user may delete from every collection. Changes nothing."""

    def effects(self) -> Iterator[Sequence[StoredEffect]]:
        """Yield the effects in pages, without their arguments and results."""

    def delete_sources(self) -> Iterator[int]:
        """Delete what new work comes from, such as schedules and events, and yield the size of each page."""

    def delete_records(self) -> Iterator[int]:
        """Delete the other documents, except counters and unfinished work, and yield the size of each page."""

    def delete_mentions(self) -> None:
        """Remove the tenant from the documents that all tenants share."""

    def delete_counters(self, transaction: Transaction) -> None:
        """Delete the sequence numbers together with whatever has used one meanwhile, so that they can begin again."""


class FirstEffect(NamedTuple):
    """The time of the first effect in a tenant's listing. Paused effects have a listing per subscription."""

    at: datetime
    tenant_id: str
    sub_id: str


class Search(Protocol):
    """Every call may raise TransientError. Except for tasks, a call reads about one index key per tenant."""

    def subscribed_tasks(self) -> frozenset[str]:
        """Return the names of the tasks that may have matches."""

    def matches(self, task_ids: Sequence[str], tenant_id: str | None) -> Sequence[StoredEffect]:
        """Return the matches whose calls have or will have these ids, in one tenant or in all."""

    def count_by_subscription(
        self, name: str, tenant_ids: Sequence[str] | None, *, failed: bool
    ) -> CountsBySubscription | None:
        """Count the failed, or else the waiting, work of a task or bot. Returns None until its indexes are built."""

    def recent_launches(
        self, sub_id: str, tenant_id: str | None, limit: int
    ) -> Sequence[tuple[StoredEffect, RunRecord | None]] | None:
        """Return a subscription's newest launches in one tenant or in all, with their last runs, which lack `args`.

        Examines only those that it returns. Returns None until its indexes are built.
        """

    def extent(self, scan: TaskScan, size: int) -> ScanExtent:
        """Return how far the first `size` tasks of a scan reach, so that a caller can bound each command."""

    def candidates(self, scan: TaskScan, limit: int) -> Sequence[TaskPosition] | None:
        """Return the positions of the matches of a scan that has a tenant or `is_by_name`, in its order.

        Reads only the work of that name or tenant, and returns None if there are `limit` or more effects of it.
        """

    def tasks(self, scan: TaskScan, limit: int) -> Sequence[StoredEffect]:
        """Return the first tasks that match."""

    def count_tasks(self, scan: TaskScan) -> int:
        """Count the tasks that match."""

    def tasks_with_id(self, scan: TaskScan, task_id: str) -> Sequence[StoredEffect]:
        """Return the tasks that match and have this id."""

    def started(self, now: datetime, limit: int = ...) -> frozenset[str] | None:
        """Return the ids of the claimed effects that have started, or None if `limit` or more are claimed."""

    def count_errors(self, scan: TaskScan) -> Sequence[ErrorCount]:
        """Return the largest groups of the failed and retrying tasks that match. Patterns are not applied."""

    def count_paths(self, scan: TaskScan, names: Sequence[str] = ()) -> Sequence[PathCount]:
        """Count the matches of a scan of started tasks as of one moment, only of these names if any are given."""

    def last_errors(self, effect_ids: Sequence[str]) -> Sequence[tuple[str, str]]:
        """Return the id and the unmasked error of each of these effects that has one, in their order."""

    def error_classes(self, scan: TaskScan) -> Sequence[str]:
        """Return the exception classes of the matching tasks that have failed, or that wait after an error."""

    def heads(self, state: State, tenant_id: str | None, first: datetime, last: datetime) -> Sequence[FirstEffect]:
        """Return the heads of one tenant's listings, or of all, within an inclusive time range."""

    def locate(self, tenant_ids: Sequence[str], item_id: str) -> Sequence[str]:
        """Return those of the tenants that have an event or a task with this id."""

    def owners(self, kind: str, after: str, limit: int) -> Sequence[str]:
        """Return a page of the tenants that have something of a kind in OWNED."""


class ResultStore(Protocol):
    """As in Celery, a task's id is enough to find its result. Every call may raise TransientError."""

    def tasks(
        self, task_ids: Sequence[str], tenant_id: str | None = None, *, latest: bool = False
    ) -> Sequence[StoredEffect]:
        """Return the state and result of the durable tasks with these ids, in one tenant or in all.

        A match that has failed or was cancelled stands for its task. `latest` includes the writes that a new primary
        has not yet confirmed on a majority, which may have been acknowledged.
        """

    def forget(self, tenant_id: str, task_id: str) -> None:
        """Replace the result of a task that has ended by ""."""

    def values(self, keys: Sequence[str], *, latest: bool = False) -> Mapping[str, StoredValue]:
        """Return the values that exist. For `latest`, see `tasks`."""

    def answers(self, asked: Collection[tuple[str, str]]) -> Mapping[tuple[str, str], Answer]:
        """Return the answer for each pair of a task's effect id and a signal's id."""

    def put(self, key: str, text: str, keep: timedelta | None, run: str = "") -> None:
        """Store a value, for ever if `keep` is None."""

    def swap(self, key: str, expected: str, text: str, keep: timedelta) -> str:
        """Store a value if it is missing or is the `expected` one, and return the value that is stored then."""

    def delete(self, key: str) -> None:
        """Remove a value if it exists."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditRecord:
    """What was done, to what, by whom and why. `subject` is a card, or a consumer; `detail` holds ids and counts."""

    tenant_id: str
    audit_id: str
    code: str
    subject: str
    at: datetime
    by: str = ""
    why: str = ""
    detail: Mapping[str, str | int]


class AuditLog(Protocol):
    """Immutable records in run_audit. Every call may raise TransientError."""

    def record(self, event: LifecycleEvent, by: str, why: str, transaction: Transaction) -> None:
        """Record a change in the transaction, with the event type as its code.

        Raises ContentionError if another writer has already recorded the event.
        """

    def note(self, code: str, subject: str, request: OperatorRequest, transaction: Transaction, **detail: str) -> None:
        """Record an operator's request in the transaction, unless that operation has been recorded."""

    def rows(self, *, code: str | None = None, subject: str | None = None, limit: int = 100) -> Sequence[AuditRecord]:
        """Return audit records, newest first."""

    def subjects(self, codes: Iterable[str], among: Iterable[str]) -> frozenset[str]:
        """Return the subjects in `among` that have a record with one of `codes`."""


class UnreachedStore(Protocol):
    """The tasks that canvases will call later, in all tenants. Each method can be repeated after a TransientError."""

    def holders(self) -> Sequence[StoredEffect]:
        """Return the unfinished and failed calls of STORE_CALLS, which hold the later members of wide groups."""

    def planned(self, task_ids: Collection[str], *, in_long_chains: bool = True) -> set[tuple[str, str]]:
        """Return the ids that may follow an unfinished or failed task or chord, each with its tenant.

        `in_long_chains` also searches the messages of long chains, which have no index. In doubt, an id is included.
        """

    def keep_revoked(self, keys: Sequence[str]) -> None:
        """Store revocations that do not expire until a review ends them."""

    def due_revocations(self, limit: int) -> Sequence[str]:
        """Return the keys of up to `limit` of those revocations that are due for a review."""

    def review_revocations(self, kept: Sequence[str], ended: Sequence[str]) -> None:
        """Postpone the next review of some due revocations, and let the others expire."""
