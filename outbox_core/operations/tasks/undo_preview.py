"""Say beforehand which undos will run if tasks are cancelled or terminated."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.effect import TASK
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.operations.tasks.changes import TaskAction
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.tasks.reading import SEARCHED_ROWS
from outbox_core.operations.tasks.undos import undo_task_name
from outbox_core.tasks.display import one_line

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.tasks.scan import TaskScan

_MAX_LINES = 20


def preview_undos(reader: TaskReader, scan: TaskScan, action: TaskAction) -> tuple[str, ...]:
    """Return a line for each kind of undo that an action on the selected tasks runs, those of called tasks first."""
    if action not in {TaskAction.CANCEL, TaskAction.TERMINATE} or TASK not in scan.kinds:
        return ()
    counts: Counter[str] = Counter()
    seen: set[str] = set()
    for rows in reader.pages(replace(scan, kinds=(TASK,), with_steps=True), SEARCHED_ROWS):
        for tenant_id, tasks in by_tenant(rows).items():
            for task in reversed(list(_undone_with(reader.store.tenant(tenant_id), tasks))):
                if task.effect_id not in seen:
                    seen.add(task.effect_id)
                    counts.update(_lines(task))
    lines = [line if count == 1 else f"{line} ({count:,} calls)" for line, count in counts.items()]
    if len(lines) > _MAX_LINES:
        lines[_MAX_LINES:] = [f"and {sum(list(counts.values())[_MAX_LINES:]):,} more"]
    return tuple(lines)


def _lines(task: StoredEffect) -> Iterator[str]:
    for undo in reversed(task.undos):
        yield f"{undo_task_name(undo)} undoes {one_line(undo.name)!r} of {one_line(task.name)}"


def _undone_with(tenant: Tenant, tasks: Sequence[StoredEffect]) -> Iterator[StoredEffect]:
    """Yield the tasks whose undos run, callers first.

    Stopping a task stops those that it waits for. If it is undone, so are the failed tasks below it.
    """
    seen: set[str] = set()
    below_undone: set[str] = set()
    while tasks:
        called: set[str] = set()
        for task in tasks:
            is_undone = task.has_undo and not task.skips_undo
            if is_undone:
                yield task
            called.update(task.dependent_tasks)
            if is_undone or task.task_id in below_undone:
                children = with_paged_steps(tenant, task).started_ids
                below_undone.update(children)
                called.update(children)
        task_ids = sorted(called - seen)
        seen.update(task_ids)
        found = tenant.effects.relatives(task_ids) if task_ids else ()
        tasks = [
            task
            for task in found
            if task.is_unfinished or task.is_continued or (task.has_failed and task.task_id in below_undone)
        ]
