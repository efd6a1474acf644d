"""Hold the rows that synchronous code adds to an asynchronous session.

They are inserted before the connection's next statement or commit. So they end up in the transaction and savepoint in
which they were added, as if they had been inserted at once.
"""

# ruff: noqa: ANN401 - SQLAlchemy is optional

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from importlib import import_module
from typing import TYPE_CHECKING, Any

from outbox_core.engine.run.running import assigned
from outbox_core.errors import InvalidInputError, OutboxError
from outbox_core.postgres.callers import greenlets

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence

    from outbox_core.postgres.callers import Caller

_blocks: ContextVar[tuple[Deferred, ...]] = ContextVar("outbox_deferred", default=())


def deferred_for(table: object, session: object) -> Deferred | None:
    """Return the innermost open block for this table and session."""
    for block in reversed(_blocks.get()):
        if block.is_open and block.table is table and block.session is session:
            return block
    return None


class Deferred:
    """The rows of one `async with` block that have not been inserted yet."""

    def __init__(
        self, table: object, session: Any, caller: Caller, write: Callable[[Sequence[str]], Awaitable[None]]
    ) -> None:
        self.table = table
        self.session = session
        self.is_open = False
        self._caller = caller
        self._write = write
        self._payloads: list[str] = []
        self._ended = False
        self._savepoint = self._lazy_savepoint()

    def _lazy_savepoint(self) -> object:
        """An ORM session sends SAVEPOINT only with its next statement, which would be too late for a held row."""
        orm_session = getattr(self.session, "sync_session", None)
        return None if orm_session is None else orm_session.get_nested_transaction()

    def is_current(self) -> bool:
        """Return whether a row that is added now would be inserted in the session's current transaction."""
        return not self._ended and self._lazy_savepoint() is self._savepoint

    def add(self, payloads: Sequence[str]) -> None:
        """Hold rows. Raises InvalidInputError if they could not be inserted where they belong."""
        if not self.is_current():
            raise InvalidInputError(
                "session: its transaction or savepoint has changed since `async with` began; open another "
                "`async with outbox.using(session)` here, or use `await task.adelay()`"
            )
        self._caller.require_transaction()
        self._payloads += payloads

    async def flush(self) -> None:
        """Insert the held rows. After an error, the transaction cannot commit."""
        while self._payloads:
            payloads, self._payloads = self._payloads, []
            await self._write(payloads)

    async def flush_first(self) -> None:
        """Flush before the caller's statement. Cancelling that statement must not drop rows, so it waits for this."""
        if not self._payloads:
            return
        flush = asyncio.ensure_future(self.flush())
        try:
            await asyncio.shield(flush)
        except asyncio.CancelledError:
            await asyncio.gather(flush, return_exceptions=True)
            raise

    @asynccontextmanager
    async def flushing(self) -> AsyncIterator[None]:
        """Flush at the end of the block, even if it raises. A failed insert does not hide the block's error."""
        try:
            yield
        except BaseException:
            with suppress(OutboxError):
                await self.flush()
            raise
        await self.flush()

    @contextmanager
    def opened(self, *, watch: bool) -> Iterator[None]:
        """Accept rows during the block. With `watch`, flush before anything else uses the connection."""
        with ExitStack() as stack:
            stack.enter_context(assigned(_blocks, (*_blocks.get(), self)))
            if watch:
                stack.enter_context(self._watch_psycopg() if self._caller.owner is None else self._watch_sqlalchemy())
            self.is_open = True
            try:
                yield
            finally:
                self.is_open = False  # An asyncio task created in the block keeps a copy of the context.

    @contextmanager
    def _watch_psycopg(self) -> Iterator[None]:
        connection = self._caller.driver
        if not isinstance(connection.lock, _FlushingLock):
            connection.lock = _FlushingLock(connection.lock)
        lock = connection.lock
        lock.blocks.append(self)
        try:
            yield
        finally:
            lock.blocks.remove(self)
            if not lock.blocks:
                connection.lock = lock.original

    @contextmanager
    def _watch_sqlalchemy(self) -> Iterator[None]:
        event = import_module("sqlalchemy.event")
        listeners = {
            "before_cursor_execute": self._before_statement,
            "commit": self._before_commit,
            "prepare_twophase": self._before_commit,
            "commit_twophase": self._before_commit,
            "rollback": self._before_rollback,
            "rollback_twophase": self._before_rollback,
        }
        for name, listener in listeners.items():
            event.listen(self._caller.owner, name, listener)
        try:
            yield
        finally:
            for name, listener in listeners.items():
                event.remove(self._caller.owner, name, listener)

    def _before_statement(self, *_: object) -> None:
        if self._payloads:
            greenlets().await_only(self.flush_first())

    def _before_commit(self, connection: Any, *_: object) -> None:
        self._ended = True
        try:
            self._before_statement()
        except BaseException:
            connection.invalidate()  # SQLAlchemy sends no ROLLBACK after a failed commit.
            raise

    def _before_rollback(self, *_: object) -> None:
        self._ended = True
        self._payloads.clear()


class _FlushingLock:
    """Stands in for the lock that psycopg takes for each statement, commit and rollback. It has no other hook."""

    def __init__(self, original: Any) -> None:
        self.original = original
        self.blocks: list[Deferred] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    async def __aenter__(self) -> None:
        for block in tuple(self.blocks):
            await block.flush_first()
        await self.original.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.original.release()
