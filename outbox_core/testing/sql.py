"""The test kit's relay. PostgreSQL decides which calls commit, and the kit takes only the rows that it has written."""

from __future__ import annotations

import asyncio
import threading
from contextlib import contextmanager, nullcontext, suppress
from contextvars import Context, ContextVar
from datetime import timedelta
from secrets import token_hex
from typing import TYPE_CHECKING, Any

from outbox_core.engine.run.event_loop import callers_cancellation
from outbox_core.engine.run.running import assigned
from outbox_core.errors import ConfigurationError, OutboxError
from outbox_core.tasks import framework
from outbox_core.tasks.sql.relay import store_rows
from outbox_core.tasks.sql.rows import SqlRow
from outbox_core.wiring import open_postgres

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from outbox_core.local import LocalOutbox
    from outbox_core.observers.postgres.store import PostgresStore
    from outbox_core.outbox import Outbox
    from outbox_core.tasks.sql.receipts import Receipt, Written
    from outbox_core.tasks.sql.store.receipts import PostgresReceipts
    from outbox_core.testing.loop import KitLoop

_MAX_ROUNDS = 1_000
_running_for: ContextVar[KitCalls | None] = ContextVar("outbox_kit", default=None)
"""The kit that is running the current task."""


class KitReceipts:
    """Stands in for `Receipts`. Each test has its own, because tests reuse task ids."""

    def __init__(self, postgres: Callable[[], PostgresStore]) -> None:
        self._postgres = postgres
        self._table: PostgresReceipts | None = None

    def _opened(self) -> PostgresReceipts:
        if self._table is None:
            self._table = self._postgres().receipts(f"test {token_hex(8)}")
        return self._table

    def run(self, session: object, receipt: Receipt, write: Callable[[], str]) -> Written:
        """Return the stored result, or else store that of `write`."""
        return self._opened().run(session, receipt, write)

    async def arun(self, session: object, receipt: Receipt, write: Callable[[], Awaitable[str]]) -> Written:
        """Like `run`, for an asynchronous session."""
        return await self._opened().arun(session, receipt, write)

    def erase(self, effect_ids: Sequence[str]) -> None:
        """Remove the results of these tasks or bots."""
        if self._table is not None:
            self._table.erase(effect_ids)

    def clear(self) -> None:
        """Delete the test's receipts."""
        if self._table is not None:
            self._table.clear()


class KitCalls:
    """Stands in for `SqlCalls`. It uses the PostgreSQL of the `real` outbox, and connects only if a call needs it."""

    def __init__(self, local: LocalOutbox, real: Outbox | None) -> None:
        self._local = local
        self._real = real
        self._postgres: PostgresStore | None = None
        self._written: list[str] = []
        self._collecting = threading.Lock()
        self.receipts = KitReceipts(self._opened)
        self.loop: KitLoop | None = None
        """The event loop of an open `async with` block."""

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - the rest of `SqlCalls`
        return getattr(self._opened().calls, name)

    def _opened(self) -> PostgresStore:
        if self._postgres is None:
            postgres = self._real and open_postgres(self._real.settings)
            if not postgres:
                raise ConfigurationError(
                    "a SQL session needs OutboxTest(app=app) and OUTBOX_POSTGRES_URL, "
                    "which the fixture outbox_postgres_url sets"
                )
            if not framework.current().is_testing:  # Otherwise its test runner has created the tables.
                postgres.maintenance.ensure_schema()
            self._postgres = postgres
        return self._postgres

    def insert(self, session: object, payloads: Sequence[str]) -> None:
        """Add rows in a caller's transaction."""
        self._opened().calls.insert(session, payloads)
        self._written += payloads

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Enclose a test. Afterwards, its committed rows are deleted so that no worker runs them."""
        try:
            with framework.current().under_kit(self.collect):
                yield
        finally:
            if self._postgres is not None:
                with suppress(OutboxError):
                    self._postgres.calls.remove(self._written)
                    self.receipts.clear()
                self._postgres.database.close()
                self._written.clear()

    def collect(self) -> bool:
        """Move committed rows to the in-memory store, and return whether there were any. Raises if one is refused."""
        if framework.current().store_enclosed():
            return True
        if self._postgres is None or not self._written or not self._collecting.acquire(blocking=False):
            return False
        try:
            rows = self._postgres.calls.remove(self._written)
            rows += framework.current().remove_enclosed(self._postgres.database.schema, self._written)
            for row_id, payload in sorted(rows):
                with suppress(ValueError):
                    self._written.remove(payload)
                store_rows(self._local.store, self._local.runtime, [SqlRow(row_id, payload, timedelta(0))])
        finally:
            self._collecting.release()
        return bool(rows)

    def settle_all(self) -> None:
        """Run what is due for an `ask`. As in a worker, the tasks see none of the caller's context variables."""
        if _running_for.get() is self:
            return
        with self.loop.in_this_thread() if self.loop else nullcontext():
            context = Context()
            context.run(callers_cancellation.set, callers_cancellation.get())
            context.run(self.run_due)

    async def asettle_all(self) -> None:
        """Like `settle_all`. It leaves the threads of `adelay` free, because the tasks may need them."""
        if _running_for.get() is not self:
            await (self.loop.run if self.loop else asyncio.to_thread)(self.settle_all)

    def run_due(self) -> None:
        """Run what is due, including the calls that those tasks commit. Raises OutboxError on an endless loop."""
        if _running_for.get() is self:  # The thread that runs calls is waiting for this task.
            return
        with assigned(_running_for, self):
            for _ in range(_MAX_ROUNDS):
                self._local.settle_all()
                if not self.collect():
                    return
        raise OutboxError("endless loop: new calls keep being committed; check for a task that calls itself")
