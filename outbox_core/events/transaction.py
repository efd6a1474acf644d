"""Run a caller's writes and its appends as one transaction."""

from __future__ import annotations

from collections import defaultdict
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.common.reused_ids import failing_last
from outbox_core.common.system import retry_transient
from outbox_core.common.transactions import is_in_memory
from outbox_core.common.user_code import is_lazy_view, require_finished, require_synchronous
from outbox_core.common.wait_budget import callers_commands, reserve_pause
from outbox_core.engine.model.flow import DEFAULT_RETRIES
from outbox_core.engine.model.job import Finished
from outbox_core.engine.model.outcomes import settlement
from outbox_core.engine.model.transactions import CheckedTransaction, current_transaction
from outbox_core.engine.run.batch_writes import note_batch_write
from outbox_core.engine.run.running import acting_for, assigned
from outbox_core.engine.settle.writer import settle_with
from outbox_core.engine.workflows.ending import calls_after_outcome
from outbox_core.errors import (
    ClaimLostError,
    ContentionError,
    EventConflictError,
    InvalidInputError,
)
from outbox_core.events.append import (
    Appended,
    append_own_staged,
    as_appended,
    check_event,
    new_event,
    publish_events,
    traced,
)
from outbox_core.events.numbering import check_reused, first_by_id, number_events, tombstone_unused_sequences
from outbox_core.events.staged_events import allocate_after_staged, stage_in_session

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.common.checks import Checks
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.model import NewEvent, TenantEvent


_T = TypeVar("_T")

_INITIAL_BACKOFF_S = 0.02
_MAX_BACKOFF_S = 0.5

_Read = TypeVar("_Read")


@dataclass(slots=True)
class _Appends:
    """One tenant's events in a transaction. `unused_seqs` are allocated, but not known to be committed."""

    store: Tenant
    events: list[NewEvent] = field(default_factory=list)
    must_be_new: set[str] = field(default_factory=set)
    published: dict[str, Appended] = field(default_factory=dict)
    unused_seqs: Sequence[int] = ()
    needs_hint: bool = False

    def insert(self, runtime: EngineRuntime, transaction: Transaction) -> None:
        from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

        log = self.store.part(MongoEventLog)
        by_id = first_by_id(self.events)
        stored_seqs = log.find(by_id) if by_id else {}
        conflicts = self.must_be_new & stored_seqs.keys()
        if conflicts:
            raise EventConflictError(duplicates=conflicts)
        check_reused(self.store, runtime.checks, self.events, list(stored_seqs))
        self.published |= as_appended(stored_seqs, duplicate=True)
        new_events = [event for event_id, event in by_id.items() if event_id not in stored_seqs]
        if new_events:
            allocation = allocate_after_staged(self.store, runtime, len(new_events))
            self.needs_hint = not allocation.was_undrained
            self.unused_seqs = allocation.seqs
            numbered = number_events(self.store.tenant_id, new_events, allocation)
            log.insert(numbered, transaction)
            self.published |= as_appended({event.event_id: event.seq for event in numbered})


class OutboxTransaction(CheckedTransaction):
    """The handle passed to a transaction body, for writing to the database and appending events.

    Appends are buffered, then numbered and inserted just before the commit, so that their sequence numbers hold up the
    tenant's later events only briefly. After the commit, `published` has the sequence numbers.
    """

    def __init__(self, store: Tenant, runtime: EngineRuntime, transaction: Transaction) -> None:
        self._store = store
        self._runtime = runtime
        self._transaction = transaction
        self._appends = {store.tenant_id: _Appends(store)}
        self._last_writes: list[Callable[[Transaction], None]] = []
        self._on_commit: list[Callable[[], None]] = []
        self._takes_events = True

    @property
    def transaction(self) -> Transaction:
        """The underlying transaction, to pass to store methods."""
        return self._transaction

    @property
    def session(self) -> Any:  # noqa: ANN401 - the driver's type
        """The driver's session (pymongo's ClientSession). Pass it to every write in the body."""
        return None if is_in_memory(self._transaction) else self._transaction.session

    @property
    def database(self) -> Any:  # noqa: ANN401 - the driver's type
        """The driver's database handle. Reads through it, and through its `client`, join the transaction."""
        if is_in_memory(self._transaction):
            return None
        return getattr(self._transaction, "joining_database", self._transaction.database)  # A caller's has none.

    @property
    def checks(self) -> Checks:
        """The app's response to failed checks. Only the outbox uses it."""
        return self._runtime.checks

    @property
    def published(self) -> Mapping[str, Appended]:
        """The appended events by id, available after the commit."""
        return self._appends[self._store.tenant_id].published

    def append_event(self, event: NewEvent, *, new: bool = False, store: Tenant | None = None) -> None:
        """Buffer an event until the commit. Raises InvalidInputError immediately if it is invalid.

        An id that is already in the log is skipped. With `new`, the commit raises EventConflictError instead. `store`
        is that of the event's tenant, if that is not the transaction's.
        """
        if not self._takes_events:
            raise InvalidInputError(f"event {event.event_id}: its transaction has already ended")
        check_event(event, self._runtime.limits)
        store = store or self._store
        appends = self._appends.setdefault(store.tenant_id, _Appends(store))
        if new:
            appends.must_be_new.add(event.event_id)
        with self._runtime.spans.append(store.tenant_id, [event]) as carrier:
            appends.events += traced([event], carrier)
        note_batch_write()

    def append(self, **event: Any) -> str:  # noqa: ANN401 - the keywords of new_event
        """Buffer an event built from the keywords of `new_event`, and return its id."""
        built = new_event(self._runtime.entropy, **event)
        self.append_event(built)
        return built.event_id

    def at_last(self, write: Callable[[Transaction], None]) -> None:
        """Defer a write until just before the commit, so that it blocks other writers only briefly."""
        self._last_writes.append(write)

    def on_commit(self, callback: Callable[[], None]) -> None:
        """Call `callback` after a successful commit. Best effort: a crash or an unclear commit skips it."""
        self._on_commit.append(callback)

    def commit(self, last_write: Callable[[Transaction], None] | None = None) -> None:
        """Insert the buffered events, run the deferred writes, and commit.

        EventConflictError, ContentionError and errors from `last_write` abort the transaction. UnclearCommitError means
        that it may have committed.
        """
        self._write()
        if last_write is not None:
            last_write(self._transaction)
        self._transaction.commit()
        if current_transaction.get() is self:
            current_transaction.set(None)  # Later calls, such as those of local mode's bots, cannot join it.
        self._after_commit()

    def _write(self) -> None:
        self._takes_events = False
        for appends in self._appends.values():
            appends.insert(self._runtime, self._transaction)
        for write in self._last_writes:
            write(self._transaction)

    def _after_commit(self) -> None:
        for tenant_id, appends in self._appends.items():
            appends.unused_seqs = ()
            if appends.needs_hint:
                self._runtime.hints.turn(tenant_id)
        for callback in self._on_commit:
            callback()

    def _close(self) -> None:
        """Safe after an unclear commit: if an event was stored, the unique index rejects its tombstone."""
        self._takes_events = False
        for appends in self._appends.values():
            tombstone_unused_sequences(appends.store, appends.unused_seqs)


@contextmanager
def open_transaction(store: Tenant, runtime: EngineRuntime) -> Iterator[OutboxTransaction]:
    """Begin a transaction that task calls in the block join, with its tenant as their default."""
    with ExitStack() as afterwards, store.transactions.begin() as opened:
        transaction = OutboxTransaction(store, runtime, opened)
        afterwards.callback(transaction._close)  # noqa: SLF001 - not for the body
        with acting_for(store.tenant_id), assigned(current_transaction, transaction):
            yield transaction


def store_events(store: Store, runtime: EngineRuntime, events: Sequence[TenantEvent], within: object) -> None:
    """Store published events. `within` is an OutboxTransaction, a MongoDB session or None."""
    by_tenant: dict[str, list[NewEvent]] = defaultdict(list)
    for one in events:
        by_tenant[one.tenant_id].append(one.event)
    with failing_last(runtime.checks):
        for tenant_id, own in by_tenant.items():
            _store_tenants_events(store.tenant(tenant_id), runtime, own, within)


def _store_tenants_events(tenant: Tenant, runtime: EngineRuntime, events: Sequence[NewEvent], within: object) -> None:
    if within is None:
        publish_events(tenant, runtime, events)
    elif isinstance(within, OutboxTransaction):
        for event in events:
            within.append_event(event, store=tenant)
    else:
        stage_in_session(tenant, runtime, events, within)


def run_in_session(
    store: Tenant, runtime: EngineRuntime, body: Callable[[OutboxTransaction], _T], session: object
) -> _T:
    """Run `body` once in a caller's transaction, which the caller commits. Raises as `append_in_session` does."""
    append_own_staged(store, runtime, session)
    with store.transactions.adopt(session) as adopted:
        transaction = OutboxTransaction(store, runtime, adopted)
        adopted.on_end(failed=transaction._close)  # noqa: SLF001 - not for the body
        result = body(transaction)
        transaction._write()  # noqa: SLF001 - as above
        adopted.on_end(committed=transaction._after_commit)  # noqa: SLF001 - as above
    return result


class ConflictPauses:
    """The growing pauses between the attempts of one transaction."""

    def __init__(self, runtime: EngineRuntime) -> None:
        self._runtime = runtime
        self._deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
        self._backoff_s = _INITIAL_BACKOFF_S

    def after(self, error: Exception) -> float:
        """Return the seconds to wait after a conflict. Raises ContentionError if there is no time left."""
        if self._runtime.clock.monotonic() >= self._deadline:
            raise ContentionError(f"transaction conflicts lasted longer than OUTBOX_GAP_GRACE: {error}") from error
        pause_s = self._backoff_s * self._runtime.entropy.jitter()
        if not reserve_pause(pause_s):
            raise ContentionError(f"no commit succeeded within twice OUTBOX_OP_TIMEOUT: {error}") from error
        self._backoff_s = min(2 * self._backoff_s, _MAX_BACKOFF_S)
        return pause_s


def run_in_transaction(
    store: Tenant, runtime: EngineRuntime, body: Callable[[OutboxTransaction], _T], *, is_own: bool = False
) -> _T:
    """Run `body` in a transaction, commit its writes and appends together, and return its result.

    The body is retried after a conflict, so it must write only through the transaction. Aborts and raises on any error
    from the body (driver errors included), with TransientError if the store is unavailable, and with ContentionError
    after GAP_GRACE of conflicts, or at the end of the wait budget. The body's slow commands count toward that budget
    only if it `is_own`, which means that it has no code of the application.

    UnclearCommitError means that the commit may have succeeded. Retrying with the same event ids appends nothing twice,
    but repeats the body's other writes.
    """
    require_synchronous(body, "body")
    pauses = ConflictPauses(runtime)
    while True:
        try:
            with open_transaction(store, runtime) as outbox_transaction:
                with nullcontext() if is_own else callers_commands():
                    result = body(outbox_transaction)
                # The caller consumes a lazy view of results, but an unstarted function body has written nothing.
                if not is_lazy_view(result):
                    require_finished(result, "body", InvalidInputError)
                outbox_transaction.commit()
                return result
        except (ContentionError, EventConflictError) as error:
            pause_s = pauses.after(error)
        runtime.clock.sleep(pause_s)


def retry_transaction(store: Tenant, runtime: EngineRuntime, body: Callable[[OutboxTransaction], _T]) -> _T:
    """Call `run_in_transaction`, retrying TransientError for up to GAP_GRACE.

    Unclear commits are retried too, so `body` must detect whether it has already committed.
    """
    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    return retry_transient(runtime.clock, deadline, lambda: run_in_transaction(store, runtime, body, is_own=True))


@dataclass(frozen=True, slots=True)
class Once(Generic[_T]):
    """What `write` returned, or the sequence number of the duplicate event for which it was skipped."""

    written: _T | None
    duplicate_seq: int | None
    published: Mapping[str, Appended]


def write_with_event(
    store: Tenant,
    runtime: EngineRuntime,
    event_id: str,
    read: Callable[[Transaction], _Read],
    write: Callable[[OutboxTransaction, _Read], _T],
    session: object = None,
) -> Once[_T]:
    """Run `read` and then `write` in one transaction, skipping `write` if the event is already in the log.

    The log is checked inside the transaction, because a separate read could miss an event whose change `read` sees.
    `write` must modify what `read` read, so that a concurrent commit of the same event conflicts with it. Both may run
    more than once. Raises TransientError after retrying for GAP_GRACE; the call is safe to repeat. With a `session`,
    they run once, in its transaction.
    """
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    def body(transaction: OutboxTransaction) -> Once[_T]:
        current = read(transaction.transaction)
        duplicate_seq = store.part(MongoEventLog).find([event_id], transaction.transaction).get(event_id)
        written = write(transaction, current) if duplicate_seq is None else None
        return Once(written, duplicate_seq, transaction.published)  # The commit fills in `published`.

    if session is not None:
        return run_in_session(store, runtime, body, session)
    return retry_transaction(store, runtime, body)


@contextmanager
def claim_transaction(store: Tenant, runtime: EngineRuntime, job: Job, limit: timedelta) -> Iterator[OutboxTransaction]:
    """Open the transaction of a transactional bot or task. Raises ClaimLostError."""
    # A renewal would abort the transaction, so extend the lease for the whole run first.
    extend_lease(store, job, limit + TRANSACTIONAL_MARGIN)
    with open_transaction(store, runtime) as transaction:
        yield transaction


def extend_lease(store: Tenant, job: Job, lease: timedelta) -> None:
    """Make a job's lease last at least this long from now. Raises ClaimLostError."""
    effect_id = job.effect.effect_id
    if store.effects.renew(job.claim, [effect_id], lease) != 1:
        raise ClaimLostError(f"{effect_id}: the claim no longer holds the effect")


def commit_outcome(
    store: Tenant, runtime: EngineRuntime, job: Job, transaction: OutboxTransaction, outcome: Outcome
) -> None:
    """Commit a transaction with the job's outcome and follow-on tasks. Raises ClaimLostError."""
    commit_outcomes(store, runtime, transaction, {job: outcome})


def commit_outcomes(
    store: Tenant, runtime: EngineRuntime, transaction: OutboxTransaction, outcomes: Mapping[Job, Outcome]
) -> None:
    """Like `commit_outcome`, for the jobs of a batch."""

    def write_outcomes(opened: Transaction) -> None:
        finished = []
        for job, outcome in outcomes.items():
            settled = settlement(job.effect, outcome, job.now(), runtime.limits, 1.0, job.retries or DEFAULT_RETRIES)
            settled = replace(settled, ran=job.run_period(job.result), keep=job.keep)
            settled = replace(settled, calls_ordinary=job.result.calls_ordinary)
            follow_ons = job.result.follow_ons
            if job.effect.batch_size:  # Its outcome need not be a success.
                follow_ons = [*follow_ons, *calls_after_outcome(runtime.entropy, job.effect, settled, follow_ons)]
            finished.append(Finished(job, settled, follow_ons))
        if calls := settle_with(store.effects, runtime, opened, finished):
            # Second, because a replacement takes over the replaced task's id.
            store.effects.enqueue(calls, opened, in_application=True)

    transaction.commit(write_outcomes)
    for job in outcomes:
        job.result.committed = True


@contextmanager
def batch_transaction(
    store: Tenant, runtime: EngineRuntime, jobs: Sequence[Job], limit: timedelta
) -> Iterator[OutboxTransaction]:
    """Like `claim_transaction`. If one job is lost, this raises ContentionError, so that the others run again soon."""
    effect_ids = [job.effect.effect_id for job in jobs]
    if store.effects.renew(jobs[0].claim, effect_ids, limit + TRANSACTIONAL_MARGIN) != len(jobs):
        raise ContentionError("the claim no longer holds every call of the batch")
    try:
        with open_transaction(store, runtime) as transaction:
            yield transaction
    except (ClaimLostError, EventConflictError) as error:
        raise ContentionError(str(error)) from error
    finally:
        for job in jobs:
            if not job.result.committed:
                job.result.follow_ons.clear()
