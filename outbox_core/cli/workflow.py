"""A workflow as an indented tree."""

from __future__ import annotations

import textwrap
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.terminal import printable
from outbox_core.operations.tasks.workflow.turns import by_turn
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.operations.tasks.workflow import Node, WorkflowView

_WIDTH = 80
_STATE_WIDTH = 13
_MAX_DEPTH = 8
_MAX_DETAIL_LINES = 3


def workflow_lines(view: WorkflowView, asked_id: str) -> list[str]:
    """Return one line for each node, and its remarks below it. Only an id or a command exceeds 80 columns."""
    nodes = _with_turns_folded(view.nodes, asked_id)
    lines = [line for node in nodes for line in _node_lines(node, asked_id)]
    if len(nodes) < len(view.nodes):
        lines.append("To see the tasks of a turn, run `outbox tasks show` with its id.")
    if view.more or not view.exact:
        lines.append(f"{'' if view.exact else 'At least '}{view.more:,} more not shown.")
    return lines


def _with_turns_folded(nodes: Sequence[Node], asked_id: str) -> list[Node]:
    """Replace the calls of each turn of a loop by one node, if they have all succeeded and none was asked for."""
    turns: dict[str, tuple[str, int] | None] = {}  # The caller and the number of each node's outermost turn.
    for node in nodes:
        own_turn = (node.parent, node.turn) if node.turn else None
        turns[node.id] = turns.get(node.parent) or own_turn
    shown: list[Node] = []
    for turn, own in by_turn(nodes, [turns[node.id] for node in nodes]):
        is_folded = turn and all(node.state == TaskState.SUCCEEDED and node.id != asked_id for node in own)
        shown += [_turn_node(own)] if is_folded else own
    return shown


def _turn_node(turn: Sequence[Node]) -> Node:
    first = turn[0]
    tasks = sum(sum(node.counts.values()) for node in turn if node.parent == first.parent)
    return replace(first, name=f"turn {first.turn} ({tasks:,} {'task' if tasks == 1 else 'tasks'})", step="", note="")


def _node_lines(node: Node, asked_id: str) -> list[str]:
    indent = "  " * min(node.depth, _MAX_DEPTH)
    margin = " " * _STATE_WIDTH + indent + "  "
    method = "step.start" if node.is_started_call else "step.call"
    name = _one_line(f"{node.step} ({method})" if node.step else node.name) or "(unknown)"
    if node.step and node.turn:
        name = f"turn {node.turn}: {name}"
    if node.undo_of:
        name = _one_line(f"undo of {node.undo_of!r}: {node.name}")
    shown_id = _one_line(node.id) if node.has_id else "(no id yet)"
    start = f"{node.label:<{_STATE_WIDTH}}{indent}"
    column = _WIDTH - max(len(shown_id), 36)
    if len(start) + len(name) < column:
        lines = [f"{start}{name}".ljust(column) + shown_id]
    else:
        lines = textwrap.wrap(name, _WIDTH, initial_indent=start, subsequent_indent=margin, break_on_hyphens=False)
        lines.append(" " * max(0, column) + shown_id)
    marks = ["the id you asked for"] if node.id == asked_id else []
    if node.stuck:
        marks.append("the rest waits for this" if node.on_time else "STUCK: the rest waits for this")
    if marks:
        lines += _wrapped(f"^ {'; '.join(marks)}", margin)
    remark = _wrapped(_remark(node.task), margin) if node.task else []
    if node.undo_of and node.needs_operator:  # Its note has a command, which must stay whole to be copied.
        return [*lines, *remark, margin + _one_line(node.note)]
    return [*lines, *_wrapped(node.note, margin), *remark]


def _remark(task: StoredTask) -> str:
    """Return why a task has failed or what it waits for."""
    if task.error_step:
        return f"in the step {task.error_step!r}: {task.error}"
    if task.held_at:
        return f"{task.waits_for}, but its workflow has changed, so it is held at {task.held_at}"
    return task.error or task.waits_for


def _wrapped(text: str, margin: str) -> list[str]:
    """Wrap between words, so that an id stays whole. Only a word that is longer than any line is broken."""
    return textwrap.wrap(
        _one_line(text),
        _WIDTH,
        initial_indent=margin,
        subsequent_indent=margin,
        break_on_hyphens=False,
        max_lines=_MAX_DETAIL_LINES,
        placeholder=" …",
    )


def _one_line(text: str) -> str:
    return printable(" ".join(text.split()))
