"""What an operator's retry or acceptance must know about the calls that a workflow has made with `step.start`.

Those go on while the workflow has failed, and are stored before the steps that have finished since their start.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.tasks.display import name_mask

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import StepEntry
    from outbox_core.engine.store.store import Tenant

_LISTED = 3


def forgotten_calls(task: StoredEffect, positions: Sequence[int]) -> list[StepEntry]:
    """Return the unsuccessful calls that a restart forgets: those set aside, and all others or those at `positions`."""
    wanted = set(map(str, positions))
    steps = [step for position, step in task.steps.items() if not wanted or position in wanted]
    # A started call is still listed as set aside after it has been started again.
    set_aside = [
        step for step in task.set_aside_steps if not (wanted and step.started_id and step.position < min(positions))
    ]
    return [step for step in (*steps, *set_aside) if step.children]


def restart_problem(store: Tenant, task: StoredEffect, positions: Sequence[int]) -> str:
    """Return why a failed task cannot be retried from the step at the first of `positions` or from its start, or "".

    A started call that is forgotten must have ended, with its undos, or it would run beside its own repetition. So must
    those of the failed tasks that are forgotten with it.
    """
    for step in task.still_set_aside:
        if step.started_id and step.position < min(positions, default=0):
            label = name_mask(task)(step.label)
            return f"its call {label!r} was started earlier, and has failed; retry as it is, or from that step"
    seen = {task.task_id}
    callers = [(task, positions)]
    while callers:
        caller, forgotten = callers.pop()
        calls = forgotten_calls(caller, forgotten)
        ids = {*caller.replaced_by, *(task_id for call in calls for task_id in call.children)} - seen
        seen |= ids
        called = store.effects.relatives(sorted(ids), with_message=True) if ids else []
        unfinished = {one.task_id for one in called if one.is_unfinished or one.is_continued}
        # A call that is set aside has no result either, and a stopped task takes none.
        without_result = caller.waiting_calls if caller.state == State.FAILED else ()
        for call in (call for call in calls if call.started_id):
            running = [task_id for task_id in call.children if task_id in unfinished]
            if running or call in without_result:
                remedy = f", or cancel {_some(running)}" if running else ""
                label = name_mask(caller)(call.label)
                return f"the started call {label!r} has not ended, so it would run twice; let it end{remedy}"
        callers += [(with_paged_steps(store, one), ()) for one in called if one.has_failed or one.replaced_by]
    return ""


def acceptance_warnings(tasks: Iterable[StoredEffect]) -> tuple[str, ...]:
    """Return a warning for each task's name, if such a task has started calls in progress."""
    names = dict.fromkeys(task.name for task in tasks if any(step.is_in_progress for step in task.steps.values()))
    return tuple(
        f"a call of {name} has started calls that have not ended; if the new code no longer starts one, that goes on, "
        "but is not awaited; `outbox tasks show` lists them"
        for name in names
    )


def _some(task_ids: Sequence[str]) -> str:
    more = f" and {len(task_ids) - _LISTED:,} more" if len(task_ids) > _LISTED else ""
    return ", ".join(task_ids[:_LISTED]) + more
