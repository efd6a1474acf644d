"""The transaction of a transactional observer."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeAlias

from outbox_core.domain.errors import InvalidInputError
from outbox_core.events.transaction import OutboxTransaction, open_transaction
from outbox_core.ports.store import TenantStore

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.ports.lifecycle import LifecycleStore
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.transactions import Transaction


class PlainTransaction:
    """A transaction in a database that has no event log."""

    def __init__(self, transaction: Transaction) -> None:
        self.transaction = transaction
        self.session = transaction.session
        self.database = transaction.database

    def append(self, **_event: object) -> str:
        """Raise InvalidInputError."""
        raise InvalidInputError("events are stored in MongoDB and cannot join a PostgreSQL transaction")

    def commit(self, last_write: Callable[[Transaction], None]) -> None:
        """Make a last write and commit."""
        last_write(self.transaction)
        self.transaction.commit()


ObserverTransaction: TypeAlias = OutboxTransaction | PlainTransaction


@contextmanager
def observer_transaction(store: LifecycleStore, runtime: Runtime) -> Iterator[ObserverTransaction]:
    """Open a transaction, which can also append events and enqueue tasks if the store has them."""
    if not isinstance(store, TenantStore):
        with store.transactions.begin() as plain:
            yield PlainTransaction(plain)
        return
    with open_transaction(store, runtime) as transaction:
        yield transaction
