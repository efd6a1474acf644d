"""Move committed calls, signals and events from PostgreSQL to MongoDB: lock, store, then delete.

A crash between the last two moves a row twice. Its id was chosen by the sender, so it is stored once.
A call that is merged into another task leaves a receipt under its id.
A crash before MongoDB's commit leaves a transaction open, which the next relay aborts.
A row that conflicts with another open transaction stays in PostgreSQL, with the later rows of its keys.

The relay keeps its lock only while MongoDB answers.
"""

from __future__ import annotations

import json
import logging
import time
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import copy_context
from copy import copy
from dataclasses import replace
from datetime import timedelta
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from weakref import ref

from outbox_core.common.background import in_background
from outbox_core.common.limits import EVENT_BYTES_CEILING, RUN_TTL
from outbox_core.common.user_code import catchable
from outbox_core.engine.keys.staged import RELAY
from outbox_core.engine.model.chunks import Chunk, chunk_ids, is_large, joined, packed, unpacked
from outbox_core.engine.model.effect import DEFAULT_TENANT, NewTask
from outbox_core.engine.model.hints import hint_queue, hint_tasks
from outbox_core.engine.run.running import acting_for
from outbox_core.engine.workflows.signal_lines import relayed_delivery
from outbox_core.errors import (
    ConfigurationError,
    ContentionError,
    DefinitiveError,
    EventConflictError,
    OutboxError,
    RetryLater,
    TransientError,
    UnreachableError,
    WriteConflictError,
    is_outage,
)
from outbox_core.events.model import TenantEvent
from outbox_core.events.transaction import open_transaction, retry_transaction, store_events
from outbox_core.tasks.revoking.failed import revoke_failed
from outbox_core.tasks.sending.reused import arguments_digest, has_other_schema, reused_task_ids
from outbox_core.tasks.sending.storing import enqueue_tasks, is_current
from outbox_core.tasks.sending.uncommitted import MadeCall, recent_calls
from outbox_core.tasks.signals.delivering import Sending
from outbox_core.tasks.sql.merged import copying_results
from outbox_core.tasks.sql.rows import STORE_CHUNK, SqlRow, SqlSignal, carried_chunk, decode_row, describe_row
from outbox_core.tasks.sql.skipped import RowKeys, SkippedRows, keys_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Enqueued
    from outbox_core.engine.mongo.relay_session import MongoRelaySession, TransactionsWithRelays
    from outbox_core.engine.store.store import Store
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.runtime import TaskRuntime
    from outbox_core.tasks.sql.rows import SqlCalls, TakenRows

    Content = list[NewTask] | SqlSignal | TenantEvent

BATCH = 500
_MAX_LOGS = 20
"""The tenants whose events share a transaction. Each costs commands, while the later events of the others wait."""

_MAX_FAILURES = 3
_LARGE_ROW = 1_000_000
"""MongoDB reports a transaction that is too large for its cache as a conflict."""

_log = logging.getLogger("outbox.relay")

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


class _Batch(NamedTuple):
    rows: TakenRows
    retried: set[int]
    """The ids of the rows that have conflicted before."""
    queue: str
    hold: Hold


class Relay:
    """One worker's relay. The table lets one at a time take rows, which keeps them in order."""

    def __init__(self, calls: SqlCalls, store: Store, runtime: TaskRuntime) -> None:
        self._calls = calls
        self._store = store
        self._runtime = runtime
        self._session = store.tenant(DEFAULT_TENANT).transactions.relay_session()
        self._failures = (0, 0)
        self._skipped = SkippedRows()

    def move(self, queue: str = "") -> int:
        """Move one batch, and return how many rows were moved or newly skipped. Raises TransientError.

        A call of `RELAY` goes to `queue`.
        """
        retried = self._skipped.due()
        hold = Hold(self._session)
        try:
            with self._calls.taken(BATCH, self._skipped.ids() - retried) as rows:
                if rows:
                    hold.run(rows, partial(self._move_batch, _Batch(rows, retried, queue, hold)))
                if rows.kept:
                    hold.end_others(rows)
        finally:
            hold.join()
        self._skipped.end_conflicts(retried - rows.kept)
        return len(rows) - len(retried & rows.kept) or len(retried - rows.kept)

    def _move_batch(self, batch: _Batch) -> None:
        """A row that is tried again is stored by itself, because it will probably conflict again."""
        for row in batch.rows:
            if row.row_id in batch.retried:
                self._move([row], batch)
        self._move([row for row in batch.rows if row.row_id not in batch.retried], batch)

    def _move(self, rows: Sequence[SqlRow], batch: _Batch) -> None:
        """Halve a batch that fails, until it is small enough or the row at fault is alone."""
        rows = self._without_followers(rows, batch)
        if not rows:
            return
        try:
            store_rows(self._store, self._runtime, rows, batch.hold)
        except (ConfigurationError, LockLostError):
            raise
        except catchable() as error:  # A damaged row can cause any error.
            if is_outage(error):
                self._failures = (0, 0)
                raise
            if len(rows) > 1:
                self._move(rows[: len(rows) // 2], batch)
                self._move(rows[len(rows) // 2 :], batch)
            elif _is_locked(error, rows[0]):
                self._skipped.add_conflict(rows[0].row_id, self._keys(rows[0]))
                batch.rows.kept.add(rows[0].row_id)
            elif not isinstance(error, TransientError) or self._keeps_failing(rows[0], error):
                set_aside(self._store, self._runtime, rows[0], error, batch.queue)
            else:
                raise

    def _without_followers(self, rows: Sequence[SqlRow], batch: _Batch) -> Sequence[SqlRow]:
        if not self._skipped:
            return rows
        for row in rows:
            if row.row_id not in batch.retried and self._skipped.add_if_follower(row.row_id, self._keys(row)):
                batch.rows.kept.add(row.row_id)
        return [row for row in rows if row.row_id not in batch.rows.kept]

    def _keys(self, row: SqlRow) -> RowKeys:
        try:
            return keys_of(_contents(self._store, [row]))
        except TransientError:
            raise
        except catchable():  # A damaged row can cause any error, and is set aside.
            return keys_of(())

    def _keeps_failing(self, row: SqlRow, error: TransientError) -> bool:
        """Count a row's consecutive failures while MongoDB answers."""
        row_id, count = self._failures
        self._failures = (0, 0)
        if _may_be_refusal(error, row):
            self._store.maintenance.now()
            self._failures = (row.row_id, count + 1 if row_id == row.row_id else 1)
        return self._failures[1] >= _MAX_FAILURES


def set_aside(store: Store, runtime: TaskRuntime, row: SqlRow, error: Exception, queue: str = "") -> None:
    """Keep a row that cannot be stored in a call of `RELAY`, which tries again and then fails with the cause."""
    task_id = f"relay:{row.row_id}:{sha256(row.payload.encode()).hexdigest()[:16]}"
    args = [row.age.total_seconds(), packed(row.payload)]
    what = describe_row(row.payload)
    message = json.dumps({"args": args, "kwargs": {}, "argsrepr": f"({what})"})
    call = NewTask(tenant_id=_tenant_of(row), task_id=task_id, bot_id=RELAY, message=message, queue=queue)
    _keep_chunks(store, row)
    enqueue_tasks(store, runtime, [call])
    _log.warning("%s could not be relayed, and is kept in the task %s: %s", what, task_id, _reason(error))


def _tenant_of(row: SqlRow) -> str:
    """Return the tenant whose erasure must delete a row, or the default one if the row has no single tenant."""
    try:
        content = decode_row(row.payload, row.age)
    except DefinitiveError:
        return DEFAULT_TENANT
    if isinstance(content, SqlSignal):
        return content.tenant_id or content.own_tenant
    if isinstance(content, TenantEvent):
        return content.tenant_id
    tenant_ids = {call.tenant_id for call in content}
    return tenant_ids.pop() if len(tenant_ids) == 1 else DEFAULT_TENANT


def _is_conflict(error: Exception) -> bool:
    return isinstance(error, ContentionError)


def _is_locked(error: Exception, row: SqlRow) -> bool:
    """Return whether another open transaction has written a document that the row needs."""
    return isinstance(error, WriteConflictError) and len(row.payload) <= _LARGE_ROW


def _may_be_refusal(error: TransientError, row: SqlRow) -> bool:
    """Return whether the row may be at fault. A failover, or another open transaction, causes a conflict."""
    return len(row.payload) > _LARGE_ROW if _is_conflict(error) else not is_outage(error)


def _reason(error: Exception) -> str:
    """Other errors' messages can quote the row."""
    if isinstance(error, TransientError):
        return f"MongoDB keeps refusing it ({str(error).partition(', full error')[0]})"
    return str(error) if isinstance(error, OutboxError) else f"it is damaged ({type(error).__name__})"


def row_set_aside(age_s: float, text: str, waited: timedelta) -> SqlRow:
    """Return the row in the arguments of a call of `RELAY` that was stored `waited` ago."""
    return SqlRow(0, unpacked(text), timedelta(seconds=age_s) + waited)


def store_set_aside(store: Store, runtime: TaskRuntime, row: SqlRow) -> None:
    """Store the row of a call of `RELAY`. Raises RetryLater, or a DefinitiveError for its dead letter."""
    try:
        store_rows(store, runtime, [row])
    except catchable() as error:  # A damaged row can cause any error.
        if isinstance(error, TransientError) and not _may_be_refusal(error, row):
            raise RetryLater(timedelta(seconds=5), "MongoDB is unavailable") from None
        raise DefinitiveError(
            f"{describe_row(row.payload)} from a transaction was not stored: {_reason(error)}; "
            "retry this task once that is fixed, or cancel it"
        ) from None


def store_rows(store: Store, runtime: TaskRuntime, rows: Sequence[SqlRow], hold: Hold | None = None) -> None:
    """Store rows in their order. Safe to repeat.

    Only a single row is tried again after a TransientError, and with a `hold` not if a document is locked.
    """
    if any(len(row.payload) > runtime.limits.max_event_bytes for row in rows):  # The sender's limit may be higher.
        runtime = replace(runtime, limits=replace(runtime.limits, max_event_bytes=EVENT_BYTES_CEILING))
    tenant = store.tenant(DEFAULT_TENANT)
    if hold is not None:
        tenant = copy(tenant)
        tenant.transactions = cast("TransactionsWithRelays", hold)  # Only `begin` is used.
    for contents in _transactions(list(_contents(store, rows))):
        write = partial(_write, store, runtime, contents)
        try:
            with open_transaction(tenant, runtime) as opened:
                added = write(opened)
                opened.commit()
        except (TransientError, EventConflictError) as error:
            if len(rows) > 1 or (hold is not None and _is_locked(error, rows[0])):
                raise
            added = retry_transaction(tenant, runtime, write)
        _revoke_late(store, runtime, added)


def _contents(store: Store, rows: Sequence[SqlRow]) -> Iterator[Content]:
    """Store the chunks that rows carry, and yield the rest.

    Each call gets its time on MongoDB's clock, because only a later revocation applies to it. So does each
    event, because of `is_for_predecessor`, and each signal, because of timeouts. The time errs early.
    """
    now = store.maintenance.estimated_now()
    local = time.monotonic()
    for row in rows:
        content = decode_row(row.payload, row.age)
        called_at = now - row.age - timedelta(seconds=0 if row.read_at is None else local - row.read_at)
        if isinstance(content, TenantEvent):
            content = replace(content, event=replace(content.event, published_at=called_at))
        elif isinstance(content, SqlSignal):
            content = replace(content, signal=replace(content.signal, at=called_at))
        if not isinstance(content, list):
            yield content
            continue
        if payload := _held_row(store, content[0]):
            yield from _contents(store, [row._replace(payload=payload)])
            continue
        for call in content:
            if call.bot_id == STORE_CHUNK:
                store.tenant(call.tenant_id).effects.store_chunks([carried_chunk(call)])
        if calls := [replace(call, called_at=called_at) for call in content if call.bot_id != STORE_CHUNK]:
            yield list(map(relayed_delivery, calls))


def _held_row(store: Store, call: NewTask) -> str | None:
    """Return the row in a large call of `RELAY`, unless its chunks still wait in tasks of STORE_CHUNK."""
    if call.bot_id != RELAY or not is_large(call.message):
        return None
    ids = chunk_ids(call.message)
    texts = store.tenant(call.tenant_id).effects.chunks(ids)
    if len(texts) < len(ids):
        return None
    return unpacked(joined(json.loads(call.message), texts, json.loads)["args"][1])


def _keep_chunks(store: Store, row: SqlRow) -> None:
    """Keep the chunks of a row that is set aside, because no task lists them yet."""
    try:
        content = decode_row(row.payload, row.age)
        listed = [(call.tenant_id, chunk_ids(call.message)) for call in content] if isinstance(content, list) else []
    except (DefinitiveError, ValueError, TypeError):
        return
    for tenant_id, ids in listed:
        if ids:
            effects = store.tenant(tenant_id).effects
            effects.store_chunks([Chunk(*item) for item in effects.chunks(ids).items()], RUN_TTL)


def _transactions(contents: Sequence[Content]) -> Iterator[list[Content]]:
    """Divide rows among transactions, usually one. A repeated call adds nothing, but fails a chord that has it."""
    together: list[Content] = []
    seen: dict[tuple[str, str], NewTask] = {}
    logs: set[str] = set()
    for content in contents:
        if isinstance(content, TenantEvent):
            logs.add(content.tenant_id)
            if len(logs) > _MAX_LOGS:
                yield together
                together, logs = [], {content.tenant_id}
        elif isinstance(content, list):
            calls = {(task.tenant_id, task.task_id): task for task in content}
            if not seen.keys().isdisjoint(calls):
                is_repeated = all(_repeats(task, seen.get(key)) for key, task in calls.items())
                if is_repeated and not any(task.members or task.chord_write for task in content):
                    continue
                yield together
                together, seen = [], {}
            seen |= calls
        together.append(content)
    if together:
        yield together


def _repeats(call: NewTask, first: NewTask | None) -> bool:
    if first is None or first.bot_id != call.bot_id:
        return False
    return arguments_digest(call) == arguments_digest(first) and not has_other_schema(call, first.message)


def _write(
    store: Store, runtime: TaskRuntime, contents: Sequence[Content], opened: OutboxTransaction
) -> list[tuple[NewTask, str]]:
    """Returns each call that was not stored before, with the id of the task that runs for it."""
    added: list[tuple[NewTask, str]] = []
    calls: list[NewTask] = []
    for content in [*contents, None]:
        if isinstance(content, list):
            calls += content
            continue
        if isinstance(content, TenantEvent):
            store_events(store, runtime, [content], opened)
            continue
        if calls:  # One of them may be the signal's recipient.
            stored = enqueue_relayed(store, runtime, calls, opened)
            dropped = [call for call in calls if call.task_id in stored.duplicates]
            decode = getattr(runtime.tasks, "decode", None)  # An outbox without an app has none.
            for reused in reused_task_ids(store, runtime.checks, dropped, opened, decode):
                reused.fail(runtime.checks)
            new = [call for call in calls if call.task_id not in stored.duplicates]
            added += [(call, stored.merged.get(call.task_id, call.task_id)) for call in new]
            calls = []
        if content is not None:
            with acting_for(content.own_tenant):
                Sending(store, runtime, content.signal, opened, is_late=True).to_task(
                    content.tenant_id, content.task_id
                )
    return added


def enqueue_relayed(
    store: Store, runtime: TaskRuntime, calls: Sequence[NewTask], opened: OutboxTransaction
) -> Enqueued:
    """Store calls whose senders have their ids already. The caller checks the duplicates."""
    effects = store.group(list(dict.fromkeys(call.tenant_id for call in calls))).effects
    stored = effects.enqueue(calls, opened.transaction)
    canvases = (call for call in map(MadeCall.of, calls) if len(call.ids) > 1)
    is_open = partial(is_current, ref(opened))
    recent_calls().extend(call._replace(is_uncommitted=is_open) for call in canvases)  # A signal may follow them.
    opened.on_commit(partial(hint_tasks, runtime.hints, calls, stored.at))
    if copying := copying_results(calls, stored.merged):
        enqueue_tasks(store, runtime, copying, opened)
    return stored


def _revoke_late(store: Store, runtime: TaskRuntime, added: Sequence[tuple[NewTask, str]]) -> None:
    """Apply the revocations that were made during the transaction, and so found no task."""
    keys = [key for call, _ in added for key in call.revocation_keys()]
    revocations = store.maintenance.revoked(keys) if keys else {}
    for call, task_id in added:
        if call.is_revoked(revocations):
            unfinished = store.tenant(call.tenant_id).effects.revoke([task_id])
            for task in unfinished or revoke_failed(store, runtime, [task_id], call.tenant_id):
                hint_queue(runtime.hints, task.tenant_id, task.queue)
