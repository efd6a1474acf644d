"""Choose the items of a workflow that are shown, and describe them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.operations.tasks.model import stored_task
from outbox_core.operations.tasks.workflow.model import MAX_NODES, NEVER, NOT_STORED, ORDINARY, Node, WorkflowView
from outbox_core.tasks.display import one_line
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.operations.tasks.workflow.graph import Item
    from outbox_core.operations.tasks.workflow.reading import Records

_MAPS = {"outbox.map": "celery.map", "outbox.starmap": "celery.starmap"}
_ACCUMULATE = "celery.accumulate"
_WILL_NOT_CONTINUE = (TaskState.FAILED, TaskState.RAISED, TaskState.CANCELLED, TaskState.SUCCEEDED)
"""A task that has succeeded holds up the rest only if it raised `Ignore`."""

_NEAR = 10
_MAX_SUCCEEDED = 10
_MAX_UNSTORED = 30
_MAX_ANCESTORS = 5


def show(items: list[Item], records: Records, now: datetime) -> WorkflowView:
    """Return the view of items that are in display order."""
    visible = [item for item in items if not _is_hidden(item) or item.id == records.asked_id]
    chosen = set(visible) if len(visible) <= MAX_NODES else _choose(visible, records.asked_id)
    shown = [item for item in visible if item in chosen]
    records.read_details(item.id for item in sorted(shown, key=lambda one: not one.stuck) if item.stored)
    nodes: dict[Item, Node] = {}
    enclosing: dict[Item | None, Item | None] = {}
    latest: dict[Item | None, tuple[Item | None, int]] = {}
    for item in items:
        above = item.above if item.above in chosen else enclosing.get(item.above)
        before, skipped = (item.before, 0) if item.before in chosen else latest.get(item.before, (None, 0))
        if item not in chosen:
            enclosing[item] = above
            latest[item] = (before, skipped + (not _is_hidden(item)))
            continue
        gap = f"after {skipped:,} step{'s' * (skipped != 1)} not shown" if skipped else ""
        nodes[item] = Node(
            id=item.alias or item.id,
            kind=item.kind,
            name=one_line(_MAPS.get(item.name, item.name)) or ("" if item.kind == "task" else item.kind),
            state=str(item.state),
            depth=nodes[above].depth + 1 if above else 0,
            after=(nodes[before].id,) if before else (),
            task=stored_task(records.tasks[item.id], now) if item.stored else None,
            note=one_line("; ".join(filter(None, (item.role, item.note, gap)))),
            stuck=item.stuck,
            needs_operator=item.stuck and item.state in _WILL_NOT_CONTINUE,
            parent=nodes[above].id if above else "",
            has_id=item.has_id,
        )
    return WorkflowView(
        tenant_id=records.tenant_id,
        root_id=nodes[shown[0]].id,
        now=now,
        nodes=tuple(nodes.values()),
        more=len(visible) - len(shown) + sum(item.unread for item in items),
        exact=records.exact,
    )


def _is_hidden(item: Item) -> bool:
    return (item.name == _ACCUMULATE or is_built_in(item.name)) and not item.stuck


def _choose(items: list[Item], asked_id: str) -> set[Item]:
    """Keep the asked id, both ends, and what has not succeeded, each with the groups that it is in."""
    top = [item for item in items if item.above is None]
    unstored = [item for item in items if item.state in {NOT_STORED, NEVER, ORDINARY} and not item.stuck]
    succeeded = [item for item in items if item.state == TaskState.SUCCEEDED and not item.stuck]
    unfinished = [item for item in items if item.stuck or (item.stored and item.state != TaskState.SUCCEEDED)]
    order = {TaskState.FAILED: 0, TaskState.CANCELLED: 1, TaskState.RUNNING: 2, TaskState.RETRYING: 2}
    ranks = {state.value: rank for state, rank in order.items()}
    wanted = (
        *(item for item in items if asked_id in (item.id, item.alias)),
        top[0],
        top[-1],
        *[item for item in top if item.state != TaskState.SUCCEEDED][:_NEAR],
        *sorted(unfinished, key=lambda item: ranks.get(item.state, 3)),
        *unstored[:_MAX_UNSTORED],
        *succeeded[-_MAX_SUCCEEDED:],
    )
    chosen: set[Item] = set()
    for item in wanted:
        path = [item]
        while path[-1].above and path[-1].above not in chosen and len(path) <= _MAX_ANCESTORS:
            path.append(path[-1].above)
        if len(chosen) + len(path) > MAX_NODES:
            break
        chosen.update(path)
    return chosen
