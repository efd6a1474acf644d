"""Keep the relay's lock only while MongoDB answers."""

from __future__ import annotations

from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.background import in_background
from outbox_core.errors import TransientError, UnreachableError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.mongo.relay_session import MongoRelaySession
    from outbox_core.tasks.sql.rows import TakenRows

CHECK_GAP_S = 0.5
"""A batch that is stored within this time needs no check."""

ANSWER_S = 2.0
"""How long MongoDB may take to answer a check. With CHECK_GAP_S, it is well within RELAY_LEASE."""


class LockLostError(Exception):
    """The relay has given up its lock. This is no TransientError, so nothing retries it."""


class Hold:
    """One batch's use of the lock. Another thread stores the batch, so that this one can give up the lock at any time.

    As `OwnTransactions`, it opens that thread's transactions. None begins or commits after the lock was given up.
    """

    def __init__(self, session: MongoRelaySession) -> None:
        self._session = session
        self._lock_id = ""
        self._is_lost = False
        self._stored: Future[None] | None = None

    def run(self, rows: TakenRows, store: Callable[[], None]) -> None:
        """Call `store`, and raise what it raises. Raises TransientError sooner if a server does not answer."""
        self._lock_id = rows.lock_id
        stored = self._stored = in_background("storing rows", partial(copy_context().run, store))
        try:
            while not wait([stored], CHECK_GAP_S).done:
                self.end_others(rows)
        except BaseException:
            self._is_lost = True
            raise
        stored.result()

    def end_others(self, rows: TakenRows) -> None:
        """Abort what a relay that has died has left open, which may be why a batch is slow or has a conflict."""
        rows.renew()  # First, because only the lock's holder may end the others' transactions.
        try:
            self._session.end_others(rows.lock_id, ANSWER_S)
        except TransientError as error:
            raise UnreachableError(f"MongoDB does not answer, so the rows are left to another try: {error}") from error

    def join(self) -> None:
        """Wait until the session is free. Call this after releasing the lock."""
        if self._stored is not None:
            wait([self._stored])

    @contextmanager
    def begin(self) -> Iterator[Transaction]:
        """Open a transaction in the relay's session. Raises LockLostError."""
        self._require_lock()
        with self._session.begin(self._lock_id) as transaction:
            yield _HeldTransaction(transaction, self._require_lock)

    def _require_lock(self) -> None:
        if self._is_lost:
            raise LockLostError


class _HeldTransaction:
    """A Transaction that calls `check` before its commit."""

    def __init__(self, transaction: Transaction, check: Callable[[], None]) -> None:
        self.session: Any = transaction.session
        self.database: Any = transaction.database
        self._transaction = transaction
        self._check = check

    def commit(self) -> None:
        self._check()
        self._transaction.commit()
