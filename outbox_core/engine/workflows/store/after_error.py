"""Find the steps that a failed task has finished after its error, such as a refund.

A retry keeps those steps and goes on as though the error had never happened. Operators' tools may run without the app,
so everything that decides whether they refuse a retry is read from the stored task.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.outcomes import DoneAfter
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.paths import step_label
from outbox_core.engine.workflows.steps import CALLERS_UNDO

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import StepEntry
    from outbox_core.engine.store.store import Tenant


def done_after_error(task: StoredEffect, forgotten: Collection[int] = ()) -> DoneAfter:
    """Return the steps that have followed a task's error, except those at the positions that a retry forgets.

    If the task does not list them, as after a run that was killed, the steps themselves show what they can. A list
    can have the id of `call-outside-step` in place of a name, for a call that has no record.
    """
    dropped = set(map(str, forgotten))
    kept = [step for position, step in task.steps.items() if position not in dropped]
    kept_names = {Check.CALL_OUTSIDE_STEP.id, *(step.name for step in kept)}
    found = task.done_after or _inferred(task)
    return DoneAfter(tuple(name for name in found.steps if name in kept_names), found.refuses_retry)


def _inferred(task: StoredEffect) -> DoneAfter:
    steps = list(task.steps.values())
    handlers = [step for step in (*_marked_handlers(task, steps), *_last_handlers(steps)) if step.has_worked]
    blocking = [step for step in handlers if step.blocks_retry]
    names = dict.fromkeys(step.name for step in blocking or handlers)
    return DoneAfter(tuple(names), refuses_retry=bool(blocking))


def _marked_handlers(task: StoredEffect, steps: Sequence[StepEntry]) -> Iterator[StepEntry]:
    """Yield the steps that have handled the failure of a step which a retry repeats."""
    marked = {failed.handled_by for failed in task.set_aside_steps}
    is_later = False
    for step in steps:
        is_marked = step_label(step.name, step.number) in marked
        is_later |= is_marked
        if is_marked or (is_later and step.in_handler):
            yield step


def _last_handlers(steps: Sequence[StepEntry]) -> Sequence[StepEntry]:
    """Return the last steps, if they ran in an exception handler that a retry might not enter again.

    It does enter the handler of a step whose failure is still stored.
    """
    start = len(steps) - len(list(takewhile(lambda step: step.in_handler, reversed(steps))))
    earlier = steps[start - 1] if start else None
    is_raised_again = earlier is not None and earlier.has_error and (earlier.caught or not earlier.started_id)
    return () if is_raised_again else steps[start:]


def handlers_of_calls(caller: StoredEffect) -> dict[str, tuple[str, ...]]:
    """Return, by the ids of a workflow's failed called tasks, the steps in which it has handled their failure."""
    steps = list(caller.steps.values())
    found: dict[str, tuple[str, ...]] = {}
    for at, call in enumerate(steps):
        if call.children and call.has_error:
            handlers = takewhile(lambda step: step.in_handler, steps[at + 1 :])
            names = dict.fromkeys(step.name for step in handlers if step.has_worked and step.blocks_retry)
            found |= dict.fromkeys(call.children, tuple(names))
    done = done_after_error(caller)
    for call in caller.still_set_aside:
        found |= dict.fromkeys(call.children, done.steps if done.refuses_retry and call.handled_by else ())
    return found


def failed_calls(store: Tenant, caller: StoredEffect, *, with_message: bool = False) -> Iterator[StoredEffect]:
    """Yield the failed tasks that run again if their caller is retried, and those that they have called in turn."""
    seen = {caller.task_id}
    ids = _restarted_by(caller) - seen
    while ids:
        seen |= ids
        called = store.effects.relatives(sorted(ids), with_message=with_message)
        tasks = [task for task in called if task.has_failed or task.replaced_by]
        yield from (task for task in tasks if not task.replaced_by)
        ids = {task_id for task in tasks for task_id in _restarted_by(task)} - seen


def is_ended_by_undo(store: Tenant, call: StepEntry) -> bool:
    """Return whether a failed call has an undone task, and `restart_call` would not make a new call in its place."""
    called = store.effects.relatives(call.children)
    if called and all(one.undone_by for one in called):
        chord = store.effects.chord(call.chord_id)
        has_succeeded = chord is not None and any(part.succeeded for part in chord.parts.values())
        return has_succeeded or any(undo.name == CALLERS_UNDO for one in called for undo in one.undos)
    seen = set(call.children)
    while not any(one.undone_by for one in called):
        ids = {task_id for one in called for task_id in one.replaced_by} - seen
        if not ids:
            return False
        seen |= ids
        called = store.effects.relatives(sorted(ids))
    return True


def _restarted_by(task: StoredEffect) -> set[str]:
    calls = task.still_set_aside
    if task.state == State.DONE:
        calls += task.waiting_calls
    return {*task.replaced_by, *(task_id for call in calls for task_id in call.children)}
