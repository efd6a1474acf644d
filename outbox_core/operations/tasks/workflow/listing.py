"""List workflows by their tasks that changed last."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_event_id, task_key
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.store.workers import only_default_queue
from outbox_core.operations.dead_letters import require_limit
from outbox_core.operations.tasks.model import stored_task
from outbox_core.operations.tasks.progress import progress_of
from outbox_core.operations.tasks.query import SEARCH_S, TaskQuery
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.tasks.model import StoredTask, TaskPage
    from outbox_core.subscriptions.runtime import Runtime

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
    While it waits for a called group or a chord, `done` of the `total` members have ended. Otherwise both are 0.
    """

    root_id: str
    name: str
    arguments: str
    task: StoredTask
    tasks: int
    first: StoredTask
    done: int = 0
    total: int = 0

    @property
    def calls(self) -> list[StoredTask]:
        """The call that began it, if that is stored, and then its most urgent other task, unless that has succeeded."""
        if self.first.task_id != self.root_id:
            return [self.task]
        is_other = self.task.task_id != self.root_id and self.task.state is not TaskState.SUCCEEDED
        return [self.first, self.task] if is_other else [self.first]

    @property
    def current(self) -> StoredTask:
        """The call that tells how far it has come. In a chain, that is no longer the first."""
        return self.calls[-1 if self.first.state is TaskState.SUCCEEDED else 0]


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
        roots.update(_read_roots(store, page))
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
            if tuple(scan.states) == (TaskState.SUCCEEDED,):
                workflows = _without_unsuccessful(store, scan.tenant_id, workflows)
            counted = _with_progress(store, scan.tenant_id, workflows)
            return WorkflowPage(counted, after, looked, stopped_early=not is_complete)


def _without_unsuccessful(store: Store, tenant_id: str | None, workflows: list[ListedWorkflow]) -> list[ListedWorkflow]:
    """A scan of succeeded tasks does not see that another task of their canvas has not succeeded."""
    others = store.part(MongoWorkflows).unsuccessful_canvases(tenant_id, [one.root_id for one in workflows])
    return [one for one in workflows if (one.first.tenant_id, one.root_id) not in others]


def _with_progress(store: Store, tenant_id: str | None, workflows: list[ListedWorkflow]) -> list[ListedWorkflow]:
    """Count the members of the group that each workflow's current call waits for or is in, with two commands."""
    task_ids = [one.current.task_id for one in workflows if _may_have_group(one)]
    rows = store.part(MongoWorkflows).progress(tenant_id, task_ids, ("tenant_id", "members")) if task_ids else ()
    chords = {row.effect_id: (row.tenant_id, chord_id) for row in rows if (chord_id := _chord_of(row))}
    if not chords:
        return workflows
    counts = dict(zip(chords, store.part(MongoWorkflows).count_members(list(chords.values())), strict=True))
    progress = [counts.get(one.current.effect_id, (0, 0)) for one in workflows]
    return [replace(one, done=done, total=total) for one, (done, total) in zip(workflows, progress, strict=True)]


def _may_have_group(workflow: ListedWorkflow) -> bool:
    call = workflow.current
    return call.state in ((TaskState.SUSPENDED, TaskState.PAUSED) if call.task_id == workflow.root_id else OPEN_STATES)


def _chord_of(task: StoredEffect) -> str:
    if task.awaited_groups:
        return task.awaited_groups[-1]
    return task.members[0].chord_id if task.members else ""


def _root_key(task: StoredTask) -> str:
    return task_key(task.tenant_id, task.root_id)


def _read_roots(store: Store, page: TaskPage) -> dict[str, StoredTask]:
    """Return the stored calls that began the workflows of a page's tasks, by their effect ids."""
    wanted = {_root_key(task) for task in page.tasks if is_event_id(task.root_id)}
    on_page = {task.effect_id: task for task in page.tasks if task.effect_id in wanted}
    effect_ids = sorted(wanted - on_page.keys())
    if not effect_ids:
        return on_page
    scan = TaskScan(now=page.now, states=tuple(TaskState), candidates=tuple(effect_ids), with_own=True)
    rows = store.part(MongoSearch).tasks(scan, len(effect_ids))
    started = store.part(MongoSearch).started(page.now)
    progress = progress_of(store, rows)
    queue = only_default_queue(store.workers)
    roots = (stored_task(row.with_started(started), page.now, progress.get(row.effect_id, ""), queue) for row in rows)
    return on_page | {root.effect_id: root for root in roots}


def _grouped(
    tasks: Sequence[StoredTask], roots: Mapping[str, StoredTask], states: Sequence[TaskState], name: str | None
) -> list[ListedWorkflow]:
    """Return the workflows of these tasks that are in one of the states, and have the name if one is given."""
    by_root: dict[str, list[StoredTask]] = defaultdict(list)
    for task in tasks:  # The root of a chord's body can be a member, whose own root is its group.
        by_root[_root_key(roots.get(_root_key(task), task))].append(task)
    workflows = [_listed(members, roots.get(_root_key(members[0]))) for members in by_root.values()]
    return [one for one in workflows if one.task.state in states and name in {None, one.name}]


def _listed(tasks: Sequence[StoredTask], root: StoredTask | None) -> ListedWorkflow:
    first = root or min(tasks, key=lambda task: task.created_at or EPOCH)
    open_tasks = [task for task in tasks if task.state in OPEN_STATES]
    if open_tasks:
        shown = min(open_tasks, key=lambda task: OPEN_STATES.index(task.state))
    elif first.task_id != first.root_id:  # A group has succeeded only if all its members have.
        shown = min(tasks, key=lambda task: task.state is TaskState.SUCCEEDED)
    else:  # A workflow has not succeeded just because some of its calls have.
        shown = tasks[0] if first.state is TaskState.SUCCEEDED else first
    return ListedWorkflow(
        root_id=first.root_id, name=first.name, arguments=first.arguments, task=shown, tasks=len(tasks), first=first
    )
