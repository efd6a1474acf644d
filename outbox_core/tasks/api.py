"""Store task calls (at once, in a transaction or in batches) and revoke them."""

from __future__ import annotations

from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    nullcontext,
    suppress,
)
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.base import OutboxBase
from outbox_core.common.ids import Id, as_id, is_event_id, task_key
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.system import retry_transient
from outbox_core.effects.chords import ChordStarted
from outbox_core.effects.hints import hint_queue, hint_tasks, hint_when
from outbox_core.effects.pauses import ALL_TENANTS
from outbox_core.effects.running import assigned, current_transaction
from outbox_core.errors import InvalidInputError, OutboxError
from outbox_core.events.transaction import OutboxTransaction, retry_transaction
from outbox_core.tasks import framework
from outbox_core.tasks.merged import merged_into
from outbox_core.tasks.sql_rows import encode_calls, is_sql_session
from outbox_core.tasks.sql_sessions import is_async_sql_session, unscoped
from outbox_core.tasks.unique import resolve_results

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from outbox_core.effects.model import Enqueued, NewTask, Revoked
    from outbox_core.effects.store import EffectWriter
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store, TenantStore

    Write = Callable[[Sequence[NewTask], object], object]
    InThread = Callable[[Callable[[object], None], object], Awaitable[None]]
    Defer = Callable[..., AbstractAsyncContextManager[None]]


_KEYS_PER_REVOKE = 10_000

current_batch: ContextVar[TaskBlock | None] = ContextVar("outbox_batch", default=None)


class TaskMethods(OutboxBase):
    """Stores and revokes task calls."""

    def using(self, session: object) -> TaskBlock:
        """Return a context manager in which task calls join the session's transaction.

        For an asynchronous session, use `async with` inside the transaction.
        """
        if session is None:
            raise InvalidInputError("session: expected a pymongo session or a SQL connection, not None")
        return TaskBlock(self._store_tasks, self._in_thread, self._deferring, session, buffered=False)

    def batch(self, session: object = None) -> TaskBlock:
        """Return a context manager that buffers task calls and stores them in bulk. It also supports `async with`.

        The calls are stored by the time the block ends, even if it raises. They are atomic only in a transaction:
        that of `session`, or the one that was current when the block began. A synchronous SQL session is
        written at once instead, so that its savepoints apply.
        """
        return TaskBlock(self._store_tasks, self._in_thread, self._deferring, session, buffered=True)

    def _deferring(self, session: object, *, awaits: bool) -> AbstractAsyncContextManager[None]:
        return self._sql_calls.deferring(session, awaits=awaits)

    def enqueue(self, task: NewTask, session: object = None) -> None:
        """Store a call that `DurableTask` has built, in the current batch and transaction if there are any."""
        self.enqueue_many([task], session)

    def enqueue_many(self, tasks: Sequence[NewTask], session: object = None) -> frozenset[str] | None:
        """Like `enqueue`, in one write. Returns the ids that were stored already, or None if that is not known."""
        within = transaction_of(session)
        batch = current_batch.get()
        if batch is not None and batch.add(self._store_tasks, tasks, within):
            return None
        return self._store_tasks(tasks, within)

    def _store_tasks(self, tasks: Sequence[NewTask], within: object) -> frozenset[str] | None:
        if self._stored_in_sql(within, partial(encode_calls, tasks)):
            return None
        return enqueue_tasks(self.store, self.runtime, tasks, within)

    def revoke(self, *task_ids: Id, tenant: Id | None = None, terminate: bool = False) -> Sequence[Revoked]:
        """Revoke unfinished tasks of one tenant, or of any, and return them.

        A claimed task may still run once. With `terminate`, its worker ends the run within about two seconds.
        """
        valid = [task_id for task_id in map(as_id, task_ids) if is_event_id(task_id)]
        if not valid or not self._has_store:
            return []
        # First, for the steps of a chain that are not stored yet.
        scope = ALL_TENANTS if tenant is None else self.tenant(tenant).tenant_id
        self.store.maintenance.remember_revoked([task_key(scope, task_id) for task_id in valid])
        tenants = self.store.maintenance.unfinished_tenants() if tenant is None else [as_id(tenant)]
        size = max(1, _KEYS_PER_REVOKE // len(valid))
        groups = (self.store.group(tenants[start : start + size]) for start in range(0, len(tenants), size))
        revoked = [task for group in groups for task in group.effects.revoke(valid, terminate=terminate)]
        others = list(set(valid).difference(task.task_id for task in revoked))
        for merged in set(merged_into(self.store.results, others, None if tenant is None else scope).values()):
            revoked += self.tenant(merged.tenant_id).effects.revoke([merged.task_id], terminate=terminate)
        for task in revoked:
            hint_queue(self.runtime, task.tenant_id, task.queue)
        return revoked


def enqueue_tasks(
    store: Store, runtime: Runtime, tasks: Sequence[NewTask], within: object = None
) -> frozenset[str] | None:
    """Store tasks, and send hints once they are committed. `within` is an OutboxTransaction, a session or None.

    Returns the ids that were stored already, or None if a lost response hides that. Raises as an append does.
    """
    tenant_ids = list(dict.fromkeys(task.tenant_id for task in tasks))
    tenant = store.tenant(tenant_ids[0])
    effects = tenant.effects if len(tenant_ids) == 1 else store.group(tenant_ids).effects
    if within is None:
        enqueue = _enqueue_unique if any(task.unique for task in tasks) else _enqueue_with_retries
        return enqueue(tenant, effects, runtime, tasks)
    if isinstance(within, OutboxTransaction):
        stored = effects.enqueue(tasks, within.transaction)
        within.on_commit(partial(hint_tasks, runtime, tasks, stored.at))
    else:
        with tenant.transactions.adopt(within) as transaction:
            stored = effects.enqueue(tasks, transaction)
        hint_when(runtime, transaction.has_ended, partial(hint_tasks, runtime, tasks, stored.at))
    resolve_results(tasks, stored.merged)
    return stored.duplicates


def _enqueue_unique(
    tenant: TenantStore, effects: EffectWriter, runtime: Runtime, tasks: Sequence[NewTask]
) -> frozenset[str] | None:
    """Store the calls in a transaction of their own. The store recognizes one that is repeated."""
    tries = 0

    def write(opened: OutboxTransaction) -> Enqueued:
        nonlocal tries
        tries += 1
        calls = tasks if tries == 1 else [replace(task, may_exist=True) for task in tasks]
        return effects.enqueue(calls, opened.transaction)

    stored = retry_transaction(tenant, runtime, write)
    resolve_results(tasks, stored.merged)
    hint_tasks(runtime, tasks, stored.at)
    return None if tries > 1 and stored.duplicates else stored.duplicates


def _enqueue_with_retries(
    tenant: TenantStore, effects: EffectWriter, runtime: Runtime, tasks: Sequence[NewTask]
) -> frozenset[str] | None:
    tries = 0
    whole = any(isinstance(task.chord_write, ChordStarted) for task in tasks)
    if whole:  # After an unclear commit, a duplicate key would abort the next transaction.
        tasks = [replace(task, may_exist=True) for task in tasks]

    def write() -> Enqueued:
        nonlocal tries
        tries += 1
        if not whole:
            return effects.enqueue(tasks)
        with tenant.transactions.begin() as transaction:  # A chord that lacked a member would never end.
            stored = effects.enqueue(tasks, transaction)
            transaction.commit()
        return stored

    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    stored = retry_transient(runtime.clock, deadline, write)
    hint_tasks(runtime, tasks, stored.at)
    if tries > 1 and stored.duplicates:
        return None
    return stored.duplicates


def transaction_of(session: object) -> object:
    """Return the session if there is one, and otherwise the outbox's current transaction, Django's or None."""
    if session is not None:
        return session
    current = current_transaction.get()
    if isinstance(current, list):  # The holder of a `using` block, which is empty once the block has ended.
        current = next(iter(current), None)
    return framework.current().transaction() if current is None else current


class TaskBlock:
    """The context manager of `Outbox.using` and `Outbox.batch`.

    `async with` always buffers, and writes only at the end, so that a call never blocks the event loop. Calls
    in a SQL transaction are left to `SqlCalls`, because a savepoint or a commit may come before the end.
    """

    def __init__(self, write: Write, in_thread: InThread, defer: Defer, session: object, *, buffered: bool) -> None:
        self._write = write
        self._in_thread = in_thread
        self._defer = defer
        self._session = unscoped(session)
        self._buffered = buffered
        self._within: object = None
        self._open = self._awaited = False
        self._tasks: list[NewTask] = []
        self._stack = ExitStack()
        self._deferred = AsyncExitStack()
        self._awaits = True

    def without_awaits(self) -> TaskBlock:
        """Declare that the body awaits nothing, so that an asynchronous SQL connection need not be watched."""
        self._awaits = False
        return self

    def add(self, write: Write, tasks: Sequence[NewTask], within: object) -> bool:
        """Buffer calls, unless they are for another outbox or transaction, which may end before this block does."""
        if not self._open or within is not self._within or write != self._write:
            return False
        self._tasks += tasks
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
        if (self._buffered or self._awaited) and not is_sql_session(self._within):
            self._open = True
            self._stack.enter_context(assigned(current_batch, self))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._close(kind):
            self._flush(self._within)

    async def __aenter__(self) -> None:
        self._awaited = True
        if is_async_sql_session(within := transaction_of(self._session)):
            await self._deferred.enter_async_context(self._defer(within, awaits=self._awaits))
        self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._close(kind):
            await self._deferred.aclose()
            if self._tasks:
                await self._in_thread(self._flush, self._within)

    def _close(self, kind: type[BaseException] | None) -> AbstractContextManager[None]:
        """Stop buffering. The block's error may have aborted its transaction, and a failed write must not hide it."""
        self._open = False
        self._stack.close()
        return suppress(OutboxError) if kind is not None and self._within is not None else nullcontext()
