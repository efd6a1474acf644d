"""Arrange a workflow's tasks, their steps and operators' actions as the rows of one tree."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from heapq import merge
from itertools import dropwhile, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING
from zlib import crc32

from outbox_core.engine.model.order import EPOCH
from outbox_core.flower.turn_rows import Turn, with_turns
from outbox_core.operations.tasks.model import NEVER
from outbox_core.operations.tasks.workflow import Node
from outbox_core.operations.tasks.workflow.model import MAX_TURNS
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.flower.step_rows import Step
    from outbox_core.operations.explain.model import OperatorAction
    from outbox_core.operations.tasks.model import StoredTask

_OPEN = ("suspended", "running", "held")
_ENDED = (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.RAISED, TaskState.CANCELLED)
_MAX_STEPS = 20
_MAX_INNER_STEPS = 5
"""The limit for a task that another has called, unless the page is about it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A row of the tree, which the template `outbox_workflow.html` shows according to its `kind`.

    A "node" is a task, group or chord. A "step" that is a call has the `node` of its chord, and `count` rows for its
    members. A "turn" has a `step` that sums up one pass through a loop. An "action" is an operator's. "earlier" stands
    for the `count` first steps of a node, "unread" for those before them that no page shows, and "folded" for its
    members that are left out.
    """

    kind: str
    depth: int
    node: Node | None = None
    step: Step | None = None
    action: OperatorAction | None = None
    count: int = 0
    task_id: str = ""
    """The task that a step belongs to."""
    is_explained: bool = False
    """Whether a step below a task shows its error or its wait."""
    fold_id: str = ""
    """The same for the row of a turn and the rows that it opens to."""
    is_open: bool = False


def lone_node(task: StoredTask) -> Node:
    """Return the only node of a task that is in no canvas and has called nothing."""
    return Node(
        id=task.task_id,
        kind="task",
        name=task.name,
        state=task.state,
        depth=0,
        after=(),
        task=task,
        note="",
        stuck=False,
    )


def finished(counts: Mapping[str, int]) -> int:
    """Return how many of the counted tasks have ended, with or without success."""
    return sum(counts.get(state, 0) for state in _ENDED)


def current_counts(rows: Sequence[Row], asked_id: str, *, is_whole: bool) -> Counter[str]:
    """Count by state the tasks of the outermost open groups below the asked id, or else those of its canvas."""
    own = list(dropwhile(lambda row: not row.node or row.node.id != asked_id, rows))
    by_depth: defaultdict[int, Counter[str]] = defaultdict(Counter)
    for row in (*own[:1], *takewhile(lambda row: row.depth > own[0].depth, own[1:])):
        if row.node and row.node.state != NEVER and _has_open_members(row, row.node.counts):
            by_depth[row.depth + (row.node.kind == "task")].update(row.node.counts)
    if by_depth:
        return by_depth[min(by_depth)]
    counts: Counter[str] = Counter()
    if is_whole and not (own and own[0].depth):
        for node in (row.node for row in rows if row.node and not row.depth):
            counts.update([node.state] if node.kind == "task" else node.counts)
    return counts if counts.total() > 1 else Counter()


def _has_open_members(row: Row, counts: Mapping[str, int]) -> bool:
    if row.kind == "folded" or (row.step and row.step.state in {"succeeded", "caught", "not finished"}):
        return False
    if row.step and row.step.is_beside:
        return False
    return sum(counts.values()) > max(1, counts.get(TaskState.SUCCEEDED, 0))


def _with_members(step: Step, call: Node | None) -> Step:
    """Show a call as running while its members run, and between two of them, as under a rate limit."""
    counts = call.counts if call and step.state == "suspended" else {}
    is_running = TaskState.RUNNING in counts or (TaskState.WAITING in counts and finished(counts))
    return replace(step, state="running") if is_running else step


def _explains(steps: Sequence[Step], task: StoredTask) -> bool:
    if task.waits_for:
        return any(step.state in _OPEN for step in steps)
    return any(step.error and (step.label == task.error_step or step.error == task.error) for step in steps)


def _steps_in(part: Step | Turn) -> Sequence[Step]:
    return part.steps if isinstance(part, Turn) else (part,)


def _is_open(part: Step | Turn) -> bool:
    return not part.is_settled if isinstance(part, Turn) else part.state in {*_OPEN, "in progress"}


def _start(part: Step | Turn) -> datetime:
    first = _steps_in(part)[0]
    return first.began or first.ended or EPOCH


class Tree:
    """`steps`, `actions` and `unread` are by task id. With `all_steps`, no step of the task `asked_id` is left out.

    `unread` counts the steps of a long workflow that precede its `steps`.
    """

    def __init__(
        self,
        nodes: Sequence[Node],
        steps: Mapping[str, Sequence[Step]],
        actions: Mapping[str, Sequence[OperatorAction]],
        asked_id: str,
        *,
        all_steps: bool,
        unread: Mapping[str, int],
    ) -> None:
        self._unread = unread
        self._steps = steps
        self._actions = actions
        self._asked_id = asked_id
        self._all_steps = all_steps
        self._children: defaultdict[str, list[Node]] = defaultdict(list)
        self._links: defaultdict[str, list[Node]] = defaultdict(list)
        """The links of each node, with the later steps of those that are chains."""
        for node in nodes:
            is_linked = node.parent and (node.role or self._links[node.parent])
            (self._links if is_linked else self._children)[node.parent].append(node)

    def rows(self) -> list[Row]:
        """Return the rows in display order."""
        return self._rows_of(self._children[""], 0)

    def _node_rows(self, node: Node, depth: int) -> list[Row]:
        inner = self._task_rows(node, depth + 1) if node.kind == "task" else self._member_rows(node, depth + 1)
        is_explained = _explains(self._steps.get(node.id, ()), node.task) if node.task else False
        links = self._rows_of(self._links[node.id], depth + 1)
        return [Row(kind="node", depth=depth, node=node, is_explained=is_explained), *inner, *links]

    def _member_rows(self, group: Node, depth: int) -> list[Row]:
        return [*self._rows_of(self._children[group.id], depth), *self._folded_rows(group, depth)]

    def _rows_of(self, nodes: Sequence[Node], depth: int) -> list[Row]:
        return [row for node in nodes for row in self._node_rows(node, depth)]

    def _folded_rows(self, node: Node, depth: int) -> list[Row]:
        return [Row(kind="folded", depth=depth, node=node, count=sum(node.counts.values()))] if node.is_folded else []

    def _task_rows(self, task: Node, depth: int) -> list[Row]:
        """Return a task's steps in order, with its other calls and the actions among them by time, then its undos."""
        steps = self._steps.get(task.id, ())
        chord_ids = {step.chord_id for step in steps}
        calls = {child.id: child for child in self._children[task.id] if child.step and child.id in chord_ids}
        others = [child for child in self._children[task.id] if child.id not in calls]
        undos = [child for child in others if child.undo_of]
        others = [child for child in others if not child.undo_of]
        shown = self._shown_parts(task, [_with_members(step, calls.get(step.chord_id)) for step in steps], calls)
        left_out = len(steps) - sum(len(_steps_in(part)) for part in shown)
        counts = {"unread": self._unread.get(task.id, 0), "earlier": left_out}
        rows = [Row(kind=kind, depth=depth, node=task, count=count) for kind, count in counts.items() if count]
        step_rows = [(_start(part), self._part_rows(task, part, calls, depth)) for part in shown]
        action_rows = [
            (action.at or EPOCH, [Row(kind="action", depth=depth, action=action)])
            for action in self._actions.get(task.id, ())
        ]
        for _time, some in merge(step_rows, self._called_rows(others, depth), action_rows, key=itemgetter(0)):
            rows += some
        return [*rows, *self._folded_rows(task, depth), *self._rows_of(undos, depth)]

    def _shown_parts(self, task: Node, steps: Sequence[Step], calls: Mapping[str, Node]) -> list[Step | Turn]:
        """Return the last steps and turns, and the earlier ones that are open or lead to the page's own task."""
        is_asked = task.id == self._asked_id
        parts: list[Step | Turn] = list(steps)
        limit = _MAX_INNER_STEPS
        if is_asked or not task.parent:
            if not self._unread.get(task.id):  # The turns could not be numbered.
                parts = with_turns(steps, is_running=task.state == TaskState.RUNNING)
            limit = _MAX_STEPS + min(MAX_TURNS, sum(isinstance(part, Turn) for part in parts))
        if is_asked and self._all_steps:
            return parts
        earlier = [part for part in parts[:-limit] if _is_open(part) or self._leads_to_asked(part, calls)]
        return [*earlier[:limit], *parts[-limit:]]

    def _leads_to_asked(self, part: Step | Turn, calls: Mapping[str, Node]) -> bool:
        return any(self._contains_asked(calls[one.chord_id]) for one in _steps_in(part) if one.chord_id in calls)

    def _contains_asked(self, node: Node) -> bool:
        below = (*self._children[node.id], *self._links[node.id])
        return node.id == self._asked_id or any(map(self._contains_asked, below))

    def _part_rows(self, task: Node, part: Step | Turn, calls: Mapping[str, Node], depth: int) -> list[Row]:
        if not isinstance(part, Turn):
            return self._step_rows(task, part, calls, depth)
        is_open = not part.is_settled or self._leads_to_asked(part, calls)
        steps = [row for step in part.steps for row in self._step_rows(task, step, calls, depth + 1)]
        rows = [Row(kind="turn", depth=depth, step=part.summary, is_open=is_open), *steps]
        if any(row.fold_id for row in steps):  # It has the turns of the page's own task, and folds cannot be nested.
            return rows
        fold_id = f"turn-{crc32(repr((task.id, part.steps[0].label)).encode())}"
        return [replace(row, fold_id=fold_id) for row in rows]

    def _step_rows(self, task: Node, step: Step, calls: Mapping[str, Node], depth: int) -> list[Row]:
        call = calls.get(step.chord_id)
        members = self._member_rows(call, depth + 1) if call else []
        links = self._rows_of(self._links[call.id], depth + 1) if call else []
        own = Row(kind="step", depth=depth, step=step, node=call, count=len(members), task_id=task.id)
        return [own, *members, *links]

    def _called_rows(self, nodes: Sequence[Node], depth: int) -> Iterator[tuple[datetime, list[Row]]]:
        """Yield the rows of each node with the time of its call. A chain's later steps keep that of its first."""
        time = EPOCH
        for node in nodes:
            rows = self._node_rows(node, depth)
            if not node.after:
                tasks = [row.node.task for row in rows if row.node and row.node.task]
                time = next((task.created_at for task in tasks if task.created_at), time)
            yield time, rows
