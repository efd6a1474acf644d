"""Transactions of one tenant's store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractAsyncContextManager, AbstractContextManager

    from outbox_core.common.checks import Checks


class Transaction(Protocol):
    """An open transaction. Writes made with it become visible if and only if it commits."""

    @property
    def session(self) -> Any:  # noqa: ANN401 - deliberately exposes the driver
        """The driver's session."""

    @property
    def database(self) -> Any:  # noqa: ANN401 - deliberately exposes the driver
        """The driver's database."""

    def commit(self) -> None:
        """Commit durably on a majority, retrying only the commit while its result is unknown. Idempotent.

        Raises UnclearCommitError if it may have committed, or ContentionError or another TransientError if it aborted.
        """


def is_in_memory(transaction: Transaction) -> bool:
    """Return whether a transaction's session and database are stand-ins, which applications do not get."""
    return getattr(transaction.session, "in_memory", False) is True


class CallersTransaction(Transaction, Protocol):
    """A transaction that the caller started and will end."""

    def has_ended(self) -> bool:
        """Return whether it has committed or aborted. No I/O; any thread may call it."""

    def on_end(self, *, committed: Callable[[], None] | None = None, failed: Callable[[], None] | None = None) -> None:
        """Call `committed` after the commit, or `failed` after an abort or a commit that raised. Neither may raise."""

    def note_staged(self, tenant_id: str, events: Sequence[Any]) -> None:
        """Remember, until the transaction ends, the events that it has staged for a tenant. No I/O."""

    def take_staged(self, tenant_id: str) -> Sequence[Any]:
        """Return and forget those events."""


class AsyncTransaction(Protocol):
    """An open transaction that the outbox has started on an application's asynchronous client."""

    @property
    def session(self) -> Any:  # noqa: ANN401 - deliberately exposes the driver
        """The driver's asynchronous session."""

    async def commit(self, last_write: Callable[[Transaction], None], *, committed: Callable[[], None]) -> None:
        """In a thread, call `last_write`, commit, and call `committed`. Raises as `Transaction.commit` does.

        A cancellation waits for all three. If one has failed, its error is the cause of the CancelledError.
        """


class OwnTransactions(Protocol):
    """Opens transactions."""

    def begin(self) -> AbstractContextManager[Transaction]:
        """Open a transaction. Leaving the block without `commit` aborts it.

        Exceptions that the store labels as contention become ContentionError, also from inside a bulk write's error or
        an ExceptionGroup. Others propagate unchanged. Raises TransientError if no transaction can be opened.
        """


class RelaySession(Protocol):
    """The transactions of one relay from PostgreSQL. `lock_id` identifies the lock that it shares with other relays."""

    def begin(self, lock_id: str) -> AbstractContextManager[Transaction]:
        """Like `OwnTransactions.begin`, for one transaction at a time."""

    def end_others(self, lock_id: str, within_s: float) -> None:
        """Abort what the lock's earlier holders have left open. Raises TransientError without an answer in time."""


class Transactions(OwnTransactions, Protocol):
    """Open transactions on a majority snapshot, or join a caller's transaction."""

    def relay_session(self) -> RelaySession:
        """Return a new session for a relay. No I/O."""

    def is_conflict(self, error: BaseException) -> bool:
        """Return whether a body's error means only that its transaction must be repeated. No I/O."""

    def begin_async(self, client: object, checks: Checks) -> AbstractAsyncContextManager[AsyncTransaction]:
        """Like `begin`, on an application's client. `checks` reports the writes that lack the session.

        Raises InvalidInputError if that is not an asynchronous client of this store's cluster.
        """

    def adopt(self, session: object) -> AbstractContextManager[CallersTransaction]:
        """Join the open transaction of a caller's session. Leaving the block neither commits nor aborts it.

        The caller commits, so `commit` raises InvariantError. A ContentionError or EventConflictError in the block
        means that the transaction aborted; it propagates as a ContentionError that the session's retry logic
        recognizes. Operations in the block are limited to OP_TIMEOUT.

        Raises InvalidInputError if no transaction is open, its write concern is not majority, or the session belongs to
        another store (in memory, only the test kit accepts sessions). May raise TransientError.
        """


class BotTransaction(Protocol):
    """What a transactional bot may do inside its transaction.

    `session` is MongoDB's ClientSession, which must be passed to every write, and `database` is its database. They are
    the only driver objects that handlers receive. Both are None with the in-memory store. For an observer on
    PostgreSQL, `session` is the psycopg connection.
    """

    @property
    def session(self) -> Any: ...  # noqa: D102, ANN401 - see the class
    @property
    def database(self) -> Any: ...  # noqa: D102, ANN401 - see the class

    def append(self, **event: Any) -> str:  # noqa: ANN401 - the keywords of Outbox.append
        """Append an event that becomes visible if and only if the transaction commits. Return its id."""
