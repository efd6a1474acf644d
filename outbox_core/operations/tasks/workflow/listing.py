"""List workflows by their tasks that changed last."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_event_id, task_key
from outbox_core.engine.model.order import EPOCH
from outbox_core.operations.dead_letters import require_limit
from outbox_core.operations.tasks.query import SEARCH_S, TaskQuery
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.feature_runtime import Runtime
    from outbox_core.operations.tasks.model import StoredTask, TaskPage
    from outbox_core.store import Store

OPEN_STATES = (
    TaskState.FAILED,
    TaskState.PAUSED,
    TaskState.RETRYING,
    TaskState.RUNNING,
    TaskState.WAITING,
    TaskState.SCHEDULED,
    TaskState.SUSPENDED,
)
"""The states of unfinished work, the most urgent first."""

_TASKS_EACH = 4
"""A page reads this many tasks for each workflow that it may list."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedWorkflow:
    """A workflow, with the `name` and `arguments` of the call that began it, which is `first`.

    If that call is not stored, or the workflow is a group, `first` is the earliest of its tasks on this page.
    `task` is the most urgent of its `tasks` on this page. A large workflow can continue on the next page.
    """

    root_id: str
    name: str
    arguments: str
    task: StoredTask
    tasks: int
    first: StoredTask


@dataclass(frozen=True, slots=True)
class WorkflowPage:
    """A page of workflows. `next_after` starts the next page, and is "" at the end.

    `looked` and `stopped_early` are as in a `TaskPage`.
    """

    workflows: Sequence[ListedWorkflow]
    next_after: str
    looked: int = 0
    stopped_early: bool = False


def workflow_page(
    store: Store, runtime: Runtime, scan: TaskScan, name: str | None, *, after: str, limit: int
) -> WorkflowPage:
    """Group the tasks of a scan by their workflows, until the page is full or its time is up."""
    require_limit(limit)
    deadline = runtime.clock.monotonic() + SEARCH_S
    query = TaskQuery(store, runtime, scan, None, ())
    tasks: list[StoredTask] = []
    roots: dict[str, StoredTask] = {}
    looked = 0

    def first_workflows(count: int) -> list[ListedWorkflow]:
        return _grouped(tasks[:count], roots, scan.states, name)

    while True:
        page = query.page(after=after, limit=_TASKS_EACH * limit)
        roots.update(_read_roots(store, runtime, page))
        earlier = len(tasks)
        tasks += page.tasks
        is_overfull = len(first_workflows(len(tasks))) > limit
        if is_overfull:  # Read only the tasks that fit, for the cursor that follows them.
            too_many = bisect_right(range(len(tasks)), limit, lo=earlier, key=lambda count: len(first_workflows(count)))
            page = query.page(after=after, limit=max(1, too_many - 1 - earlier))
            tasks[earlier:] = page.tasks
        workflows = first_workflows(len(tasks))
        looked += page.looked
        after = page.next_after
        is_complete = is_overfull or len(workflows) >= limit or not after
        if is_complete or runtime.clock.monotonic() >= deadline:
            return WorkflowPage(workflows, after, looked, stopped_early=not is_complete)


def _root_key(task: StoredTask) -> str:
    return task_key(task.tenant_id, task.root_id)


def _read_roots(store: Store, runtime: Runtime, page: TaskPage) -> dict[str, StoredTask]:
    """Return the stored calls that began the workflows of a page's tasks, by their effect ids."""
    effect_ids = sorted({_root_key(task) for task in page.tasks if is_event_id(task.root_id)})
    if not effect_ids:
        return {}
    scan = TaskScan(now=page.now, states=tuple(TaskState))
    return {root.effect_id: root for root in TaskQuery(store, runtime, scan, None, effect_ids)}


def _grouped(
    tasks: Sequence[StoredTask], roots: Mapping[str, StoredTask], states: Sequence[TaskState], name: str | None
) -> list[ListedWorkflow]:
    """Return the workflows of these tasks that are in one of the states, and have the name if one is given."""
    by_root: dict[str, list[StoredTask]] = defaultdict(list)
    for task in tasks:
        by_root[_root_key(task)].append(task)
    workflows = [_listed(members, roots.get(key)) for key, members in by_root.items()]
    return [one for one in workflows if one.task.state in states and name in {None, one.name}]


def _listed(tasks: Sequence[StoredTask], root: StoredTask | None) -> ListedWorkflow:
    first = root or min(tasks, key=lambda task: task.created_at or EPOCH)
    open_tasks = [task for task in tasks if task.state in OPEN_STATES]
    if open_tasks:
        shown = min(open_tasks, key=lambda task: OPEN_STATES.index(task.state))
    else:  # A workflow has not succeeded just because some of its calls have.
        shown = first if first.state in OPEN_STATES else tasks[0]
    return ListedWorkflow(
        root_id=shown.root_id, name=first.name, arguments=first.arguments, task=shown, tasks=len(tasks), first=first
    )
