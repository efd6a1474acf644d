"""Place the tasks of a workflow on a common time axis."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.operations.tasks.model import StoredTask

_MIN_WIDTH = 0.8


class Bar(NamedTuple):
    """A period of a task, in percent of the axis. `kind` is "wait", or the task's state for its latest run."""

    kind: str
    left: float
    width: float


class Timeline:
    """An axis from the creation of the first task to the end of the last, or to `now`."""

    def __init__(self, tasks: Sequence[StoredTask], now: datetime) -> None:
        self._now = now
        self.start = min((task.created_at or now for task in tasks), default=now)
        self.length: timedelta = max((task.finished_at or now for task in tasks), default=now) - self.start

    def bars(self, task: StoredTask) -> list[Bar]:
        """Return the time before the task's latest run and that run, or only a wait if there is no run to show."""
        created = task.created_at or self.start
        if task.started_at is None or task.run_time is None:
            return [self._bar("wait", created, task.finished_at or self._now)]
        ended = task.started_at + task.run_time
        return [self._bar("wait", created, task.started_at), self._bar(task.state, task.started_at, ended)]

    def _bar(self, kind: str, start: datetime, end: datetime) -> Bar:
        scale = (100 - _MIN_WIDTH) / max(self.length.total_seconds(), 0.001)
        left = scale * (start - self.start).total_seconds()
        return Bar(kind, round(left, 2), round(max(_MIN_WIDTH, scale * (end - start).total_seconds()), 2))
