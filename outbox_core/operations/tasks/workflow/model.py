"""A workflow as operators see it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from outbox_core.operations.tasks.model import NEVER as NEVER  # noqa: PLC0414 - a state of a node
from outbox_core.operations.tasks.model import NOT_STORED as NOT_STORED  # noqa: PLC0414 - a state of a node
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.operations.tasks.model import StoredTask

Kind = Literal["task", "group", "chord"]

ORDINARY = "ordinary"
"""It is not durable, so the outbox does not know its state."""

NOT_READ = "not read"
"""In the counts of a chord, the members that were not found and have not succeeded."""

BY_URGENCY = (
    TaskState.FAILED.value, TaskState.RAISED.value, TaskState.CANCELLED.value, "running", "retrying", "suspended",
    "paused", "waiting", "scheduled", ORDINARY, NEVER, NOT_STORED, TaskState.SUCCEEDED.value,
)  # fmt: skip
"""A group has the first of these states that one of its members has."""

MAX_NODES = 200
MAX_TURNS = 50


def state_label(state: str) -> str:
    """Return a node's state in an operator's words."""
    return {NOT_STORED: "not started", NEVER: "will not run"}.get(state, state)


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A task, or a group or chord, which its members follow at a greater `depth`.

    `state` is a TaskState value, NOT_STORED, ORDINARY or NEVER. `after` has the node that it waits for, and `parent`
    the group or chord that it is in, or the task that called it. Both name only nodes of the view. A link has no id
    until it is called; its `id` is then only a key within the view, and `has_id` is False. The rest of the workflow
    waits for a node that is `stuck`. That is normal, unless it `needs_operator`.

    The chord of a `step.call` has that step's label as its `name` and its `step`. It is named "step.call" if the step
    is no longer stored. `counts` has the number of a group's members in each state or, for a task, that of the tasks
    which it has called without waiting for them. If it `is_folded`, the view has only a few of them.
    If the step is in a loop, `turn` counts the passes through it from 1. The same holds for a chord from `step.start`,
    which `is_started_call`. Nothing in that is stuck unless its caller waits for it, or has raised its error.

    A task's undos follow its calls, in the order in which they run. `undo_of` is the step that each undoes.
    Its links come after those, and its error links last. Their `role` is "link" or "error link".

    A task `is_missing` if it has run and its document was not found. So is a group with members that are NOT_READ.
    """

    id: str
    kind: Kind
    name: str
    state: str
    depth: int
    after: Sequence[str]
    task: StoredTask | None
    note: str
    stuck: bool
    parent: str = ""
    has_id: bool = True
    needs_operator: bool = False
    step: str = ""
    counts: Mapping[str, int] = field(default_factory=dict, hash=False)
    is_folded: bool = False
    undo_of: str = ""
    role: str = ""
    turn: int = 0
    is_missing: bool = False
    is_started_call: bool = False

    @property
    def on_time(self) -> bool:
        """Whether waiting for it is no fault."""
        return not self.needs_operator

    @property
    def label(self) -> str:
        """The state in an operator's words."""
        return "unknown" if self.state == NOT_STORED and self.is_missing else state_label(self.state)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowView:
    """Nodes in display order, read at server time `now`. `more` nodes were left out.

    Unless it is `exact`, the workflow was too large to read, and `more` and the notes' counts are lower bounds.
    """

    tenant_id: str
    root_id: str
    now: datetime
    nodes: Sequence[Node]
    more: int
    exact: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberPage:
    """Some of the `total` stored members of a group that are in one state or in any.

    A member that is a chain appears as its first task that has not succeeded.
    """

    tenant_id: str
    group: Node
    members: Sequence[Node]
    total: int
