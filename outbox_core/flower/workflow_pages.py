"""Read what the tree of a workflow shows, and list the members of a group."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_event_id
from outbox_core.engine.model import dead_letters
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.flower.base import ROWS, Page
from outbox_core.flower.display import COUNTED
from outbox_core.flower.step_rows import steps_of
from outbox_core.flower.timeline import Timeline
from outbox_core.flower.tree import Tree, lone_node
from outbox_core.operations.explain.history import describe_effect
from outbox_core.operations.tasks.latest_steps import with_latest_steps
from outbox_core.operations.tasks.lookup import rows_by_id, with_undone_secrets
from outbox_core.operations.tasks.workflow import member_page, view_workflow
from outbox_core.operations.tasks.workflow.model import BY_URGENCY

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.operations.explain.model import OperatorAction
    from outbox_core.operations.tasks.detail import TaskDetail
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.operations.tasks.workflow import WorkflowView
    from outbox_core.outbox import Outbox

_ACTIONS = (
    dead_letters.AUDIT_REPLAYED,
    dead_letters.AUDIT_DISCARDED,
    dead_letters.AUDIT_CANCELLED,
    dead_letters.AUDIT_SIGNALLED,
    dead_letters.AUDIT_CALLED_AGAIN,
    dead_letters.AUDIT_MADE_DUE,
    dead_letters.AUDIT_TERMINATED,
    dead_letters.AUDIT_WAIT_ENDED,
)
_MAX_AUDITED_TASKS = 10
_MAX_ACTIONS = 10
MAX_LIVE_MEMBERS = 100_000
"""Counting reads each member of a group, so a page with more members is not reloaded automatically."""


def folded_workflow(outbox: Outbox, any_id: str, tenant: str | None) -> WorkflowView | None:
    """Return `outbox.workflow`, with its large groups folded."""
    tenant_id = outbox.tenant(tenant).tenant_id if tenant else None
    if not is_event_id(any_id):
        return None
    return view_workflow(outbox.store, outbox.runtime.limits, any_id, tenant_id, folded=True)


def tree_variables(
    outbox: Outbox, workflow: WorkflowView | None, detail: TaskDetail | None, asked_id: str, *, all_steps: bool
) -> dict[str, Any]:
    """Return the variables of `outbox_workflow.html`. A task without steps or relatives has no `rows`."""
    nodes = list(workflow.nodes) if workflow else []
    if detail and not nodes:
        nodes = [lone_node(detail.task)]
    tasks = {node.id: node.task for node in nodes if node.task}
    if detail:  # A task that was replaced has steps, although its node stands for the replacement.
        tasks.setdefault(detail.task.task_id, detail.task)
    now = outbox.store.maintenance.now()
    rows = rows_by_id(outbox.store, {task.effect_id for task in tasks.values()})
    stored = {row.effect_id: row for row in with_undone_secrets(outbox.store, rows)}
    tasks = {task_id: task for task_id, task in tasks.items() if task.effect_id in stored}
    steps, unread = {}, {}
    for task_id, task in tasks.items():
        effect, earlier = with_latest_steps(outbox.store, stored[task.effect_id])
        steps[task_id] = steps_of(task, effect, now, earlier)
        unread[task_id] = earlier.number
    if workflow is None and not any(steps.values()):
        return {"rows": ()}
    audited = _audited(outbox, list(tasks.values()), detail)
    actions = {
        task_id: _merged(audited.get(task.effect_id, ()), describe_effect(stored[task.effect_id], now).asked)
        for task_id, task in tasks.items()
    }
    return {
        "rows": Tree(nodes, steps, actions, asked_id, all_steps=all_steps, unread=unread).rows(),
        "timeline": Timeline(list(tasks.values()), now),
    }


def _audited(
    outbox: Outbox, tasks: Sequence[StoredTask], detail: TaskDetail | None
) -> dict[str, Sequence[OperatorAction]]:
    """Return the actions in the audit log by effect id, for the page's own task and the first others that have any."""
    found: dict[str, Sequence[OperatorAction]] = {detail.task.effect_id: detail.explanation.asked} if detail else {}
    others = [task for task in tasks if task.effect_id not in found]
    if not others:
        return found
    subjects = (
        outbox.tenant(others[0].tenant_id).part(MongoAuditLog).subjects(_ACTIONS, [task.effect_id for task in others])
    )
    for task in [task for task in others if task.effect_id in subjects][:_MAX_AUDITED_TASKS]:
        with suppress(EffectNotFoundError):  # It has expired meanwhile.
            found[task.effect_id] = outbox.task(task.effect_id).explanation.asked
    return found


def _merged(audited: Sequence[OperatorAction], history: Sequence[OperatorAction]) -> list[OperatorAction]:
    """Return the latest actions, each once. Only the audit log has signals, and its records can be pruned."""
    known = {(action.by, action.why) for action in audited}
    actions = [*audited, *(action for action in history if (action.by, action.why) not in known)]
    return sorted(actions, key=lambda action: action.at or EPOCH)[-_MAX_ACTIONS:]


class MembersPage(Page):
    """The members of a group or chord, or the tasks that a task has called."""

    template = "members"
    section = "tasks"

    def _variables(self) -> dict[str, Any]:
        group_id = self.given("id")
        state = self.given("state")
        start = self.number("after", 0)
        if state and state not in BY_URGENCY:
            raise InvalidInputError(f"state: {state!r:.40} is not the state of a member")
        if start < 0 or not is_event_id(group_id):
            raise InvalidInputError("id must be the id of a group, and after must not be negative")
        tenant_id = self.outbox.tenant(self.given("tenant")).tenant_id if self.given("tenant") else None
        page = member_page(self.outbox.store, group_id, tenant_id, state, slice(start, start + ROWS))
        if page is None:
            raise EffectNotFoundError(f"there is no group {group_id!r:.200}; a finished group expires")
        counts = page.group.counts
        is_live = sum(counts.values()) <= MAX_LIVE_MEMBERS and not counts.keys().isdisjoint(COUNTED)
        after = start + ROWS if start + ROWS < page.total else ""
        return {"page": page, "start": start, "after": after, "refresh": self.auto_refresh if is_live else 0}
