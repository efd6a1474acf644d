"""Store task calls: at once, in a transaction, or in batches."""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.domain.errors import OutboxError
from outbox_core.domain.limits import MAX_COMMAND_ROWS
from outbox_core.events.context import assigned, current_transaction
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.hinting import hint_tasks, hint_when
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from outbox_core.domain.task import NewTask
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

    Write = Callable[[Sequence[NewTask], object], None]
    InThread = Callable[[Callable[[object], None], object], Awaitable[None]]

current_batch: ContextVar[TaskBlock | None] = ContextVar("outbox_batch", default=None)


def enqueue_tasks(store: Store, runtime: Runtime, tasks: Sequence[NewTask], within: object = None) -> None:
    """Store tasks, and send hints once they are committed. `within` is an OutboxTransaction, a session or None.

    Raises the same errors as an append.
    """
    tenant_ids = list(dict.fromkeys(task.tenant_id for task in tasks))
    tenant = store.tenant(tenant_ids[0])
    effects = tenant.effects if len(tenant_ids) == 1 else store.group(tenant_ids).effects
    if within is None:
        deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
        hint_tasks(runtime, tasks, retry_transient(runtime.clock, deadline, lambda: effects.enqueue(tasks)))
    elif isinstance(within, OutboxTransaction):
        within.on_commit(partial(hint_tasks, runtime, tasks, effects.enqueue(tasks, within.transaction)))
    else:
        with tenant.transactions.adopt(within) as transaction:
            now = effects.enqueue(tasks, transaction)
        hint_when(runtime, transaction.has_ended, partial(hint_tasks, runtime, tasks, now))


def transaction_of(session: object) -> object:
    """Return the session if there is one, and otherwise the current transaction or None."""
    if session is not None:
        return session
    current = current_transaction.get()
    return next(iter(current), None) if isinstance(current, list) else current


class TaskBlock:
    """The context manager of `Outbox.using` and `Outbox.batch`.

    `async with` always buffers, and writes only at the end, so that a call never blocks the event loop.
    """

    def __init__(self, write: Write, in_thread: InThread, session: object, *, buffered: bool) -> None:
        self._write = write
        self._in_thread = in_thread
        self._session = session
        self._buffered = buffered
        self._within: object = None
        self._open = self._awaited = False
        self._tasks: list[NewTask] = []
        self._stack = ExitStack()

    def add(self, write: Write, task: NewTask, within: object) -> bool:
        """Buffer a call, unless it is for another outbox or transaction, which may end before this block does."""
        if not self._open or within is not self._within or write != self._write:
            return False
        self._tasks.append(task)
        if len(self._tasks) >= MAX_COMMAND_ROWS and not self._awaited:
            self._flush(within)
        return True

    def _flush(self, within: object) -> None:
        while self._tasks:
            # Threads with a copy of the context may be adding calls.
            tasks, self._tasks = self._tasks, []
            try:
                self._write(tasks, within)
            except BaseException:
                self._tasks += tasks
                raise

    def __enter__(self) -> None:
        self._within = transaction_of(self._session)
        if self._session is not None:
            # Emptied at the end, because an asyncio task created in the block keeps a copy of the context.
            holder = [self._session]
            self._stack.enter_context(assigned(current_transaction, holder))
            self._stack.callback(holder.clear)
        if self._buffered or self._awaited:
            self._open = True
            self._stack.enter_context(assigned(current_batch, self))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._close(kind):
            self._flush(self._within)

    async def __aenter__(self) -> None:
        self._awaited = True
        self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._close(kind):
            if self._tasks:
                await self._in_thread(self._flush, self._within)

    def _close(self, kind: type[BaseException] | None) -> AbstractContextManager[None]:
        """Stop buffering. The block's error may have aborted its transaction, and a failed write must not hide it."""
        self._open = False
        self._stack.close()
        return suppress(OutboxError) if kind is not None and self._within is not None else nullcontext()
