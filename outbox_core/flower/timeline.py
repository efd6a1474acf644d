"""Place the tasks of a workflow and their steps on a common time axis."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.flower.step_rows import Step
    from outbox_core.operations.tasks.model import StoredTask

_MIN_WIDTH = 0.8

Bar = tuple[str, float, float]
"""A state, "wait" or "action", with its left edge and width in percent of the axis."""


class Timeline:
    """An axis from the creation of the first task to the end of the last, or to `now`."""

    def __init__(self, tasks: Sequence[StoredTask], now: datetime) -> None:
        self._now = now
        self.start = min((task.created_at or now for task in tasks), default=now)
        self.length: timedelta = max((task.finished_at or now for task in tasks), default=now) - self.start

    def bars(self, task: StoredTask) -> list[Bar]:
        """Return the task's whole time as a wait, and the part of it that counts as its run time."""
        whole = self._bar("wait", task.created_at or self.start, task.finished_at or self._now)
        if task.started_at is None or task.run_time is None:
            return [whole]
        return [whole, self._bar(task.state, task.started_at, task.finished_at or self._now)]

    def step(self, step: Step) -> list[Bar]:
        """Return the period of a step. One whose start is not stored has only its end."""
        end = step.ended or self.start + self.length
        if step.state == "failed" or step.error:
            kind = "failed"
        elif step.state in {"running", "waiting"}:
            kind = "running" if step.state == "running" else "wait"
        else:
            kind = "wait" if step.kind in {"sleep", "wait_for", "call"} else "succeeded"
        return [self._bar(kind, step.began or end, end)]

    def moment(self, at: datetime | None) -> list[Bar]:
        """Return the mark of an operator's action. One after the end of the axis is shown at that end."""
        if at is None:
            return []
        shown = min(at, self.start + self.length)
        return [self._bar("action", shown, shown)]

    def _bar(self, kind: str, start: datetime, end: datetime) -> Bar:
        scale = (100 - _MIN_WIDTH) / max(self.length.total_seconds(), 0.001)
        left = scale * (start - self.start).total_seconds()
        return kind, round(left, 2), round(max(_MIN_WIDTH, scale * (end - start).total_seconds()), 2)
