"""Choose the items of a workflow that are shown, and describe them.

Most members of a large group are left out in a view that counts them instead. The undos of a task are put below it, in
place of the calls of `outbox.undo`.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import is_built_in
from outbox_core.engine.workflows.steps import MAX_STEPS
from outbox_core.operations.tasks.model import StoredTask, stored_task
from outbox_core.operations.tasks.undos import read_undos, shows_undos
from outbox_core.operations.tasks.workflow.calls import name_calls
from outbox_core.operations.tasks.workflow.graph import Item
from outbox_core.operations.tasks.workflow.model import (
    BY_URGENCY,
    MAX_NODES,
    MAX_TURNS,
    NEVER,
    NOT_STORED,
    ORDINARY,
    Node,
    WorkflowView,
)
from outbox_core.tasks.display import one_line
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from outbox_core.operations.tasks.store.workflows import MongoWorkflows
    from outbox_core.operations.tasks.undos import UndoSummary
    from outbox_core.operations.tasks.workflow.reading import Records

_MAPS = {"outbox.map": "celery.map", "outbox.starmap": "celery.starmap"}
_ACCUMULATE = "celery.accumulate"
_WILL_NOT_CONTINUE = (TaskState.FAILED, TaskState.RAISED, TaskState.SUCCEEDED)
"""A task that has succeeded holds up the rest only if it raised `Ignore`."""

_NEAR = 10
_MAX_SUCCEEDED = 10
_MAX_CALLS = 20
_MAX_UNSTORED = 30
_MAX_ANCESTORS = 5

_RANKS: dict[str, int] = {TaskState.FAILED: 0, TaskState.CANCELLED: 1, TaskState.RUNNING: 2, TaskState.RETRYING: 2}
"""Unfinished items with a lower rank are chosen first."""
_LAST_RANK = 3

_MAX_UNFOLDED = 10
_MAX_FAILED = 5
_MAX_UNFINISHED = 3
_MAX_RETRIED = 3
_FAILED = (TaskState.FAILED, TaskState.RAISED, TaskState.CANCELLED)

_MAX_UNDONE = 50
_AFTER_CALLS = 2 * MAX_STEPS
"""Above the `call_number` of every step."""


class _Links(NamedTuple):
    """How an item is related to the items that are shown."""

    above: Item | None = None
    """The nearest shown item that encloses it."""
    before: Item | None = None
    """The nearest shown item that it follows."""
    skipped: int = 0
    """How many steps after `before` are left out for lack of room."""


def show(items: list[Item], records: Records, now: datetime, default_queue: str) -> WorkflowView:
    """Return the view of items that are in display order."""
    visible = [item for item in items if not _is_hidden(item) or item.id == records.asked_id]
    chosen = set(visible) if len(visible) <= MAX_NODES else _choose(visible, records.asked_id) & set(visible)
    shown = [item for item in visible if item in chosen]
    tasks = _read(shown, records, now, default_queue)
    nodes: dict[Item, Node] = {}
    for item, links in _link(items, chosen).items():
        nodes[item] = _node(item, links, nodes, tasks.get(item))
    return WorkflowView(
        tenant_id=records.tenant_id,
        root_id=nodes[shown[0]].id,
        now=now,
        nodes=tuple(nodes.values()),
        more=len(visible) - len(shown) + sum(item.unread for item in items),
        exact=records.exact,
    )


def show_apart(items: list[Item], records: Records, now: datetime, default_queue: str) -> list[Node]:
    """Return the nodes of items, without their relations."""
    tasks = _read(items, records, now, default_queue)
    return [_node(item, _Links(), {}, tasks.get(item)) for item in items]


def _read(items: list[Item], records: Records, now: datetime, default_queue: str) -> dict[Item, StoredTask]:
    """Read the names of the calls among the items, and return the stored tasks."""
    name_calls(items, records)
    stored = sorted((item for item in items if item.stored), key=lambda item: not item.stuck)
    records.read_details(item.id for item in stored)
    tasks = {item: stored_task(records.tasks[item.id], now, default_queue=default_queue) for item in stored}
    waits = {item.parent: item.waits_for for item in items if item.waits_for}  # The details have no steps.
    return {
        item: replace(task, waits_for=waits[item.id]) if task.waits_for and item.id in waits else task
        for item, task in tasks.items()
    }


def _link(items: list[Item], chosen: set[Item]) -> dict[Item, _Links]:
    """Return the links of the chosen items. An item that is left out passes its own on to those that refer to it."""
    shown: dict[Item, _Links] = {}
    left_out: dict[Item | None, _Links] = {}
    no_links = _Links()
    for item in items:
        above = item.above
        if above not in chosen:
            above = left_out.get(above, no_links).above
        before = item.before
        skipped = 0
        if before not in chosen:
            inherited = left_out.get(before, no_links)
            before = inherited.before
            skipped = inherited.skipped
        if item in chosen:
            shown[item] = _Links(above, before, skipped)
        elif _is_hidden(item):
            left_out[item] = _Links(above, before, skipped)
        else:
            left_out[item] = _Links(above, before, skipped + 1)
    return shown


def _node(item: Item, links: _Links, earlier: dict[Item, Node], task: StoredTask | None) -> Node:
    parent = earlier[links.above] if links.above else None
    name = item.step or one_line(_MAPS.get(item.name, item.name))
    if not name and item.kind != "task":
        name = item.kind
    has_ended_for_good = item.state == TaskState.CANCELLED or (task is not None and task.undone)
    is_stuck = item.stuck and not has_ended_for_good and all(one.is_awaited for one in _upwards_from(item))
    is_failed_undo = bool(item.undo_of) and item.state == TaskState.FAILED
    return Node(
        id=item.alias or item.id,
        kind=item.kind,
        name=name,
        state=str(item.state),
        depth=parent.depth + 1 if parent else 0,
        after=(earlier[links.before].id,) if links.before else (),
        task=task,
        note=_note(item, links.skipped),
        stuck=is_stuck,
        needs_operator=is_failed_undo or (is_stuck and item.state in _WILL_NOT_CONTINUE),
        parent=parent.id if parent else "",
        has_id=item.has_id,
        step=item.step,
        is_started_call=item.is_started_call,
        counts=item.counts,
        is_folded=item.is_folded,
        undo_of=item.undo_of,
        role=item.role if item.before else "",
        turn=item.turn,
        is_missing=item.is_missing,
    )


def _note(item: Item, skipped: int) -> str:
    parts = [item.role, item.note]
    if skipped:
        noun = "step" if skipped == 1 else "steps"
        parts.append(f"after {skipped:,} {noun} not shown")
    note = "; ".join(part for part in parts if part)
    return note if item.undo_of else one_line(note)  # The command that retries an undo must stay whole.


def _is_hidden(item: Item) -> bool:
    is_internal = item.name == _ACCUMULATE or is_built_in(item.name) or item.calls_undos
    return is_internal and not item.stuck


def _choose(items: list[Item], asked_id: str) -> set[Item]:
    """Keep the asked id, both ends, and what has not succeeded, each with the groups that it is in."""
    asked = [item for item in items if asked_id in (item.id, item.alias)]
    chosen: set[Item] = set()
    urgent = (*asked, *_top_level_sample(items), *_unfinished(items), *_last_calls(items))
    for item in (*urgent, *_sample_of_rest(items), *_last_turns(items, asked)):
        path = _with_ancestors(item, chosen)
        if len(chosen) + len(path) > MAX_NODES:
            break
        chosen.update(path)
    return chosen


def _top_level_sample(items: list[Item]) -> list[Item]:
    """Return both ends of the top level, and its first items that have not succeeded."""
    top = [item for item in items if item.above is None]
    not_succeeded = [item for item in top if item.state != TaskState.SUCCEEDED]
    return [top[0], top[-1], *not_succeeded[:_NEAR]]


def _unfinished(items: list[Item]) -> list[Item]:
    """Return the items that are stuck, or are stored and have not succeeded, the most urgent first."""
    unfinished = [item for item in items if item.stuck or (item.stored and item.state != TaskState.SUCCEEDED)]
    return sorted(unfinished, key=lambda item: _RANKS.get(item.state, _LAST_RANK))


def _last_calls(items: list[Item]) -> list[Item]:
    """Return the last chords that tasks have started, each with its first member."""
    chords = [item for item in items if item.kind == "chord" and item.parent]
    return [one for chord in chords[-_MAX_CALLS:] for one in (chord, *islice(chord.members, 1))]


def _last_turns(items: list[Item], asked: list[Item]) -> list[Item]:
    """Return the last chords of loops, and then their members. Those of the asked chord and the latest come first."""
    chords = [item for item in items if item.turn][-MAX_TURNS:]
    opened = [*(item for item in asked if item.turn), *reversed(chords)]
    return [*chords, *(member for chord in opened for member in chord.members)]


def _sample_of_rest(items: list[Item]) -> list[Item]:
    """Return the first items that are not stored, and the last that have succeeded."""
    rest = [item for item in items if not item.stuck]
    unstored = [item for item in rest if item.state in {NOT_STORED, NEVER, ORDINARY}]
    succeeded = [item for item in rest if item.state == TaskState.SUCCEEDED]
    return [*unstored[:_MAX_UNSTORED], *succeeded[-_MAX_SUCCEEDED:]]


def _with_ancestors(item: Item, chosen: set[Item]) -> list[Item]:
    """Return an item and the nearest items that enclose it, up to one that is chosen already."""
    path = [item]
    above = item.above
    while above and above not in chosen and len(path) <= _MAX_ANCESTORS:
        path.append(above)
        above = above.above
    return path


def fold(items: list[Item], asked_id: str) -> list[Item]:
    """Return the items, which are in display order, without the folded members and all that is below those."""
    asked = {one for item in items if asked_id in (item.id, item.alias) for one in _upwards_from(item)}
    folded: set[Item] = set()
    for item in items:
        if item.above in folded:
            folded.add(item)
        if item not in folded and len(item.members) > _MAX_UNFOLDED:
            kept = _most_urgent(item)
            item.is_folded = True
            for current, steps in item.members.items():
                if current not in kept and asked.isdisjoint(steps):
                    folded.update(steps)
    return [item for item in items if item not in folded]


def by_urgency(group: Item) -> list[Item]:
    """Return a group's members with the failed ones first and the succeeded ones last."""
    return sorted(group.members, key=lambda member: BY_URGENCY.index(member.state) if member.state in BY_URGENCY else 0)


def _most_urgent(group: Item) -> list[Item]:
    """Return the first members that have failed, that have not finished, and that have succeeded after a retry."""
    members = [member for member in by_urgency(group) if member.state != TaskState.SUCCEEDED or member.ignored]
    failed = [member for member in members if member.state in _FAILED]
    unfinished = [member for member in members if member.state not in _FAILED and member.started]
    retried = [member for member in group.members if member.state == TaskState.SUCCEEDED and member.was_retried]
    return [*failed[:_MAX_FAILED], *unfinished[:_MAX_UNFINISHED], *retried[:_MAX_RETRIED]]


def _upwards_from(item: Item | None) -> Iterator[Item]:
    while item is not None:
        yield item
        item = item.above


def add_undos(items: dict[str, Item], records: Records, reads: MongoWorkflows, now: datetime) -> None:
    """Add the undos of the asked task, and of the first others that have any. Undone tasks come first."""
    tasks = [task for task in records.tasks.values() if shows_undos(task)]
    tasks.sort(key=lambda task: (task.task_id != records.asked_id, not task.undone_by))
    callers = set()
    for task in tasks[:_MAX_UNDONE]:
        if undos := read_undos(reads, records.tenant_id, task.task_id, now):
            _place(items, task.task_id, undos)
            callers.add(task.undone_by)
    callers.discard("")
    for item in items.values():
        item.calls_undos = item.id in callers or (item.kind == "chord" and item.parent in callers)


def _place(items: dict[str, Item], task_id: str, undos: Sequence[UndoSummary]) -> None:
    for number, undo in enumerate(undos, _AFTER_CALLS):
        item = items.get(undo.task_id)
        if item is None:
            item = Item(f"#{len(items)}", name=undo.name, state=undo.state, started=True, has_id=False)
            items[item.id] = item
        item.parent = task_id
        item.group = ""
        item.after = ""
        item.call_number = number
        item.undo_of = undo.step
        item.note = undo.note
