"""Store calls in MongoDB, at once or in a transaction."""

from __future__ import annotations

from contextlib import (
    suppress,
)
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING
from weakref import ref

from outbox_core.common.system import retry_transient
from outbox_core.engine.model.hints import hint_tasks
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.run.batch_writes import note_batch_write
from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.errors import (
    TransientError,
)
from outbox_core.events.transaction import OutboxTransaction, retry_transaction
from outbox_core.tasks.current import current_step
from outbox_core.tasks.revoking.stopping import end_own_revoked, with_early_revocations
from outbox_core.tasks.sending.reused import reused_task_ids
from outbox_core.tasks.sending.staged_calls import confirm_results
from outbox_core.tasks.sending.uncommitted import note_uncommitted
from outbox_core.tasks.sending.unique import resolve_results
from outbox_core.tasks.sending.watches import note_written

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.effect import Enqueued, NewTask
    from outbox_core.engine.mongo.transactions import AdoptedTransaction
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.runtime import TaskRuntime


def enqueue_tasks(
    store: Store, runtime: TaskRuntime, tasks: Sequence[NewTask], within: object = None
) -> frozenset[str] | None:
    """Store tasks, and send hints once they are committed. `within` is an OutboxTransaction, a session or None.

    Returns the ids that were stored already, or None if a lost response hides that. Raises as an append does.
    """
    effects = store.writer(list(dict.fromkeys(task.tenant_id for task in tasks)))
    tasks = with_early_revocations(effects, runtime, tasks)
    if within is None:
        if any(task.unique for task in tasks):
            return _enqueue_unique(store, effects, runtime, tasks)
        return _enqueue_with_retries(store, effects, runtime, tasks)
    if isinstance(within, OutboxTransaction):
        stored = effects.enqueue(tasks, within.transaction, in_application=True, marks=not _is_step_call())
        within.on_commit(partial(hint_tasks, runtime.hints, tasks, stored.at))
        note_uncommitted(tasks, partial(is_current, ref(within)), stored.expected)
        note_batch_write()
        on_commit = within.on_commit
    else:
        with store.transactions.adopt(within) as transaction:
            stored = effects.enqueue(tasks, transaction, in_application=True)
        note_uncommitted(tasks, lambda: not transaction.has_ended(), stored.expected)
        on_commit = partial(_after_commit, transaction)
    if confirm := _resolve(store, runtime, tasks, stored, stored.duplicates):
        on_commit(confirm)
    if delayed := [task for task in tasks if task.due]:
        on_commit(partial(end_own_revoked, store, runtime, delayed))
    return stored.duplicates


def _is_step_call() -> bool:
    """No code of the application runs between the calls of `step.call` and their commit, so none can revoke them."""
    running = current_step.get()
    return running is not None and running[1].kind is StepKind.CALL


def _resolve(
    store: Store, runtime: TaskRuntime, tasks: Sequence[NewTask], stored: Enqueued, duplicates: frozenset[str] | None
) -> Callable[[], None] | None:
    """Complete the results. Returns what must be called after the commit, if any id is only expected."""
    results = resolve_results(tasks, stored.merged, duplicates)
    for task in tasks:
        if task.result_number:
            note_written(task, is_duplicate=task.task_id in stored.duplicates)
    if duplicates is None:  # The caller will not compare them, but an earlier try need not have stored them.
        dropped = [task for task in tasks if task.may_exist and task.task_id in stored.duplicates]
        for reused in reused_task_ids(store, runtime.checks, dropped, None, getattr(runtime.tasks, "decode", None)):
            reused.fail(runtime.checks)
    expecting = [task for task in tasks if task.task_id in stored.expected and task.task_id in results]
    return partial(confirm_results, store, runtime, expecting, results) if expecting else None


def _after_commit(transaction: AdoptedTransaction, callback: Callable[[], None]) -> None:
    transaction.on_end(committed=callback)


def is_current(transaction: Callable[[], object]) -> bool:
    """Return whether a weak reference is to the current transaction."""
    return transaction() is not None and current_transaction.get() is transaction()


def _enqueue_unique(
    store: Store, effects: MongoEffectStore, runtime: TaskRuntime, tasks: Sequence[NewTask]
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
    duplicates = _known_duplicates(stored, tries)
    if confirm := _resolve(store, runtime, tasks, stored, duplicates):
        confirm()
    hint_tasks(runtime.hints, tasks, stored.at)
    return duplicates


def _enqueue_with_retries(
    store: Store, effects: MongoEffectStore, runtime: TaskRuntime, tasks: Sequence[NewTask]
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
        with store.transactions.begin() as transaction:  # A chord that lacked a member would never end.
            stored = effects.enqueue(tasks, transaction)
            transaction.commit()
        return stored

    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    stored = retry_transient(runtime.clock, deadline, write)
    hint_tasks(runtime.hints, tasks, stored.at)
    duplicates = _known_duplicates(stored, tries)
    _resolve(store, runtime, tasks, stored, duplicates)
    return duplicates


def _known_duplicates(stored: Enqueued, tries: int) -> frozenset[str] | None:
    """Return the ids that were stored already, or None if an earlier try may have stored them."""
    return None if tries > 1 and stored.duplicates else stored.duplicates
