"""Make sure that no task which an undone task has called can still run, before its undos are called."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.undos import Undoing
from outbox_core.events.transaction import retry_transaction

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.running.claimed import ClaimedTask


def have_calls_ended(run: ClaimedTask, task: StoredEffect) -> bool:
    """Return whether the tasks that `task` has called, and their undos, have ended. `run` is its `outbox.undo`.

    Those that have failed or were stopped are undone too, because a retry of one would follow the undos of `task`.
    """
    effects = run.store.effects
    have_ended = True
    seen = {task.task_id}
    undo_ids: set[str] = set()
    callers: Sequence[StoredEffect] = [task]
    while task_ids := sorted(set(_called_by(callers)) - seen):
        seen.update(task_ids)
        # A task that reports to no chord merely has the id that a signature has named.
        called = [one for one in effects.relatives(task_ids) if one.members]
        if failed := [one.task_id for one in called if _may_be_retried(one)]:
            for call in retry_transaction(run.store, run.runtime, partial(_undo_failed, run, failed)):
                run.announce(call.queue)
            called = [one for one in effects.relatives(task_ids) if one.members]
        have_ended &= not any(_may_still_work(one) or _may_be_retried(one) for one in called)
        # A task with an undo of its own leaves the tasks below it to that one.
        with_own_undo = {one.task_id: one.undone_by for one in called if one.undone_by not in {"", run.effect.task_id}}
        undo_ids.update(with_own_undo.values())
        callers = [one for one in called if one.task_id not in with_own_undo and not _has_succeeded(one)]
    undos = effects.relatives(sorted(undo_ids)) if undo_ids else ()
    return have_ended and not any(undo.is_unfinished for undo in undos)


def _called_by(callers: Iterable[StoredEffect]) -> Iterable[str]:
    for caller in callers:
        yield from caller.replaced_by
        for step in (*caller.steps.values(), *caller.set_aside_steps):
            yield from step.children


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
        if task.has_undo and not task.skips_undo:
            calls += Undoing(effects, run.entropy, transaction).start(task, task.queue)
        else:
            effects.mark_undone(transaction, task.effect_id, run.effect.task_id)
    if calls:
        effects.enqueue(calls, transaction)
    return calls
