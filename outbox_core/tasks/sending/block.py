"""The block of `Outbox.using` and `Outbox.batch`."""

from __future__ import annotations

import threading
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    contextmanager,
    nullcontext,
    suppress,
)
from contextvars import ContextVar
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.reused_ids import failing_last
from outbox_core.common.sql_sessions import is_async_sql_session, unscoped
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.run.running import assigned
from outbox_core.errors import DefinitiveError, OutboxError
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sending.uncommitted import UnwrittenCalls, enclosing_blocks, expecting_calls, recent_calls
from outbox_core.tasks.sql.rows import (
    is_sql_transaction,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterator, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.events.model import TenantEvent
    from outbox_core.tasks.outbox_base import OutboxBase
    from outbox_core.tasks.signals.buffered import Allowance, BatchedSignal

    Work = NewTask | TenantEvent | BatchedSignal
    Write = Callable[[Sequence[Work], object], object]
    InThread = Callable[[Callable[[object], None], object], Awaitable[None]]
    Defer = Callable[..., AbstractAsyncContextManager[None]]


current_batch: ContextVar[TaskBlock | None] = ContextVar("outbox_batch", default=None)

_batches: ContextVar[tuple[TaskBlock, ...]] = ContextVar("outbox_batches", default=())
"""The enclosing batches, outermost first. Unlike `current_batch`, a step or `outside_transaction` keeps them."""


def flush_enclosing_signals(within: object = None) -> None:
    """Store the signals that the enclosing batches have buffered, so that one sent `within` overtakes none of them."""
    for batch in _batches.get():
        batch.flush_signals(within)


class TaskBlock:
    """The context manager of `Outbox.using` and `Outbox.batch`.

    `async with` always buffers, and writes only at the end, so that a call never blocks the event loop. Calls
    in a SQL transaction are left to `SqlCalls`, because a savepoint or a commit may come before the end.
    """

    def __init__(
        self, outbox: OutboxBase, write: Write, in_thread: InThread, defer: Defer, session: object, *, buffered: bool
    ) -> None:
        self._outbox = outbox
        self._write = write
        self._in_thread = in_thread
        self._defer = defer
        self._session = unscoped(session)
        self._buffered = buffered
        self._within: object = None
        self._open = self._awaited = self._is_writing = False
        self._work: list[Work] = []
        self._unwritten = UnwrittenCalls()
        self._stack = ExitStack()
        self._deferred = AsyncExitStack()
        self._awaits = True
        self._has_signals = False
        self._writing = threading.RLock()
        """Keeps the writes in order, because threads with a copy of the context can each make one."""
        self.recipients: dict[object, Allowance] = {}
        """The tasks and entities that the block has signalled; see `tasks/signals/batching.py`."""
        self.refusal: Exception | None = None
        """The error with which the last write was refused. A workflow records it with the calls."""
        self.recorded_refusal: Exception | None = None
        """The error with which this block was refused in an earlier run of the workflow. Its end raises that again."""

    def without_awaits(self) -> TaskBlock:
        """Declare that the body awaits nothing, so that an asynchronous SQL connection need not be watched."""
        self._awaits = False
        return self

    def add(self, write: Write, work: Sequence[Work], within: object) -> bool:
        """Buffer calls, unless they are for another outbox or transaction, which may end before this block does."""
        if not self._open or within is not self._within or write != self._write:
            return False
        self._work += work
        if len(self._work) >= MAX_COMMAND_ROWS and not self._awaited:
            self._flush(within)
        return True

    def holds(self, task_ids: Container[str]) -> bool:
        """Return whether one of these calls is still buffered."""
        return any(call.task_id in task_ids for call in self.calls)

    @property
    def calls(self) -> list[NewTask]:
        """The calls that are still buffered."""
        return [one for one in self._work if isinstance(one, NewTask)]

    def add_behind(self, call: NewTask, within: object) -> bool:
        """Buffer a call that belongs to an earlier one, unless only one of them is in a transaction."""
        return (within is None) == (self._within is None) and self.add(self._write, [call], self._within)

    def takes(self, store: Store, within: object) -> bool:
        """Return whether the block buffers the calls for this store and transaction."""
        return self._open and within is self._within and store is self._outbox.store

    def add_signal(self, signal: BatchedSignal) -> bool:
        """Buffer a signal that the block `takes`."""
        self._has_signals = True
        return self.add(self._write, [signal], self._within)

    def flush_signals(self, within: object) -> None:
        """Store the buffered signals, because a later one is sent at once, unless they are in another transaction.

        That signal blocks its thread anyway, so this also applies to `async with`.
        """
        if self._open and self._has_signals and (self._within is None or self._within is within):
            self._flush(self._within)

    @property
    def is_stored(self) -> bool:
        """Whether each call that the block has buffered so far is stored."""
        return not (self._work or self._is_writing)

    def flush(self) -> None:
        """Store the buffered calls now, unless that would block an event loop."""
        if self._open and not self._awaited:
            self._flush(self._within)

    def _flush(self, within: object) -> None:
        with self._writing:
            if self._work:
                self._write_all(within)

    def _write_all(self, within: object) -> None:
        with self._noting_refusal(), failing_last(self._outbox.runtime.checks):
            while self._work:
                # Threads with a copy of the context may be adding calls.
                self._is_writing = True
                work, self._work = self._work, []
                try:
                    self._write(self._unwritten.take(work), within)
                except BaseException:
                    self._work += work
                    raise
                finally:
                    self._is_writing = False

    @contextmanager
    def _noting_refusal(self) -> Iterator[None]:
        self.refusal = None
        try:
            yield
        except DefinitiveError as error:
            self.refusal = error
            raise

    def __enter__(self) -> None:
        self._within = transaction_of(self._session, self._outbox)
        if self._session is not None and not isinstance(self._within, OutboxTransaction):
            # Emptied at the end, because an asyncio task created in the block keeps a copy of the context.
            holder = [self._session]
            self._stack.enter_context(assigned(current_transaction, holder))
            self._stack.callback(holder.clear)
        if self._awaited or (self._buffered and not is_sql_transaction(self._within)):
            self._stack.enter_context(assigned(enclosing_blocks, (*enclosing_blocks.get(), self._unwritten)))
        if (self._buffered or self._awaited) and not is_sql_transaction(self._within):
            self._open = True
            self._stack.enter_context(assigned(current_batch, self))
            self._stack.enter_context(assigned(_batches, (*_batches.get(), self)))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._close(kind):
            self._flush(self._within)
            if self.recorded_refusal is not None:
                raise self.recorded_refusal

    async def __aenter__(self) -> None:
        self._awaited = True
        expecting_calls()
        recent_calls()
        if is_async_sql_session(within := transaction_of(self._session, self._outbox)):
            await self._deferred.enter_async_context(self._defer(within, awaits=self._awaits))
        self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._close(kind):
            await self._deferred.aclose()
            if self._work:
                await self._in_thread(self._flush, self._within)
            elif self._unwritten.revoked and is_sql_transaction(self._within):
                await self._in_thread(self._renew_revocations, None)
            if self.recorded_refusal is not None:
                raise self.recorded_refusal

    def _renew_revocations(self, _session: object) -> None:
        """The relay applies only the revocations that are later than a call's row."""
        self._outbox.store.maintenance.remember_revoked(sorted(self._unwritten.revoked))

    def _close(self, kind: type[BaseException] | None) -> AbstractContextManager[None]:
        """Stop buffering. The block's error may have aborted its transaction, and a failed write must not hide it."""
        self._open = False
        self._stack.close()
        return suppress(OutboxError) if kind is not None and self._within is not None else nullcontext()
