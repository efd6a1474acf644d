"""Store task calls and published events (at once, in a transaction or in batches), and revoke calls."""

from __future__ import annotations

import inspect
import json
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
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

from outbox_core.base import OutboxBase
from outbox_core.common.check_catalogue import Check
from outbox_core.common.django_schemas import django_connections
from outbox_core.common.django_threads import mongo_sessions
from outbox_core.common.ids import Id, is_built_in
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.reused_ids import failing_last
from outbox_core.common.system import retry_transient
from outbox_core.effects.batch_writes import note_batch_write
from outbox_core.effects.chords import ChordStarted
from outbox_core.effects.hints import hint_tasks, hint_when
from outbox_core.effects.model import DEFAULT_TENANT, NewTask
from outbox_core.effects.running import assigned, current_transaction
from outbox_core.errors import (
    ConfigurationError,
    InvalidInputError,
    OutboxError,
    TransientError,
)
from outbox_core.events.model import TenantEvent
from outbox_core.events.transaction import OutboxTransaction, retry_transaction, store_events
from outbox_core.tasks import framework
from outbox_core.tasks.running.stopping import await_polls_if_unknown, end_own_revoked, revoke_tasks, valid_task_ids
from outbox_core.tasks.sending.reused import reused_task_ids
from outbox_core.tasks.sending.staged import confirm_results
from outbox_core.tasks.sending.uncommitted import expecting_calls, note_uncommitted
from outbox_core.tasks.sending.unique import resolve_results
from outbox_core.tasks.sending.unwritten import UnwrittenCalls, enclosing_blocks, note_calls
from outbox_core.tasks.sql.event_rows import text_of_events
from outbox_core.tasks.sql.merged import followed
from outbox_core.tasks.sql.once import encode_result, receipt_for, require_session
from outbox_core.tasks.sql.rows import (
    TEXT_OF_NAMED,
    encode_calls,
    encode_event,
    is_sql_transaction,
    texts_about,
    texts_of_keys,
)
from outbox_core.tasks.sql.sessions import is_async_sql_session, unscoped

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence

    from outbox_core.common.transactions import CallersTransaction
    from outbox_core.effects.model import Enqueued, Revoked
    from outbox_core.effects.store import EffectWriter
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store, TenantStore
    from outbox_core.tasks.sql.receipts import Receipts

    Work = NewTask | TenantEvent
    Write = Callable[[Sequence[Work], object], object]
    InThread = Callable[[Callable[[object], None], object], Awaitable[None]]
    Defer = Callable[..., AbstractAsyncContextManager[None]]


current_batch: ContextVar[TaskBlock | None] = ContextVar("outbox_batch", default=None)


class TaskMethods(OutboxBase):
    """Stores and revokes task calls."""

    def using(self, session: object) -> TaskBlock:
        """Return a context manager in which task calls join the session's transaction.

        ```python
        with client.start_session() as session, session.start_transaction():
            orders.insert_one({"_id": 18}, session=session)
            with outbox.using(session):
                result = send_receipt.delay(18)
        ```

        Here, `client` is a PyMongo client and `orders` is one of its collections. The task runs only if the transaction
        commits. For an asynchronous session, use `async with` inside the transaction.
        """
        if session is None:
            raise InvalidInputError("session: expected a pymongo session or a SQL connection, not None")
        return TaskBlock(self, self._store_work, self._in_thread, self._deferring, session, buffered=False)

    def batch(self, session: object = None) -> TaskBlock:
        """Return a context manager that buffers task calls and stores them in bulk. It also supports `async with`.

        The calls are stored by the time the block ends, even if it raises. They are atomic only in a transaction:
        that of `session`, or the one that was current when the block began. A synchronous SQL session is
        written at once instead, so that its savepoints apply.
        """
        return TaskBlock(self, self._store_work, self._in_thread, self._deferring, session, buffered=True)

    def run_once(
        self, name: str, function: Callable[..., object], /, *args: Any, session: object = None, **kwargs: Any
    ) -> Any:
        """Call a function in the current PostgreSQL transaction, unless this task has committed it under `name`.

        Returns its result in JSON types, which is the same in every run. If it raises, its writes are undone. Raises
        InvalidInputError outside a task or a PostgreSQL transaction, or if the result cannot be stored.
        """
        within = require_session(transaction_of(session, self), is_async=False)
        receipt = receipt_for(self.runtime, name, within, [*args, *kwargs.values()])

        def write() -> str:
            with nullcontext() if session is None else self.using(within):
                result = function(*args, **kwargs)
            return encode_result(name, result, self.runtime.limits.max_event_bytes)

        return json.loads(self._require_receipts().run(within, receipt, write))

    async def arun_once(
        self, name: str, function: Callable[..., object], /, *args: Any, session: object = None, **kwargs: Any
    ) -> Any:
        """Like `run_once`, for an asynchronous session. The function may be a coroutine function."""
        within = require_session(transaction_of(session, self), is_async=True)
        receipt = receipt_for(self.runtime, name, within, [*args, *kwargs.values()])

        async def write() -> str:
            async with self.using(within):
                result = function(*args, **kwargs)
                if inspect.isawaitable(result):
                    result = await result
            return encode_result(name, result, self.runtime.limits.max_event_bytes)

        return json.loads(await self._require_receipts().arun(within, receipt, write))

    def _require_receipts(self) -> Receipts:
        if (receipts := self._receipts) is None:
            raise ConfigurationError("run_once needs PostgreSQL: set OUTBOX_POSTGRES_URL")
        return receipts

    def _deferring(self, session: object, *, awaits: bool) -> AbstractAsyncContextManager[None]:
        return self._sql_calls.deferring(session, awaits=awaits)

    def enqueue(self, task: NewTask, session: object = None) -> None:
        """Store a call that `DurableTask` has built, in the current batch and transaction if there are any."""
        self.enqueue_many([task], session)

    def enqueue_many(self, tasks: Sequence[NewTask], session: object = None) -> frozenset[str] | None:
        """Like `enqueue`, in one write. Returns the ids that were stored already, or None if that is not known."""
        return self._submit(tasks, session)

    def _submit(self, work: Sequence[Work], session: object) -> frozenset[str] | None:
        within = transaction_of(session, self)
        if within is None:
            check_outside_transactions(self, map(_name_of, work))
        note_calls(work)
        batch = current_batch.get()
        if batch is not None and batch.add(self._store_work, work, within):
            return None
        return self._store_work(work, within)

    def _store_work(self, work: Sequence[Work], within: object) -> frozenset[str] | None:
        tasks = [one for one in work if isinstance(one, NewTask)]
        duplicates = self._store_tasks(tasks, within) if tasks else None
        events = [one for one in work if isinstance(one, TenantEvent)]
        if not (duplicates or events):
            return duplicates
        with failing_last(self.runtime.checks):
            if events:
                self._store_events(events, within)
            for reused in reused_task_ids(self.store, tasks, duplicates, within) if duplicates else ():
                reused.fail(self.runtime.checks)
        return duplicates

    def _store_events(self, events: Sequence[TenantEvent], within: object) -> None:
        def rows() -> Iterator[str]:
            return map(encode_event, events)

        if self._stored_in_sql(within, rows):
            return
        texts = list({text_of_events(one.tenant_id) for one in events})
        if within is None and self._stored_behind_rows(texts, rows):
            return
        store_events(self.store, self.runtime, events, within)

    def _store_tasks(self, tasks: Sequence[NewTask], within: object) -> frozenset[str] | None:
        if self._stored_in_sql(within, partial(encode_calls, tasks)):
            if within is not None:
                note_uncommitted(tasks, self._uncommitted_check(within, tasks))
            return None
        texts = self._texts_of_earlier_rows(tasks) if within is None else ()
        if texts and self._stored_behind_rows(texts, partial(encode_calls, tasks)):
            return None
        if within is not None and any(task.unique for task in tasks) and self._may_stage_calls():
            tasks = list(map(_staged_if_unique, tasks))
        return enqueue_tasks(self.store, self.runtime, tasks, within)

    def _texts_of_earlier_rows(self, tasks: Sequence[NewTask]) -> list[str]:
        """Return the texts of the SQL rows that these calls must follow. A call by name may get any key."""
        texts = texts_of_keys(tasks)
        names = {task.bot_id for task in tasks if task.named}
        if texts or (names and self._has_sql_calls and self._may_have_keys(names)):
            texts.append(TEXT_OF_NAMED)
        return texts

    def _may_have_keys(self, names: set[str]) -> bool:
        try:
            workers = self.store.workers.recent()
        except TransientError:  # The write reports it.
            return True
        reported = {name for worker in workers for name in worker.tasks}
        return not names <= reported or any(not names.isdisjoint(worker.keyed) for worker in workers)

    def _may_stage_calls(self) -> bool:
        return self._has_relay and self.store.workers.may_stage()

    def _uncommitted_check(self, session: object, tasks: Sequence[NewTask]) -> Callable[[], bool]:
        """Other SQL libraries cannot tell one transaction from the next, so a call is looked for instead."""
        task = next((task for task in tasks if task.chord_write is None), None)
        if task is None:
            return lambda: False
        return framework.current().transaction_check(session, partial(self._is_missing, task.tenant_id, task.task_id))

    def _is_missing(self, tenant_id: str, task_id: str) -> bool:
        if not self._has_store or self._rows_wait(texts_about(task_id, tenant_id)) is not False:
            return False
        with suppress(TransientError):
            stored = self.tenant(tenant_id).effects.recipient(task_id)
            return stored is None and followed(self.store.results, task_id, tenant_id) is None
        return False

    @contextmanager
    def outside_transaction(self) -> Iterator[None]:
        """Return a context manager whose calls and signals are stored at once, whatever transaction is open."""
        with assigned(current_transaction, None), assigned(framework.detached, True), assigned(current_batch, None):
            yield

    def revoke(self, *task_ids: Id, tenant: Id | None = None, terminate: bool = False) -> Sequence[Revoked]:
        """Revoke unfinished tasks of one tenant, or of any, and return them.

        A claimed task may still run once. With `terminate`, its worker ends the run within about two seconds.
        An uncommitted call is revoked too, but may not be returned. Raises ConfigurationError without MongoDB.
        """
        if not self._has_store:
            raise ConfigurationError(
                "a revocation is stored in MongoDB, but only PostgreSQL is configured: set OUTBOX_MONGO_URL"
            )
        valid = valid_task_ids(task_ids)
        tenant_id = None if tenant is None else self.tenant(tenant).tenant_id
        revoked = revoke_tasks(self.store, self.runtime, valid, tenant_id, terminate=terminate)
        if tenant_id is None and len(revoked) < len(valid):
            await_polls_if_unknown(self.store, self.runtime, valid)
        return revoked

    async def arevoke(self, *task_ids: Id, tenant: Id | None = None, terminate: bool = False) -> Sequence[Revoked]:
        """Like `revoke`, without blocking the event loop."""
        return await self._in_thread(lambda _: self.revoke(*task_ids, tenant=tenant, terminate=terminate), None)


def _name_of(work: Work) -> str:
    return work.bot_id if isinstance(work, NewTask) else work.event.attributes.type


def _staged_if_unique(task: NewTask) -> NewTask:
    return replace(task, unique=replace(task.unique, is_staged=True)) if task.unique else task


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
        if any(task.unique for task in tasks):
            return _enqueue_unique(store, effects, runtime, tasks)
        return _enqueue_with_retries(tenant, effects, runtime, tasks)
    if isinstance(within, OutboxTransaction):
        stored = effects.enqueue(tasks, within.transaction, in_application=True)
        within.on_commit(partial(hint_tasks, runtime.hints, tasks, stored.at))
        note_uncommitted(tasks, partial(_is_current, ref(within)), stored.expected)
        note_batch_write()
        on_commit = within.on_commit
    else:
        with tenant.transactions.adopt(within) as transaction:
            stored = effects.enqueue(tasks, transaction, in_application=True)
        hint_when(runtime.hints, transaction.has_ended, partial(hint_tasks, runtime.hints, tasks, stored.at))
        note_uncommitted(tasks, lambda: not transaction.has_ended(), stored.expected)
        on_commit = partial(_after_commit, transaction)
    if confirm := _resolve(store, runtime, tasks, stored):
        on_commit(confirm)
    if delayed := [task for task in tasks if task.due]:
        on_commit(partial(end_own_revoked, store, runtime, delayed))
    return stored.duplicates


def _resolve(store: Store, runtime: Runtime, tasks: Sequence[NewTask], stored: Enqueued) -> Callable[[], None] | None:
    """Give the results their ids. Returns what must be called after the commit, if any id is only expected."""
    results = resolve_results(tasks, stored.merged)
    expecting = [task for task in tasks if task.task_id in stored.expected and task.task_id in results]
    return partial(confirm_results, store, runtime, expecting, results) if expecting else None


def _after_commit(transaction: CallersTransaction, callback: Callable[[], None]) -> None:
    transaction.on_end(committed=callback)


def _is_current(transaction: Callable[[], object]) -> bool:
    return transaction() is not None and current_transaction.get() is transaction()


def _enqueue_unique(
    store: Store, effects: EffectWriter, runtime: Runtime, tasks: Sequence[NewTask]
) -> frozenset[str] | None:
    """Store the calls in a transaction of their own. The store recognizes one that is repeated."""
    tenant = store.tenant(tasks[0].tenant_id)
    tries = 0
    is_new = len(tasks) == 1 and not tasks[0].may_exist
    merged: Enqueued | None = None

    def merge_at_once() -> Enqueued | None:
        nonlocal merged
        if is_new and merged is None:
            with suppress(TransientError):  # The transaction is retried.
                merged = tenant.effects.merge_at_once(tasks[0])
        return merged

    def write(opened: OutboxTransaction) -> Enqueued:
        nonlocal tries, is_new
        tries += 1
        # Once another sender has stored the task, the calls that are merged at once would abort every transaction.
        if tries > 1 and (stored := merge_at_once()):
            return stored
        calls = tasks if tries == 1 else [replace(task, may_exist=True) for task in tasks]
        stored = effects.enqueue(calls, opened.transaction)
        is_new = False  # The commit may be unclear.
        return stored

    stored = merge_at_once() or retry_transaction(tenant, runtime, write)
    if confirm := _resolve(store, runtime, tasks, stored):
        confirm()
    hint_tasks(runtime.hints, tasks, stored.at)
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
    hint_tasks(runtime.hints, tasks, stored.at)
    if tries > 1 and stored.duplicates:
        return None
    return stored.duplicates


def transaction_of(session: object, outbox: OutboxBase | None) -> object:
    """Return the session if there is one, and otherwise the current transaction, one of Django's or None."""
    current = current_transaction.get()
    if session is not None:
        return current if isinstance(current, OutboxTransaction) and current.session is session else session
    if isinstance(current, list):  # The holder of a `using` block, which is empty once the block has ended.
        current = next(iter(current), None)
    return django_transaction(outbox) if current is None else current


def django_transaction(outbox: OutboxBase | None) -> object:
    """Return the connection or session of the enclosing `atomic()` block that an outbox can join, or None."""
    if (connection := framework.current().transaction()) is not None or framework.detached.get():
        return connection
    return next((session for session in mongo_sessions() if outbox is None or not _obstacle(outbox, session)), None)


def check_outside_transactions(outbox: OutboxBase, names: Iterable[str]) -> None:
    """Check that the tasks, events or signals of these names, which join no transaction, are not sent inside one."""
    if django_connections() is None:
        return
    block = framework.unjoined_block()
    if not block and not framework.detached.get():
        obstacles = [_obstacle(outbox, session) for session in mongo_sessions()]
        block = f"an atomic() block whose session cannot be used ({obstacles[0]})" if obstacles else ""
    if not block:
        return
    for name in dict.fromkeys(names):
        if not is_built_in(name):
            outbox.runtime.checks.fail(Check.CALL_OUTSIDE_TRANSACTION, name, f"{name} is sent inside {block}")


_obstacles: WeakKeyDictionary[Store, dict[object, str]] = WeakKeyDictionary()


def _obstacle(outbox: OutboxBase, session: Any) -> str:
    """Return why an outbox cannot join the transactions of a session's client, or ""."""
    known = _obstacles.setdefault(outbox.store, {})
    key = session.client.options  # Unlike the client, it is hashed by identity.
    if key not in known:
        try:
            with outbox.store.tenant(DEFAULT_TENANT).transactions.adopt(session):
                known[key] = ""
        except InvalidInputError as error:
            known[key] = str(error)
    return known[key]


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
        self._open = self._awaited = False
        self._work: list[Work] = []
        self._unwritten = UnwrittenCalls()
        self._stack = ExitStack()
        self._deferred = AsyncExitStack()
        self._awaits = True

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
        return any(isinstance(one, NewTask) and one.task_id in task_ids for one in self._work)

    def flush(self) -> None:
        """Store the buffered calls now, unless that would block an event loop."""
        if self._open and not self._awaited:
            self._flush(self._within)

    def _flush(self, within: object) -> None:
        if not self._work:
            return
        with failing_last(self._outbox.runtime.checks):
            while self._work:
                # Threads with a copy of the context may be adding calls.
                work, self._work = self._work, []
                try:
                    self._write(self._unwritten.take(work), within)
                except BaseException:
                    self._work += work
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

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._close(kind):
            self._flush(self._within)

    async def __aenter__(self) -> None:
        self._awaited = True
        expecting_calls()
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

    def _renew_revocations(self, _session: object) -> None:
        """The relay applies only the revocations that are later than a call's row."""
        self._outbox.store.maintenance.remember_revoked(sorted(self._unwritten.revoked))

    def _close(self, kind: type[BaseException] | None) -> AbstractContextManager[None]:
        """Stop buffering. The block's error may have aborted its transaction, and a failed write must not hide it."""
        self._open = False
        self._stack.close()
        return suppress(OutboxError) if kind is not None and self._within is not None else nullcontext()
