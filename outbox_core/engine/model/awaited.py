"""Follow a stopped task to the tasks that it was waiting for, at any depth. The stop reaches those too."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.model.effect import RESTORED
from outbox_core.engine.model.states import State

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from outbox_core.engine.model.stored import StoredEffect

    ReadTasks = Callable[[Sequence[str]], Sequence[StoredEffect]]


def awaited_tasks(read: ReadTasks, task: StoredEffect) -> Iterator[StoredEffect]:
    """Yield the tasks that a task waits for, and those that they wait for, with one read for each level."""
    seen = {task.task_id}
    callers = [task]
    while task_ids := sorted({task_id for caller in callers for task_id in caller.dependent_tasks} - seen):
        seen.update(task_ids)
        # A task that reports to no chord merely has the id that a signature has named.
        called = [one for one in read(task_ids) if one.members]
        yield from called
        callers = [one for one in called if one.is_unfinished or one.is_continued or one.was_stopped]


def left_by_failed(read: ReadTasks, task_ids: Iterable[str]) -> list[str]:
    """Return the ids of the calls that failed tasks have left running, among these called tasks and below them.

    A task that is kept for a retry lets its started calls go on, but a stop of its caller must reach them.
    """
    left: list[str] = []
    seen: set[str] = set()
    while task_ids := sorted(set(task_ids) - seen):
        seen.update(task_ids)
        ended = [one for one in read(task_ids) if one.members and (one.state == State.FAILED or one.is_continued)]
        left += [task_id for one in ended if not one.is_continued for task_id in one.dependent_tasks]
        task_ids = [task_id for one in ended for task_id in one.started_ids]
    return left


def has_undos_to_end(read: ReadTasks, tasks: Sequence[StoredEffect]) -> bool:
    """Return whether any of these tasks is being undone, or will be when a stop reaches it."""
    if any(may_be_undone(task) and (task.is_unfinished or task.state == State.FAILED) for task in tasks):
        return True
    undone = {task.task_id: task.undone_by for task in tasks if task.undone_by}
    undos = read(sorted(set(undone.values()))) if undone else ()
    # A task without undos is marked by the undo of a task above it, which may be waiting for the reader.
    return any(undo.is_unfinished and undo.place is not None and undo.place.parent in undone for undo in undos)


def may_be_undone(task: StoredEffect) -> bool:
    """Return whether a task has undos that a cancellation starts."""
    is_restored = task.state == State.FAILED and task.error_class == RESTORED  # An operator must review it.
    return task.has_undo and not task.skips_undo and not is_restored
