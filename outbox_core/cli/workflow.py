"""A workflow as an indented tree."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING

from outbox_core.common.terminal import printable

if TYPE_CHECKING:
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.operations.tasks.workflow import Node, WorkflowView

_WIDTH = 80
_STATE_WIDTH = 13
_MAX_DEPTH = 8
_MAX_DETAIL_LINES = 3


def workflow_lines(view: WorkflowView, asked_id: str) -> list[str]:
    """Return one line for each node, and its remarks below it. Only an id or a command exceeds 80 columns."""
    lines = [line for node in view.nodes for line in _node_lines(node, asked_id)]
    if view.more or not view.exact:
        lines.append(f"{'' if view.exact else 'At least '}{view.more:,} more not shown.")
    return lines


def _node_lines(node: Node, asked_id: str) -> list[str]:
    indent = "  " * min(node.depth, _MAX_DEPTH)
    margin = " " * _STATE_WIDTH + indent + "  "
    name = _one_line(f"{node.step} (step.call)" if node.step else node.name) or "(unknown)"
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
        return f"{task.waits_for}, but is held at {task.held_at}"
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
