"""Decide what a retried task does about a `self.step.call` that has failed."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import task_key
from outbox_core.engine.model.outcomes import DropReason, TransitionValues
from outbox_core.engine.workflows.chords import task_ids
from outbox_core.engine.workflows.store.after_error import done_after_error, failed_calls, is_ended_by_undo
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.engine.workflows.store.reruns import Rerun
from outbox_core.errors import DefinitiveError, InvalidInputError
from outbox_core.workflows.calls import digests_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.workflows.chords import Chord
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.claimed import ClaimedTask


def restart_call(
    run: ClaimedTask, step: StoredStep, signature: Any, opened: OutboxTransaction, replay: str
) -> StoredStep | None:
    """Run those tasks of a failed call again that did not succeed, and return the step that waits for them.

    Returns None if the signature must be started as a new call, which then repeats no finished work. `replay` is the
    operation with which an operator has retried the caller, if any.
    """
    chord = run.store.effects.chord(step.chord_id)
    if chord is None:
        raise InvalidInputError(f"step {step.label!r}: the results of its tasks have expired; retry with --from-start")
    ids = [*step.children, *task_ids(chord.shape)]
    rows = run.store.effects.relatives(ids, opened.transaction)
    if any(row.is_erased and row.has_failed for row in rows):
        raise InvalidInputError(f"step {step.label!r}: its failed task has been erased; retry with --from-start")
    if signature.options.get("undo") is not None and any(row.undone_by for row in rows):
        raise InvalidInputError(
            f"step {step.label!r}: the undo of its call has run; retry with --from-step at the step that it has undone"
        )
    if rows and all(row.undone_by for row in rows) and not any(part.succeeded for part in chord.parts.values()):
        return None
    is_changed = _is_changed(step, chord, digests_of(signature))
    has_expired = any(row.outcome == DropReason.EXPIRED for row in rows)
    if (is_changed or has_expired or not rows) and not _has_finished_work(step, chord, rows):
        return None
    if is_changed:
        raise InvalidInputError(
            f"step {step.label!r} now calls other tasks or arguments, but a part of its earlier call has succeeded; "
            "retry that call's failed tasks and then this one, or retry with --from-start"
        )
    rerun = Rerun(run.store, run.entropy, opened.transaction)
    cause = TransitionValues(why=f"its caller {run.effect.task_id} was retried", operation=replay)
    rerun.restart(step.chord_id, ids, run.effect.queue, cause)
    _check_restarted(run, rerun.restarted)
    missing = [part for part in chord.parts.values() if not part.succeeded and part.task_id in rerun.unstored]
    if missing and not rerun.found_remaining:
        raise InvalidInputError(
            f"step {step.label!r}: its failed task is not durable or no longer stored, so it cannot run again by "
            "itself; retry with --from-start"
        )
    if replay and rerun.unstored:  # They were revoked with a task that runs again now.
        keys = [task_key(run.effect.tenant_id, task_id) for task_id in rerun.unstored]
        signature.app.outbox.store.maintenance.forget_revoked(keys)
    rerun.finish()
    for queue in rerun.queues:
        opened.on_commit(partial(run.announce, queue))
    return replace(step, ended_claim="", handled_by="", at=run.now())


def is_stopped_for_good(rows: Sequence[StoredEffect]) -> bool:
    """Return whether an automatic retry would run none of a failed call's tasks, and only raise its error again."""
    failed = [row for row in rows if row.has_failed]
    return bool(failed) and all(row.was_stopped for row in failed) and not all(row.undone_by for row in rows)


def _check_restarted(run: ClaimedTask, tasks: Sequence[StoredEffect]) -> None:
    """Fail a check if a called task has finished a step after its error, and no operator has named that step.

    Raises DefinitiveError if a task could not continue its own call, because its caller might handle that new error.
    """
    for task in tasks:
        for caller in (task, *failed_calls(run.store, task)):
            if not caller.undone_by and any(is_ended_by_undo(run.store, call) for call in caller.still_set_aside):
                raise DefinitiveError(f"its task {caller.task_id} has called one that was undone and cannot run again")
        done = done_after_error(with_paged_steps(run.store, task))
        if done.refuses_retry and done.steps:
            detail = f"called task {task.name} is retried, although {done.steps[0]!r} has followed its error"
            run.runtime.checks.fail(Check.HANDLED_STEP_RETRIED, task.name, detail, example=task.task_id)


def _is_changed(step: StoredStep, chord: Chord, digests: Sequence[str]) -> bool:
    """Return whether a call differs from its step's digests, if it has any. A group may omit successful members."""
    if not step.digests:
        return False
    needed = step.digests
    if _has_only_members(step, chord) and len(step.digests) == len(chord.shape):
        succeeded = {part.task_id for part in chord.parts.values() if part.succeeded}
        needed = tuple(digest for digest, one in zip(step.digests, chord.shape, strict=True) if one not in succeeded)
    return not Counter(needed) <= Counter(digests) <= Counter(step.digests)


def _has_finished_work(step: StoredStep, chord: Chord, rows: Sequence[StoredEffect]) -> bool:
    """The rows of the tasks that have succeeded may have expired."""
    if any(part.succeeded for part in chord.parts.values()):
        return True
    if not rows:
        return not _has_only_members(step, chord)
    return any(not row.has_failed or _has_progressed(row) for row in rows)


def _has_progressed(row: StoredEffect) -> bool:
    place = row.place
    follows_another = place is not None and bool(place.after)
    has_steps = bool(row.steps or row.set_aside_steps)
    return follows_another or has_steps or row.is_replacement or bool(row.replaced_by)


def _has_only_members(step: StoredStep, chord: Chord) -> bool:
    """Return whether the call is one task or a group of tasks, without chains and chords."""
    return len(step.children) == len(chord.shape) and all(isinstance(one, str) for one in chord.shape)
