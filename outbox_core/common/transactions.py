"""Transactions of one tenant's store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, cast

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager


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


def after_commit(transaction: Transaction, callback: Callable[[], None]) -> None:
    """Call a function, which must not raise, once a transaction on MongoDB is known to have committed."""
    cast("Any", transaction).after_commit(callback)


class OwnTransactions(Protocol):
    """Opens transactions."""

    def begin(self) -> AbstractContextManager[Transaction]:
        """Open a transaction. Leaving the block without `commit` aborts it.

        Exceptions that the store labels as contention become ContentionError, also from inside a bulk write's error or
        an ExceptionGroup. Others propagate unchanged. Raises TransientError if no transaction can be opened.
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
