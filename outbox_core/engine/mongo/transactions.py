"""Transactions on a replica set."""

from __future__ import annotations

import time
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import pymongo
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import Primary

from outbox_core.common.caching import unlocked_property
from outbox_core.common.limits import BLOCKED_WRITE_TIME
from outbox_core.common.user_code import catchable
from outbox_core.common.wait_budget import allowed_wait, reserve_pause
from outbox_core.engine.mongo.client import DURABLE, database_of
from outbox_core.engine.mongo.errors import (
    DRIVER_ERRORS,
    RunAgainError,
    as_outbox_error,
    conflict_in,
    has_timed_out,
    is_contention,
    is_lock_timeout,
    is_too_large_for_cache,
    translated,
    was_already_aborted,
)
from outbox_core.engine.mongo.internals import TransactionEnd, is_committed, is_starting, noting_refusals
from outbox_core.engine.mongo.joining import for_application, join_async_reads
from outbox_core.engine.mongo.sessions import in_thread, transaction_options, unwrapped
from outbox_core.engine.mongo.write_checks import check_async_writes, raise_refused_write
from outbox_core.engine.run.replaying import refuse_replayed_write
from outbox_core.errors import (
    ContentionError,
    EventConflictError,
    InvalidInputError,
    InvariantError,
    TransientError,
    UnclearCommitError,
    UnreachableError,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

    from pymongo.asynchronous.client_session import AsyncClientSession
    from pymongo.client_session import ClientSession
    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.common.checks import Checks
    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.mongo.sessions import CallersSessions

_T = TypeVar("_T")

_RETRY_DELAY = 0.02
_MAX_RETRY_DELAY = 0.05
"""Short, because a busy document stays busy: only the number of attempts improves the odds."""


class MongoTransaction:
    """A Transaction in one of the outbox's own sessions."""

    def __init__(self, database: Database[dict[str, Any]], session: ClientSession, limits: Limits) -> None:
        self.database = database
        self.session = session
        self._limits = limits
        self._committed = False
        self._on_commit: list[Callable[[], None]] = []

    @unlocked_property
    def joining_database(self) -> Database[dict[str, Any]]:
        """The handle for the application, whose reads join this transaction without being given its session."""
        return for_application(self.database)

    def after_commit(self, callback: Callable[[], None]) -> None:
        self._on_commit.append(callback)

    def commit(self) -> None:
        if self._committed:
            return
        _require_open(self.session)
        raise_refused_write(self.session)
        deadline = time.monotonic() + 2 * self._limits.op_timeout.total_seconds()
        while True:
            try:
                self.session.commit_transaction()
            except DRIVER_ERRORS as error:
                if is_contention(error) or is_too_large_for_cache(error):
                    raise as_outbox_error(error) from error
                # After any other error, the transaction may be committed or still open. Resending the commit is safe
                # and returns the actual result.
                if time.monotonic() >= deadline or not reserve_pause(_MAX_RETRY_DELAY):
                    raise UnclearCommitError("the response to a commit was lost") from error
                time.sleep(_MAX_RETRY_DELAY)
            else:
                self._committed = True
                for callback in self._on_commit:
                    callback()
                return


class AdoptedTransaction:
    """A transaction that the caller started and will end.

    `database` is on the caller's client, because a session works with no other.
    """

    def __init__(self, database: Database[dict[str, Any]], session: ClientSession) -> None:
        self.database = database
        self.session = session
        self._options = transaction_options(session)

    def has_ended(self) -> bool:
        """Return whether it has committed or aborted. No I/O; any thread may call it."""
        # New options mean that the session has begun its next transaction.
        return not self.session.in_transaction or transaction_options(self.session) is not self._options

    def on_end(self, *, committed: Callable[[], None] | None = None, failed: Callable[[], None] | None = None) -> None:
        """Call `committed` after the commit, or `failed` after an abort or a commit that raised. Neither may raise."""
        end = TransactionEnd.of(unwrapped(self.session))
        if committed is not None:
            end.committed.append(committed)
        if failed is not None:
            end.failed.append(failed)

    def after_commit(self, callback: Callable[[], None]) -> None:
        self.on_end(committed=callback)

    def note_staged(self, tenant_id: str, events: Sequence[Any]) -> None:
        """Remember, until the transaction ends, the events that it has staged for a tenant. No I/O."""
        TransactionEnd.of(unwrapped(self.session)).staged.setdefault(tenant_id, []).extend(events)

    def take_staged(self, tenant_id: str) -> Sequence[Any]:
        """Return and forget those events."""
        return TransactionEnd.of(unwrapped(self.session)).staged.pop(tenant_id, [])

    def commit(self) -> None:
        raise InvariantError("only the caller can commit a transaction that it started")


class AsyncMongoTransaction:
    """An open transaction that the outbox has started on an application's asynchronous client.

    The outbox's commands in it run in a thread, as they do in any asynchronous session.
    """

    def __init__(self, transactions: MongoTransactions, session: AsyncClientSession, limits: Limits) -> None:
        self.session = session
        self._transactions = transactions
        self._limits = limits

    async def validate(self) -> None:
        def adopt(session: object) -> None:
            with self._transactions.adopt(session):
                pass

        await in_thread(adopt, self.session)

    async def commit(self, last_write: Callable[[Transaction], None], *, committed: Callable[[], None]) -> None:
        """In a thread, call `last_write`, commit, and call `committed`. Raises as `Transaction.commit` does.

        A cancellation waits for all three. If one has failed, its error is the cause of the CancelledError.
        """

        def write_and_commit(session: Any) -> None:  # noqa: ANN401 - a blocking view of the session
            _require_open(session)
            with self._transactions.adopt(session) as adopted:
                last_write(adopted)
            with pymongo.timeout(2 * self._limits.op_timeout.total_seconds()):  # The client may have no timeout.
                MongoTransaction(adopted.database, session, self._limits).commit()
            committed()

        await in_thread(write_and_commit, self.session)

    async def abort_if_open(self) -> None:
        def abort(session: Any) -> None:  # noqa: ANN401 - as above
            with pymongo.timeout(self._limits.op_timeout.total_seconds()):
                session.abort_transaction()

        if self.session.in_transaction:
            await in_thread(abort, self.session)


class MongoTransactions:
    """Open transactions on a majority snapshot, or join a caller's transaction."""

    def __init__(self, database: Database[dict[str, Any]], limits: Limits, callers: CallersSessions) -> None:
        self._database = database
        self._limits = limits
        self._callers = callers

    @contextmanager
    def begin(self) -> Iterator[Transaction]:
        with translated():
            session = self._database.client.start_session()
        with session, self._begin_in(session) as transaction:
            yield transaction

    @contextmanager
    def _begin_in(self, session: ClientSession) -> Iterator[Transaction]:
        with _conflicts_as_contention(), _reporting_caught_refusal(session):
            session.start_transaction(
                read_concern=ReadConcern("snapshot"),
                # The default is the client's write concern, which the URL can change.
                write_concern=self._database.write_concern,
                read_preference=Primary(),
            )
            try:
                yield MongoTransaction(self._database, session, self._limits)
            finally:
                if session.in_transaction:
                    session.abort_transaction()

    def is_conflict(self, error: BaseException) -> bool:
        """Return whether a body's error means only that its transaction must be repeated. No I/O."""
        return conflict_in(error) is not None

    @asynccontextmanager
    async def begin_async(self, client: object, checks: Checks) -> AsyncIterator[AsyncMongoTransaction]:
        """Like `begin`, on an application's client. `checks` reports the writes that lack the session.

        Raises InvalidInputError if that is not an asynchronous client of this store's cluster.
        """
        if not isinstance(client, pymongo.AsyncMongoClient):
            raise InvalidInputError(
                f"client: expected a pymongo AsyncMongoClient, not a {type(client).__name__}; "
                "a synchronous body takes no client=, and writes through `tx.database.client`"
            )
        with _conflicts_as_contention():
            async with client.start_session() as session:
                await session.start_transaction(ReadConcern("snapshot"), DURABLE, Primary())
                check_async_writes(session, checks)
                join_async_reads()
                transaction = AsyncMongoTransaction(self, session, self._limits)
                try:
                    await transaction.validate()
                    with _reporting_caught_refusal(session):
                        yield transaction
                except InvalidInputError:
                    if is_committed(session):  # Calls then fail too, but do not say why.
                        _require_open(session)
                    raise
                finally:
                    await transaction.abort_if_open()

    @contextmanager
    def adopt(self, session: object) -> Iterator[AdoptedTransaction]:
        """Join the open transaction of a caller's session. Leaving the block neither commits nor aborts it.

        The caller commits, so `commit` raises InvariantError. A ContentionError or EventConflictError in the block
        means that the transaction aborted; it propagates as a ContentionError that the session's retry logic
        recognizes. Operations in the block are limited to OP_TIMEOUT.

        Raises InvalidInputError if no transaction is open, its write concern is not majority, or the session belongs to
        another store (in memory, only the test kit accepts sessions). May raise TransientError.
        """
        refuse_replayed_write()
        # The caller's client may have no timeout.
        with pymongo.timeout(allowed_wait(self._limits.op_timeout.total_seconds())):
            validated = self._callers.validate(session)
            try:
                yield AdoptedTransaction(database_of(validated.client, self._database.name), validated)
            except (ContentionError, EventConflictError) as error:
                raise RunAgainError(f"the session's transaction was aborted; run it again: {error}") from error


@contextmanager
def _conflicts_as_contention() -> Iterator[None]:
    """Convert only the errors after which a transaction can be repeated. Others may be the application's."""
    try:
        yield
    except (*DRIVER_ERRORS, ExceptionGroup) as error:
        conflict = conflict_in(error)
        if conflict is None:
            raise
        raise as_outbox_error(conflict) if is_contention(conflict) else ContentionError(str(conflict)) from error


@contextmanager
def _reporting_caught_refusal(session: object) -> Iterator[None]:
    """Raise InvalidInputError if the block continues after an error that has aborted the transaction and would recur.

    The server labels the next command's error as transient, so the transaction would be repeated for ever.

    A write that the outbox has refused is raised instead of any later error, which could cause a retry.
    """
    with noting_refusals(session) as refusals:
        try:
            yield
        except catchable() as error:
            raise_refused_write(session)
            may_conflict = isinstance(error, (*DRIVER_ERRORS, ContentionError, ExceptionGroup))
            if refusals and may_conflict and was_already_aborted(conflict_in(error)):
                raise InvalidInputError(
                    "the body has caught an error that aborted its transaction, so nothing is committed; let the error "
                    f"propagate, or avoid it, for example with an upsert: {refusals[0]}"
                ) from error
            raise


def transacted(
    transactions: MongoTransactions,
    clock: Clock,
    entropy: Entropy,
    limits: Limits,
    write: Callable[[Transaction], _T],
) -> _T:
    """Run a short internal transaction. `write` may run more than once, and an exception from it aborts.

    Raises UnclearCommitError if the commit response is lost. Repeating the call then detects the earlier commit.
    """
    started_at = clock.monotonic()
    delay = _RETRY_DELAY
    while True:
        try:
            with transactions.begin() as transaction:
                result = write(transaction)
                transaction.commit()
                return result
        except ContentionError as error:
            # A schema change can refuse transactions for longer than OP_TIMEOUT.
            patience = limits.gap_grace if is_lock_timeout(error.__cause__) else limits.op_timeout
            if clock.monotonic() - started_at >= patience.total_seconds():
                raise
        clock.sleep(delay * entropy.jitter())
        delay = min(2 * delay, _MAX_RETRY_DELAY)


def take_snapshot(transaction: Transaction | None) -> None:
    """Make a transaction take its snapshot, unless it has. Call this before a position is allocated outside it.

    The position is then above those of all the transactions whose writes this one can see.
    """
    if transaction is not None and is_starting(unwrapped(transaction.session)):
        with translated():
            transaction.database["ordering_keys"].find_one({"_id": ""}, session=transaction.session)


@contextmanager
def blocked_as_contention() -> Iterator[None]:
    """Limit the time of a write beside a transaction. Running out of it then counts as a conflict of that one."""
    try:
        with pymongo.timeout(BLOCKED_WRITE_TIME.total_seconds()):
            yield
    except TransientError as error:
        if has_timed_out(error) and not isinstance(error, UnreachableError):
            raise ContentionError(f"another transaction may have locked a key: {error}") from error
        raise


def collection_in(transaction: Transaction | None, collection: Collection[Any]) -> Collection[Any]:
    """Return a collection on the transaction's client, which may be the caller's."""
    return transaction.database[collection.name] if isinstance(transaction, AdoptedTransaction) else collection


def session_of(transaction: Transaction | None) -> ClientSession | None:
    """Return the transaction's session, or None if there is no transaction.

    Raises InvalidInputError if the body has ended the transaction. Further writes would commit individually and could
    mark an effect done although its writes were aborted.
    """
    if transaction is None:
        return None
    session: ClientSession = transaction.session
    _require_open(session)
    return session


def _require_open(session: ClientSession | AsyncClientSession) -> None:
    if not session.in_transaction:
        text = "the transaction was ended by its own body; only the outbox commits or aborts it"
        if is_committed(session):
            text += ". The body's writes have committed, and running it again would repeat them"
        raise InvalidInputError(text)
