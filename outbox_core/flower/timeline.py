"""Place the tasks of a workflow and their steps on a common time axis."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.operations.explain.model import StepSummary
    from outbox_core.operations.tasks.model import StoredTask

_MIN_WIDTH = 0.8

Bar = tuple[str, float, float]
"""A state or "wait", with its left edge and width in percent of the axis."""


class Timeline:
    """An axis from the creation of the first task to the end of the last, or to `now`. `steps` are by effect id."""

    def __init__(self, tasks: Sequence[StoredTask], now: datetime, steps: Mapping[str, Sequence[StepSummary]]) -> None:
        self._now = now
        self.steps = steps
        self.start = min((task.created_at or now for task in tasks), default=now)
        self.length: timedelta = max((task.finished_at or now for task in tasks), default=now) - self.start

    def bars(self, task: StoredTask) -> list[Bar]:
        """Return the task's whole time as a wait, and the part of it that counts as its run time."""
        whole = self._bar("wait", task.created_at or self.start, task.finished_at or self._now)
        if task.started_at is None or task.run_time is None:
            return [whole]
        return [whole, self._bar(task.state, task.started_at, task.finished_at or self._now)]

    def step(self, step: StepSummary) -> Bar:
        """Return the period of a finished step."""
        kind = "failed" if step.error_class else "wait" if step.kind in {"sleep", "wait_for", "call"} else "succeeded"
        end = step.at or self.start
        return self._bar(kind, end - (step.duration or timedelta(0)), end)

    def rest(self, task: StoredTask) -> Bar:
        """Return the period since the last finished step, in which the task waits, runs or has failed."""
        ends = [step.at for step in self.steps.get(task.effect_id, ()) if step.at]
        start = max(ends, default=task.started_at or self.start)
        return self._bar("wait" if task.waits_for else task.state, start, task.finished_at or self._now)

    def _bar(self, kind: str, start: datetime, end: datetime) -> Bar:
        scale = (100 - _MIN_WIDTH) / max(self.length.total_seconds(), 0.001)
        left = scale * (start - self.start).total_seconds()
        return kind, round(left, 2), round(max(_MIN_WIDTH, scale * (end - start).total_seconds()), 2)
