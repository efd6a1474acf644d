"""Sum up each turn of a task's loops, for a row that opens to its steps."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.workflows.paths import split_label
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.flower.step_rows import Step
from outbox_core.operations.tasks.workflow.turns import by_turn, name_pattern, turn_numbers

if TYPE_CHECKING:
    from collections.abc import Sequence

_BY_URGENCY = (
    "failed",
    "retrying",
    "held",
    "running",
    "suspended",
    "in progress",
    "not finished",
    "skipped",
    "not required",
    "caught",
)
_SETTLED = ("succeeded", "caught")


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """One pass through a loop. It `is_running` if its task is, and has stored no later step."""

    number: int
    steps: Sequence[Step]
    is_running: bool = False

    @property
    def summary(self) -> Step:
        """The turn as one step, with the most urgent state of its steps."""
        states = {step.state for step in self.steps}
        state = next((one for one in _BY_URGENCY if one in states), "succeeded")
        if self.is_running and state in _SETTLED:
            state = "running"
        starts = [step.began for step in self.steps if step.began]
        ends = [step.ended for step in self.steps if step.ended]
        has_ended = len(ends) == len(self.steps) and not self.is_running
        return Step(
            label=f"Turn {self.number}",
            state=state,
            began=min(starts, default=None),
            ended=max(ends) if has_ended else None,
            value=self._step_names(),
            error=next((step.error for step in reversed(self.steps) if step.error), ""),
            retries=[retry for step in self.steps for retry in step.retries],
        )

    @property
    def is_settled(self) -> bool:
        """Whether the task has gone past it."""
        return self.summary.state in _SETTLED

    def _step_names(self) -> str:
        """A `receive` has the same name in each turn of an entity, so its note says which signal it has taken."""
        alike: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        for step in self.steps:
            taken = f" ({step.note})" if step.kind == StepKind.RECEIVE and step.note else ""
            alike[name_pattern(step.label), taken].append(split_label(step.label)[0] + taken)
        return ", ".join(f"{first} and {len(more)} more" if more else first for first, *more in alike.values())


def with_turns(steps: Sequence[Step], *, is_running: bool) -> list[Step | Turn]:
    """Return the steps, with those of a loop replaced by its turns."""
    numbers = turn_numbers([step.label for step in steps])
    parts: list[Step | Turn] = []
    for number, own in by_turn(steps, numbers):
        is_current = is_running and own[-1] is steps[-1]
        parts += [Turn(number=number, steps=own, is_running=is_current)] if number else own
    return parts
