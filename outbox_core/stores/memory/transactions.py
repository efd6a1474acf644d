"""A tenant's in-memory transactions."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from outbox_core.errors import InvalidInputError, InvariantError
from outbox_core.stores.memory.database import MemoryTransaction

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

    from outbox_core.common.transactions import CallersTransaction, Transaction
    from outbox_core.stores.memory.database import MemoryDatabase


class MemoryTransactions:
    """The Transactions of the in-memory database."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    @contextmanager
    def begin(self) -> Iterator[Transaction]:
        with self._database.lock:
            transaction = self._database.begin()
        try:
            yield transaction
        finally:
            transaction.undo()

    def adopt(self, session: object) -> AbstractContextManager[CallersTransaction]:
        """Raise InvalidInputError: this store has no sessions."""
        raise InvalidInputError(
            f"session: the in-memory store does not support sessions, got {type(session).__name__}; "
            "append with run_in_transaction, or in a bot with run.transaction.append"
        )


def inside(transaction: Transaction | None) -> MemoryTransaction | None:
    """Narrow a transaction to MemoryTransaction. Raises InvariantError if it belongs to another store."""
    if transaction is None or isinstance(transaction, MemoryTransaction):
        return transaction
    raise InvariantError(f"the in-memory store cannot use a {type(transaction).__name__}")
