"""The function of `outbox.undo`. It is a workflow, with one `step.call` for each undo."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

from outbox_core.common.tags import read_tags
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, RAISED
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.chords import check_call
from outbox_core.engine.workflows.store.pages import with_pages
from outbox_core.errors import DefinitiveError, TransientError
from outbox_core.tasks.origins import acting_for_tags
from outbox_core.tasks.revoking.stopping import revoke_tasks
from outbox_core.workflows.undo.arguments import UndoSignatures
from outbox_core.workflows.undo.called import have_calls_ended, have_stopped_calls_ended

if TYPE_CHECKING:
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.workflows.steps import Undo, Workflow
    from outbox_core.tasks.claimed import ClaimedTask

_FIRST_CHECK_S = 0.2
_LONGEST_CHECK_S = 10.0


def call_undos(self: Any, task_id: str) -> None:
    """Call a task's undos, last first, or only wait for its called tasks, and then report its end to its chords.

    An undo that fails is kept as a failed task. One that cannot be called at all fails this task, after the others.
    """
    run: ClaimedTask = self.attempt.run
    task = next(iter(run.store.effects.relatives([task_id])), None)
    read = run.store.effects.caller(task_id)
    if task is None or read is None or task.is_erased:
        raise DefinitiveError(f"task {task_id} is no longer stored, so its undos cannot be called")
    self.request.root_id = (task.place and task.place.root) or task_id  # The undos belong to the task's workflow.
    if task.kept_by == run.effect.task_id:
        if task.outcome not in CANCELLED_OUTCOMES:  # A retry of its caller has run it again, so it reports itself.
            return
        if not have_stopped_calls_ended(self.app.outbox.store, run, task):
            _check_again(self, run, task)
    else:
        if not (run.call.workflow and run.call.workflow.steps):
            _await_called_tasks(self, run, task)
        _call_all(self, run, task, read.workflow)
    run.follow_ons += [check_call(run.entropy, task.tenant_id, run.effect.queue, part) for part in task.undo_reports]


def _call_all(self: Any, run: ClaimedTask, task: StoredEffect, stored: Workflow) -> None:
    handler = self.app.outbox.tasks.get(task.name)
    serializer = handler.task.serializer if handler else self.app.conf.task_serializer
    workflow = with_pages(run.store.effects.chunks, stored)  # A release may have added an undo to a moved step.
    signatures = UndoSignatures(self.app, run.store, workflow, serializer)
    with assigned(acting_for_tags, read_tags(task.tag_entries)):
        errors = [error for undo in _due_undos(task, stored) if (error := _call(self, signatures, undo))]
    if errors:
        problem = f"{len(errors)} of the undos of task {task.task_id} could not be called: {errors[0]}"
        raise DefinitiveError(problem) from ExceptionGroup("undos that were not called", errors)


def _await_called_tasks(self: Any, run: ClaimedTask, task: StoredEffect) -> None:
    """Retry until they have ended. A task that has failed has not revoked those that it was waiting for."""
    awaited = run.store.effects.relatives(task.dependent_tasks) if task.dependent_tasks else ()
    stopped = {one.task_id for one in awaited if one.is_revoked or not (one.is_unfinished or one.is_continued)}
    if not stopped.issuperset(task.dependent_tasks):
        revoke_tasks(self.app.outbox.store, run.runtime, task.dependent_tasks, task.tenant_id)
    if not have_calls_ended(run, task):
        _check_again(self, run, task)


def _check_again(self: Any, run: ClaimedTask, task: StoredEffect) -> NoReturn:
    waited = (run.now() - run.effect.created_at).total_seconds()
    reason = TransientError(f"a task that {task.task_id} has called, or its undo, has not ended")
    raise self.retry(exc=reason, countdown=min(_FIRST_CHECK_S + waited / 5, _LONGEST_CHECK_S))


def _due_undos(task: StoredEffect, workflow: Workflow) -> list[Undo]:
    """An exception in `throws` is a failure that cannot be retried, so only the undos for failures apply to it."""
    undos = [undo for _position, undo in sorted(workflow.undos.items(), reverse=True) if undo.signature]
    is_failure = task.outcome == RAISED and not task.is_revoked
    return [undo for undo in undos if undo.on_failure or not is_failure]


def _call(self: Any, signatures: UndoSignatures, undo: Undo) -> Exception | None:
    """Call an undo, and wait for it. Returns the error if no task was stored for it."""
    steps = self.attempt.steps()
    try:
        signature = signatures.of(undo, self.attempt.run.effect.ordering_key)
    except TransientError:
        raise
    except Exception as error:  # noqa: BLE001 - decoders are user code
        steps.table.numbers.take(undo.name)  # The later undos of this name keep their steps.
        return error
    try:
        self.step.call(undo.name, signature)
    except Exception as error:  # noqa: BLE001 - the undo's own error
        return None if steps.failures.is_of_called_task(error) else error
    return None
