"""List workflows by their tasks that changed last."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_event_id
from outbox_core.operations.dead_letters import require_limit
from outbox_core.operations.tasks.model import arguments_text
from outbox_core.operations.tasks.query import TaskQuery
from outbox_core.tasks.display import one_line
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.feature_runtime import Runtime
    from outbox_core.operations.tasks.model import StoredTask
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
    """A workflow, with the `name` and `arguments` of its first task if that is stored.

    `task` is the most urgent of its `tasks` on this page. A large workflow can continue on the next page.
    """

    root_id: str
    name: str
    arguments: str
    task: StoredTask
    tasks: int


@dataclass(frozen=True, slots=True)
class WorkflowPage:
    """A page of workflows. `next_after` starts the next page, and is "" at the end."""

    workflows: Sequence[ListedWorkflow]
    next_after: str


def workflow_page(
    store: Store, runtime: Runtime, states: tuple[TaskState, ...], tenant_id: str | None, *, after: str, limit: int
) -> WorkflowPage:
    """Read a page of tasks, and group them by their workflows."""
    require_limit(limit)
    scan = TaskScan(now=store.maintenance.now(), states=states, tenant_id=tenant_id, workflows=True)
    query = TaskQuery(store, runtime, scan, None, ())
    page = query.page(after=after, limit=_TASKS_EACH * limit)
    if len({(task.tenant_id, task.root_id) for task in page.tasks}) > limit:
        page = query.page(after=after, limit=limit)
    by_root: dict[tuple[str, str], list[StoredTask]] = defaultdict(list)
    for task in page.tasks:
        by_root[task.tenant_id, task.root_id].append(task)
    root_ids = [root_id for _tenant_id, root_id in by_root if is_event_id(root_id)]
    rows = store.workflows.tasks(tenant_id, root_ids, ("tenant_id", "event_id", "bot_id", "message"))
    roots = {(row.tenant_id, row.task_id): row for row in rows}
    workflows = []
    for key, tasks in by_root.items():
        task = min(tasks, key=lambda one: states.index(one.state) if one.state in states else len(states))
        root = roots.get(key)
        name = root.name if root else task.name
        arguments = one_line(arguments_text(store.parameters.in_effect(root))) if root else task.arguments
        workflows.append(ListedWorkflow(root_id=key[1], name=name, arguments=arguments, task=task, tasks=len(tasks)))
    return WorkflowPage(workflows, page.next_after)
