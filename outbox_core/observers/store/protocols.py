"""What lifecycle consumers need from a database. MongoDB and PostgreSQL both provide it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.common.transactions import OwnTransactions, Transaction
    from outbox_core.engine.model.dead_letters import DeadFilter, LetterGroup, LetterPosition
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Tenant
    from outbox_core.observers.cards import Card
    from outbox_core.observers.consumers import Consumer, ConsumerSnapshot, DeliveryLetter, Lease, LetterState, Start
    from outbox_core.observers.events import LifecycleEvent, StreamEntry


class Entities(Protocol):
    """The records whose deletions are observed. Every call may raise TransientError."""

    def superseded(self, events: Sequence[LifecycleEvent], transaction: Transaction | None = None) -> set[int]:
        """Return the sequence numbers of the deletions that have since been reversed (L18)."""

    def is_live(self, entity_id: str) -> bool:
        """Return whether a record exists and is not deleted."""

    def live(self) -> Iterator[Card]:
        """Yield the records that are not deleted, in id order. Rows of a table have only their tenant and id."""


class LifecycleStore(Protocol):
    """One tenant's handle. It never reads or changes another tenant's data."""

    @property
    def tenant_id(self) -> str: ...
    @property
    def stream(self) -> StreamReader: ...
    @property
    def consumers(self) -> ConsumerStore: ...
    @property
    def entities(self) -> Entities: ...
    @property
    def transactions(self) -> OwnTransactions: ...


class MongoLifecycle(NamedTuple):
    """Implements `LifecycleStore` in MongoDB, where the `tenant` also has effects and events."""

    tenant: Tenant
    tenant_id: str
    stream: StreamReader
    consumers: ConsumerStore
    entities: Entities
    transactions: OwnTransactions


class LifecycleDatabase(Protocol):
    """All tenants of one database."""

    @property
    def maintenance(self) -> LifecycleMaintenance:
        """Operations that span tenants."""

    def tenant(self, tenant_id: str) -> LifecycleStore:
        """Return a tenant's handle. Raises InvalidInputError for an invalid id. No I/O."""


class RowChange(NamedTuple):
    """A request to delete or restore a row of the application's table."""

    tenant_id: str
    row_id: object
    event_type: str
    by: str
    why: str
    writer_process_id: str


class RowWriter(Protocol):
    """Changes rows in a caller's transaction."""

    def write(self, connection: object, change: RowChange) -> LifecycleEvent | None:
        """Change the row with its event and audit record, or return None if it is already in that state."""


@dataclass(frozen=True, slots=True)
class StreamPage:
    """The stream head, read first, and entries at or below it."""

    head: int
    entries: Sequence[StreamEntry]

    def is_complete(self, after: int, limit: int) -> bool:
        """Return whether it has every event that a read with these arguments should find."""
        last = min(self.head, after + limit)
        return [entry.sequence for entry in self.entries] == list(range(after + 1, last + 1))


class StreamReader(Protocol):
    """A tenant's lifecycle events, in commit order. Every call may raise TransientError."""

    def head(self) -> int:
        """Return the last majority-committed sequence number, or 0."""

    def read_after(self, sequence: int, limit: int) -> StreamPage:
        """Return the head and up to `limit` majority-committed entries above `sequence`, ascending.

        The head is read first, in the same causally consistent session, so every unpruned event up to it is visible.
        """

    def floor(self) -> int:
        """Return the lowest stored sequence number, or head + 1 if the stream is empty."""

    def prune(self, up_to: int, older_than: timedelta, limit: int) -> int:
        """Delete events in order, up to sequence number `up_to`, and return the count.

        Stops after `limit` events, or at the first that is younger than `older_than` by server time.
        """


class ConsumerStore(Protocol):
    """One consistency boundary: a consumer's record, dead letters and audit records.

    Any call may raise TransientError and still have taken effect. Times are server times. A write under a lease filters
    on tenant, consumer, fence and not retired, and on the previous cursor if it moves the cursor. It returns False if
    nothing matched, except that a retry of a successful write returns True.
    """

    def register(self, consumer_id: str, start: Start, by: str) -> Consumer:
        """Register and return a consumer. Audited.

        An existing consumer is unchanged, including its start. A retired one is reactivated without a cursor and must
        reconcile first (L14).
        """

    def look(self, consumer_id: str) -> ConsumerSnapshot:
        """Return the consumer, stream head and server time in one majority read."""

    def all(self) -> Sequence[Consumer]:
        """Return all decodable consumers in id order, including retired ones."""

    def lease(self, consumer_id: str, owner: str, duration: timedelta) -> Lease | None:
        """Take the lease with the next fence. Return None if leased by another, unknown, retired or paused (L07).

        A lease that ends beyond the maximum duration plus OP_TIMEOUT counts as expired. An owner can retake its own
        lease, with or without IDLE_SUFFIX, because a process never polls one consumer concurrently.
        """

    def renew(self, lease: Lease, duration: timedelta) -> bool:
        """Extend the lease to at least `duration` from now and record the heartbeat."""

    def acknowledge(self, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()) -> bool:
        """Move the cursor from `read` to `sequence` and clear the failed attempts (L06).

        `superseded` lists the ids of events skipped as obsolete (L18). They share one audit record, written in the same
        transaction.
        """

    def acknowledge_in(
        self, transaction: Transaction, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()
    ) -> None:
        """Like `acknowledge`, in the observer's transaction. Raises LeaseLostError, which aborts it."""

    def fail(self, lease: Lease, *, event_id: str, attempts: int, delay: timedelta, failure_class: str) -> bool:
        """Record the failed attempts at the next event and schedule its retry (L09)."""

    def dead_letter(
        self,
        lease: Lease,
        entry: StreamEntry,
        *,
        read: int | None,
        attempts: int,
        failure_class: str,
        traceback: str = "",
    ) -> bool:
        """Store the dead letter, audit `consumer-poisoned`, and move the cursor, in one transaction (L10)."""

    def reconciled(self, lease: Lease, *, head: int, why: str) -> bool:
        """Finish reconciling: set the cursor to the `head` read beforehand (L12). Audited.

        Only the fence is checked. The old cursor may have any value, even above `head`.
        """

    def begin(self, lease: Lease) -> bool:
        """Set the cursor to 0 for a consumer that has none and starts at the beginning."""

    def stop(self, lease: Lease, why: str) -> bool:
        """Stop the consumer, with a reason, until an operator requests `reconcile` or `skip`."""

    def release(self, lease: Lease, *, idle: bool, delay: timedelta) -> bool:
        """Release the lease and schedule a poll after `delay`. Increment idle polls if `idle`, else reset them (L15).

        The fence is unchanged, and late writes under this lease are rejected.
        """

    def wake(self, consumer_ids: Iterable[str]) -> Sequence[str]:
        """Make these consumers due now if they are idle and lag or have no cursor. Return the ids woken.

        Consumers that await a retry or are leased, paused, stopped or retired are unchanged.
        """

    def require_reconcile(self, consumer_id: str, by: str, why: str) -> None:
        """Make the consumer reconcile at its next poll. Audited.

        Raises ConsumerNotFoundError or ConsumerRetiredError.
        """

    def skip(self, consumer_id: str, by: str, why: str) -> int:
        """Move the cursor to the head without reconciling, and return the head. Audited.

        The operator is responsible for missed events. Revokes any lease. Raises like `require_reconcile`.
        """

    def retire(self, consumer_id: str, by: str, why: str) -> bool:
        """Retire the consumer, so that it no longer blocks pruning (L14). Audited.

        Resolves its dead letters and revokes any lease. Returns False if already retired. Raises ConsumerNotFoundError.
        """

    def set_paused(
        self, consumer_ids: Iterable[str] | None, request: OperatorRequest, *, paused: bool
    ) -> Sequence[str]:
        """Pause or resume these consumers (None for all) and return the ids this operation changed (O09). Audited.

        Retired consumers are skipped. `Store.pauses` lists each pause.
        """

    def letters(
        self, *, consumer_id: str | None = None, state: LetterState | None = None, after: str = "", limit: int = 100
    ) -> Sequence[DeliveryLetter]:
        """Return dead letters sorted by consumer and event id. `after` is CONSUMER|EVENT."""

    def letter(self, consumer_id: str, event_id: str) -> DeliveryLetter:
        """Return a dead letter, or raise LetterNotFoundError."""

    def dead(
        self, criteria: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """Return raw unresolved dead letters after `after`, sorted by `parked_at` and key.

        Those without a valid `parked_at` are omitted; other damage does not break pagination. Only the delivery kind
        matches. Reads only the documents it returns.
        """

    def dead_counts(self, criteria: DeadFilter) -> Mapping[LetterGroup, int]:
        """Count what `dead` would return, by consumer and error class, using only the index."""

    def ask_replay(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        """Queue an unresolved dead letter for the consumer's next poll. Audited as `consumer-replayed` (L11).

        Returns False if it is replaying or resolved, or failed again after `upto`. If this `operation` already queued
        it, returns True without writing, whatever its current state. Raises LetterNotFoundError, ConsumerRetiredError,
        ConsumerNotFoundError, or DefinitiveError if the dead letter is damaged.
        """

    def replayed(self, lease: Lease, event_id: str, *, why: str) -> bool:
        """Resolve a dead letter whose replay succeeded or was skipped, as `why` records."""

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        """Like `replayed`, in the observer's transaction. Raises LeaseLostError, which aborts it."""

    def replay_failed(self, lease: Lease, event_id: str, *, failure_class: str, traceback: str = "") -> bool:
        """Mark a dead letter unresolved after a failed replay, and set `parked_at` to now."""

    def resolve(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        """Resolve a dead letter, even a damaged one, without delivering it. Audited.

        Returns False if it is already resolved or failed again after `upto`. If this `operation` already resolved it,
        returns True without writing. Raises LetterNotFoundError.
        """

    def prune_letters(self, older_than: timedelta, limit: int) -> int:
        """Delete dead letters resolved more than `older_than` ago and return the count. Unresolved ones stay (L13)."""

    def lags(self) -> Mapping[str, int]:
        """Return for each consumer that is not retired how many events it has not acknowledged."""

    def oldest_unacknowledged(self) -> Mapping[str, datetime]:
        """Return the time of each lagging consumer's oldest unacknowledged event."""


class LifecycleMaintenance(Protocol):
    """The operations that span tenants. Every call may raise TransientError. Pages are in ascending order."""

    def now(self) -> datetime:
        """Return the server time, used only to detect clock skew."""

    def tick_due(self, name: str, interval: timedelta) -> bool:
        """Take the tick of this name if it is due by the server's clock, and set the next one `interval` ahead.

        Only one concurrent caller gets True. A stored time more than `interval` plus OP_TIMEOUT ahead counts as due.
        """

    def due_consumers(self, consumer_ids: Sequence[str], hold: timedelta, limit: int) -> Sequence[tuple[str, str]]:
        """Return up to `limit` (tenant, consumer) pairs among `consumer_ids` that are due and have work.

        Skips retired, paused, stopped and leased consumers. Each result is postponed by `hold` so that two ticks do not
        both dispatch it. Due consumers without work are postponed with jitter, as by an idle poll, so they cost no
        message (L15). Uses two reads and two writes in total.
        """

    def dead_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants with dead letters of any kind, reading one index key per tenant.

        May include tenants whose dead letters all lack a valid timestamp.
        """

    def lifecycle_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants that have a lifecycle stream."""

    def tenants_without(self, consumer_id: str, limit: int) -> Sequence[str]:
        """Return tenants that have a lifecycle stream, but have never registered this consumer."""

    def audit_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants that have audit records, including ALL_TENANTS."""

    def prune_audit(self, tenant_id: str, older_than: timedelta, limit: int) -> int:
        """Delete up to `limit` of a tenant's old audit records, oldest first, and return how many."""
