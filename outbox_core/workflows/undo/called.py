"""Make sure that no task which an undone task has called can still run, before its undos are called."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.model.awaited import awaited_tasks, has_undos_to_end
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.engine.workflows.store.undos import Undoing, is_undone_if_cancelled
from outbox_core.events.transaction import retry_transaction
from outbox_core.tasks.revoking.stopping import revoke_tasks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.claimed import ClaimedTask


def have_calls_ended(run: ClaimedTask, task: StoredEffect) -> bool:
    """Return whether the tasks that `task` has called, and their undos, have ended. `run` is its `outbox.undo`.

    Those that have failed or were stopped are undone too, because a retry of one would follow the undos of `task`.
    """
    effects = run.store.effects
    have_ended = True
    seen = {task.task_id}
    callers: Sequence[StoredEffect] = [task]
    while task_ids := sorted(_started_ids(run, callers) - seen):
        seen.update(task_ids)
        # A task that reports to no chord merely has the id that a signature has named.
        called = [one for one in effects.relatives(task_ids) if one.members]
        if failed := [one.task_id for one in called if _may_be_retried(one)]:
            for call in retry_transaction(run.store, run.runtime, partial(_undo_failed, run, failed)):
                run.announce(call.queue)
            called = [one for one in effects.relatives(task_ids) if one.members]
        have_ended &= not any(_may_still_work(one) or _may_be_retried(one) for one in called)
        undos = _own_undos(run, called)
        have_ended &= not any(undo.is_unfinished for undo in undos.values())
        # A task with an undo of its own leaves the tasks below it to that one.
        callers = [one for one in called if one.task_id not in undos and not _has_succeeded(one)]
    return have_ended


def have_stopped_calls_ended(store: Store, run: ClaimedTask, task: StoredEffect) -> bool:
    """Like `have_calls_ended`, for a task that is not undone itself. Only the tasks that its stop reaches count."""
    read = run.store.effects.relatives
    called = list(awaited_tasks(read, task))
    if missed := [one for one in called if (one.is_unfinished and not one.is_revoked) or is_undone_if_cancelled(one)]:
        revoke_tasks(store, run.runtime, [one.task_id for one in missed], task.tenant_id)
        return False
    return not (any(map(_may_still_work, called)) or has_undos_to_end(read, called))


def _own_undos(run: ClaimedTask, tasks: Sequence[StoredEffect]) -> dict[str, StoredEffect]:
    """Return the calls of `outbox.undo` that were stored for these tasks, by the id of the task.

    A task without undos is marked by the undo of any task above it. That one may be waiting for `run`.
    """
    undo_ids = sorted({one.undone_by for one in tasks} - {"", run.effect.task_id})
    undos = run.store.effects.relatives(undo_ids) if undo_ids else ()
    task_ids = {one.task_id for one in tasks}
    return {undo.place.parent: undo for undo in undos if undo.place and undo.place.parent in task_ids}


def _started_ids(run: ClaimedTask, callers: Sequence[StoredEffect]) -> set[str]:
    return {task_id for caller in callers for task_id in with_paged_steps(run.store, caller).started_ids}


def _may_still_work(task: StoredEffect) -> bool:
    """A revoked task that waits will only be dropped, which matters only if that starts its undo."""
    return task.state == State.CLAIMED or (task.is_unfinished and (task.has_undo or not task.is_revoked))


def _may_be_retried(task: StoredEffect) -> bool:
    return task.has_failed and not task.undone_by


def _has_succeeded(task: StoredEffect) -> bool:
    return not (task.is_unfinished or task.has_failed or task.replaced_by)


def _undo_failed(run: ClaimedTask, task_ids: Sequence[str], opened: OutboxTransaction) -> list[NewTask]:
    """Start the undos of the tasks that have some, and mark the others as undone. Returns the stored calls."""
    effects = run.store.effects
    transaction = opened.transaction
    calls = []
    for task in filter(_may_be_retried, effects.relatives(task_ids, transaction)):
        if task.has_undo and not task.skips_undo and task.outcome != DropReason.IGNORED:
            calls += Undoing(effects, run.entropy, transaction).start(task, task.queue)
        else:
            effects.mark_undone(transaction, task.effect_id, run.effect.task_id)
    if calls:
        effects.enqueue(calls, transaction)
    return calls
