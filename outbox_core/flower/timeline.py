"""Place the tasks of a workflow and their steps on a common time axis."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.flower.step_rows import Retry, Step
    from outbox_core.operations.tasks.model import StoredTask

_MAX_TICKS = 7
_LAST_TICK = 93
"""Beyond this percentage of the axis, a tick has no room for its label."""
_TICKS = (
    ("ms", 0.001, (1, 2, 5, 10)),
    ("s", 1, (0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30)),
    ("min", 60, (1, 2, 5, 10, 15, 30)),
    ("h", 3_600, (1, 2, 3, 6, 12)),
    ("d", 86_400, (1, 2, 7, 14, 30, 100, 365, 3_650, 1_000_000)),
)
"""Each unit with its seconds, and the multiples of it that may lie between two ticks."""


class Bar(NamedTuple):
    """A state, "wait" or "attempt", or a mark without a width. `left` and `width` are in percent of the axis."""

    kind: str
    left: float
    width: float
    title: str = ""


class Timeline:
    """An axis from the creation of the first task to the end of the last, or to `now`."""

    def __init__(self, tasks: Sequence[StoredTask], now: datetime) -> None:
        self._now = now
        self.start = min((task.created_at or now for task in tasks), default=now)
        self.length: timedelta = max((task.finished_at or now for task in tasks), default=now) - self.start
        self._seconds = max(self.length.total_seconds(), 0.001)

    def ticks(self) -> list[Bar]:
        """Return the periods between the ticks, each with the time of its start as its title."""
        choices = ((unit, count, count * seconds) for unit, seconds, counts in _TICKS for count in counts)
        unit, count, seconds = next(choice for choice in choices if choice[2] * _MAX_TICKS > self._seconds)
        width = 100 * seconds / self._seconds
        indexes = range(int(_LAST_TICK / width) + 1)
        return [Bar("tick", index * width, width, f"{index * count:g} {unit}") for index in indexes]

    def bars(self, task: StoredTask, retries: Sequence[Retry]) -> list[Bar]:
        """Return the task's whole time as a wait, the part of it since its start, and the marks of its retries."""
        end = task.finished_at or self._now
        bars = [self._bar("wait", task.created_at or self.start, end)]
        if task.started_at and (task.run_time is not None or task.waits_for):
            bars.append(self._bar(task.state, task.started_at, end))
        return self._with_retries(bars, retries)

    def step(self, step: Step) -> list[Bar]:
        """Return the period of a step, and its retries. One whose start is not stored has only its end."""
        end = step.ended or self.start + self.length
        if step.state in {"running", "retrying"}:
            kind = step.state
        elif step.state == "in progress":
            kind = "running"
        elif step.state == "failed" or step.error:
            kind = "failed"
        elif step.state in {"suspended", "not finished", "cancelled"} or step.kind in {"sleep", "wait_for", "receive"}:
            kind = "suspended"
        else:
            kind = "succeeded"
        return self._with_retries([self._bar(kind, step.began or end, end)], step.retries)

    def moment(self, at: datetime | None) -> list[Bar]:
        """Return the mark of an operator's action."""
        return [self._bar("action", at, at)] if at else []

    def _with_retries(self, bars: list[Bar], retries: Sequence[Retry]) -> list[Bar]:
        attempts = [self._bar("attempt", retry.began, retry.ended) for retry in retries]
        return [*bars[:-1], *attempts, bars[-1], *map(self._mark, retries)]

    def _mark(self, retry: Retry) -> Bar:
        left = self._percent(retry.ended)
        if retry.is_lost:
            return Bar("lost", left, 0, "Its worker was lost")
        return Bar("retry", left, 0, f"Retried after {retry.error_class or 'an error'}")

    def _bar(self, kind: str, start: datetime, end: datetime) -> Bar:
        left = self._percent(start)
        return Bar(kind, left, round(max(0, self._percent(end) - left), 2))

    def _percent(self, at: datetime) -> float:
        """A time outside the axis is shown at its edge."""
        return round(min(100, max(0, 100 * (at - self.start).total_seconds() / self._seconds)), 2)
