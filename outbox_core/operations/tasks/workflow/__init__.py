"""Show the chain, group, chord or calling task that an id belongs to, and what it waits for."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.states import State
from outbox_core.engine.store.workers import only_default_queue
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.operations.explain.waiting import Fault
from outbox_core.operations.tasks.detail import task_detail
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.operations.tasks.workflow.calls import name_repeated_calls
from outbox_core.operations.tasks.workflow.graph import build_graph
from outbox_core.operations.tasks.workflow.model import MemberPage, Node, WorkflowView
from outbox_core.operations.tasks.workflow.outline import outline
from outbox_core.operations.tasks.workflow.reading import read_workflow
from outbox_core.operations.tasks.workflow.showing import add_undos, by_urgency, fold, show, show_apart
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.common.limits import Limits
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.tasks.workflow.graph import Item
    from outbox_core.operations.tasks.workflow.reading import Records

__all__ = ["MemberPage", "Node", "WorkflowView", "member_page", "view_workflow"]

_MAX_EXPLAINED = 3
_NOT_STARTED = (TaskState.WAITING, TaskState.PAUSED)


def view_workflow(
    store: Store, limits: Limits, any_id: str, tenant_id: str | None, *, folded: bool = False
) -> WorkflowView | None:
    """Return the workflow that an id belongs to, or None if it is in none.

    If it is `folded`, a large group has only its most urgent members, and `more` does not count the others.
    """
    records = read_workflow(store, any_id, tenant_id)
    if records is None:
        return None
    now = store.maintenance.now()
    items = _items(store, records, now)
    if len(items) <= 1:
        return None
    if folded:
        items = fold(items, any_id)
    view = show(items, records, now, only_default_queue(store.workers))
    explained = [node.id for node in view.nodes if node.task and _is_awaited(node)][:_MAX_EXPLAINED]
    nodes = tuple(_with_reason(store, limits, node) if node.id in explained else node for node in view.nodes)
    return replace(view, nodes=nodes)


def member_page(store: Store, group_id: str, tenant_id: str | None, state: str, part: slice) -> MemberPage | None:
    """Return a part of a group's members, or of the tasks that a task has called, the most urgent first.

    An empty `state` selects all of them. Returns None if the id is unknown.
    """
    records = read_workflow(store, group_id, tenant_id)
    if records is None:
        return None
    now = store.maintenance.now()
    group = next((item for item in _items(store, records, now) if group_id in (item.id, item.alias)), None)
    if group is None:
        return None
    members = [member for member in by_urgency(group) if state in ("", member.state)]
    node, *nodes = show_apart([group, *members[part]], records, now, only_default_queue(store.workers))
    return MemberPage(tenant_id=records.tenant_id, group=node, members=nodes, total=len(members))


def _items(store: Store, records: Records, now: datetime) -> list[Item]:
    if any(task.state == State.CLAIMED for task in records.tasks.values()):
        records.note_started(store.part(MongoSearch).started(now))
    items = build_graph(records, now)
    name_repeated_calls(items.values(), records)
    add_undos(items, records, store.part(MongoWorkflows), now)
    return outline(items, records)


def _is_awaited(node: Node) -> bool:
    return node.stuck or (bool(node.undo_of) and node.state in _NOT_STARTED)


def _with_reason(store: Store, limits: Limits, node: Node) -> Node:
    """Add to the note of a task that holds up the rest why it has not run."""
    if node.task is None or node.task.state not in _NOT_STARTED:
        return node
    try:
        reasons = task_detail(store, limits, node.task.effect_id, None).reasons
    except (EffectNotFoundError, InvalidInputError):  # It has expired meanwhile, or is malformed.
        return node
    faults = [reason for reason in reasons if isinstance(reason, Fault)]
    note = "; ".join(filter(None, (node.note, *(faults or reasons)[:1])))
    return replace(node, note=note, needs_operator=bool(faults))
