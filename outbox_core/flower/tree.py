"""Arrange a workflow's tasks, their steps and operators' actions as the rows of one tree."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from heapq import merge
from operator import itemgetter
from typing import TYPE_CHECKING

from outbox_core.engine.model.order import EPOCH
from outbox_core.operations.tasks.workflow import Node

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.flower.step_rows import Step
    from outbox_core.operations.explain.model import OperatorAction
    from outbox_core.operations.tasks.model import StoredTask

_OPEN = ("waiting", "held")
_MAX_STEPS = 20
_MAX_INNER_STEPS = 5
"""The limit for a task that another has called, unless the page is about it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A row of the tree, which the template `outbox_workflow.html` shows according to its `kind`.

    A "node" is a task, group or chord, and a "step" has the `node` of its chord if it is a call. An "action" is an
    operator's. "earlier" stands for the `count` first steps of a node, and "folded" for its members that are left out.
    """

    kind: str
    depth: int
    node: Node | None = None
    step: Step | None = None
    action: OperatorAction | None = None
    count: int = 0
    is_explained: bool = False
    """Whether a step below a task shows its error or its wait."""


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


def _explains(steps: Sequence[Step], task: StoredTask) -> bool:
    if task.waits_for:
        return any(step.state in _OPEN for step in steps)
    return any(step.error and (step.label == task.error_step or step.error == task.error) for step in steps)


class Tree:
    """`steps` and `actions` are by task id. With `all_steps`, no step of the task `asked_id` is left out."""

    def __init__(
        self,
        nodes: Sequence[Node],
        steps: Mapping[str, Sequence[Step]],
        actions: Mapping[str, Sequence[OperatorAction]],
        asked_id: str,
        *,
        all_steps: bool,
    ) -> None:
        self._steps = steps
        self._actions = actions
        self._asked_id = asked_id
        self._all_steps = all_steps
        self._children: defaultdict[str, list[Node]] = defaultdict(list)
        for node in nodes:
            self._children[node.parent].append(node)

    def rows(self) -> list[Row]:
        """Return the rows in display order."""
        return [row for root in self._children[""] for row in self._node_rows(root, 0)]

    def _node_rows(self, node: Node, depth: int) -> list[Row]:
        inner = self._task_rows(node, depth + 1) if node.kind == "task" else self._member_rows(node, depth + 1)
        is_explained = _explains(self._steps.get(node.id, ()), node.task) if node.task else False
        return [Row(kind="node", depth=depth, node=node, is_explained=is_explained), *inner]

    def _member_rows(self, group: Node, depth: int) -> list[Row]:
        rows = [row for member in self._children[group.id] for row in self._node_rows(member, depth)]
        return [*rows, *self._folded_rows(group, depth)]

    def _folded_rows(self, node: Node, depth: int) -> list[Row]:
        return [Row(kind="folded", depth=depth, node=node, count=sum(node.counts.values()))] if node.is_folded else []

    def _task_rows(self, task: Node, depth: int) -> list[Row]:
        """Return a task's steps in order, with its other calls and the actions among them by time, then its undos."""
        steps = self._steps.get(task.id, ())
        labels = {step.label for step in steps}
        calls = {child.step: child for child in self._children[task.id] if child.step in labels}
        others = [child for child in self._children[task.id] if calls.get(child.step) is not child]
        undos = [child for child in others if child.undo_of]
        others = [child for child in others if not child.undo_of]
        shown = self._shown_steps(task, steps, calls)
        left_out = len(steps) - len(shown)
        rows = [Row(kind="earlier", depth=depth, node=task, count=left_out)] if left_out else []
        step_rows = [(step.began or step.ended or EPOCH, self._step_rows(step, calls, depth)) for step in shown]
        action_rows = [
            (action.at or EPOCH, [Row(kind="action", depth=depth, action=action)])
            for action in self._actions.get(task.id, ())
        ]
        for _time, some in merge(step_rows, self._called_rows(others, depth), action_rows, key=itemgetter(0)):
            rows += some
        undo_rows = [row for undo in undos for row in self._node_rows(undo, depth)]
        return [*rows, *self._folded_rows(task, depth), *undo_rows]

    def _shown_steps(self, task: Node, steps: Sequence[Step], calls: Mapping[str, Node]) -> list[Step]:
        """Return the last steps, and the earlier ones that are open or lead to the task that the page is about."""
        is_asked = task.id == self._asked_id
        if is_asked and self._all_steps:
            return list(steps)
        limit = _MAX_STEPS if is_asked or not task.parent else _MAX_INNER_STEPS
        leading = {label for label, call in calls.items() if self._contains_asked(call)}
        earlier = [step for step in steps[:-limit] if step.state in _OPEN or step.label in leading]
        return [*earlier[:limit], *steps[-limit:]]

    def _contains_asked(self, node: Node) -> bool:
        return node.id == self._asked_id or any(map(self._contains_asked, self._children[node.id]))

    def _step_rows(self, step: Step, calls: Mapping[str, Node], depth: int) -> list[Row]:
        call = calls.get(step.label)
        members = self._member_rows(call, depth + 1) if call else []
        return [Row(kind="step", depth=depth, step=step, node=call), *members]

    def _called_rows(self, nodes: Sequence[Node], depth: int) -> Iterator[tuple[datetime, list[Row]]]:
        """Yield the rows of each node with the time of its call. A chain's later steps keep that of its first."""
        time = EPOCH
        for node in nodes:
            rows = self._node_rows(node, depth)
            if not node.after:
                tasks = [row.node.task for row in rows if row.node and row.node.task]
                time = next((task.created_at for task in tasks if task.created_at), time)
            yield time, rows
