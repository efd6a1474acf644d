"""Statistics of tasks: their ended runs, histograms of wait and run time, and counts of stored tasks."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import accumulate
from math import sqrt
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta

MAX_SERIES = 200
"""Maximum number of names, and of queues, that a process records and that the exporter labels."""

_STEPS = (1, 1.2, 1.4, 1.7, 2, 2.5, 3, 3.5, 4, 5, 6, 7, 8.5)
BOUNDS = tuple(float(f"{step}e{power}") for power in range(-4, 6) for step in _STEPS)
"""The upper bounds of the buckets in seconds, from 0.1 ms to ten days. One more bucket holds longer times.

Histograms are stored by bucket number, so the bounds must never change.
"""


class By(StrEnum):
    """What tasks are grouped by."""

    NAME = "name"
    QUEUE = "queue"
    TENANT = "tenant"
    BOT = "bot"
    BOT_QUEUE = "bot_queue"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    RAISED = "raised"
    CANCELLED = "cancelled"


OF_BOTS = {By.BOT: By.NAME, By.BOT_QUEUE: By.QUEUE}
"""The runs of bots and projections are stored apart, because the metrics and the JSON of tasks leave them out."""

OF_WORKFLOWS = (By.SUCCEEDED, By.FAILED, By.RAISED, By.CANCELLED)
"""The workflows of a name that have ended in this way. They have only totals, whose `run` is their whole duration."""


class Series(NamedTuple):
    """The tasks of one name, or of one queue."""

    by: By
    key: str


class Timing(NamedTuple):
    """The seconds from a run's due time to its start, and from its start to its end."""

    wait: float
    run: float


@dataclass(slots=True)
class Histogram:
    """Durations, counted by bucket number, and their sum."""

    buckets: Counter[int] = field(default_factory=Counter)
    seconds: float = 0.0

    def observe(self, seconds: float) -> None:
        """Count a duration."""
        self.buckets[bisect_left(BOUNDS, seconds)] += 1
        self.seconds += seconds

    def add(self, other: Histogram) -> None:
        """Count the durations of another histogram."""
        self.buckets.update(other.buckets)
        self.seconds += other.seconds

    def includes(self, earlier: Histogram) -> bool:
        """Return whether the sum, and the count up to each bound, are at least those of `earlier`."""
        numbers = sorted(self.buckets.keys() | earlier.buckets.keys())
        gains = accumulate(self.buckets[number] - earlier.buckets[number] for number in numbers)
        return self.seconds >= earlier.seconds and all(gain >= 0 for gain in gains)

    def at_most(self, bound: float) -> int:
        """Return the number of durations up to one of the `BOUNDS`, or up to infinity."""
        last = bisect_left(BOUNDS, bound)
        return sum(count for bucket, count in self.buckets.items() if bucket <= last)

    def quantile(self, share: float) -> float | None:
        """Return the middle of the quantile's bucket, which is within 12% of it, or None if nothing was counted."""
        if not self.buckets:
            return None
        numbers = sorted(self.buckets)
        totals = list(accumulate(self.buckets[number] for number in numbers))
        bucket = numbers[bisect_left(totals, share * totals[-1])]
        lower = BOUNDS[max(bucket - 1, 0)]
        upper = BOUNDS[min(bucket, len(BOUNDS) - 1)]
        return float(f"{sqrt(lower * upper):.3g}")


@dataclass(slots=True)
class Runs:
    """Ended runs. One that was suspended or postponed has times, but is neither a success nor an error."""

    succeeded: int = 0
    errors: int = 0
    wait: Histogram = field(default_factory=Histogram)
    run: Histogram = field(default_factory=Histogram)

    def add(self, other: Runs) -> None:
        """Count other runs too."""
        self.succeeded += other.succeeded
        self.errors += other.errors
        self.wait.add(other.wait)
        self.run.add(other.run)

    def includes(self, earlier: Runs) -> bool:
        """Return whether no count or sum is below that of `earlier`."""
        counted = self.succeeded >= earlier.succeeded and self.errors >= earlier.errors
        return counted and self.wait.includes(earlier.wait) and self.run.includes(earlier.run)


@dataclass(slots=True)
class RecentRuns:
    """The successes and errors of each minute of a period, oldest first, and the times of the whole period."""

    succeeded: list[int]
    errors: list[int]
    wait: Histogram = field(default_factory=Histogram)
    run: Histogram = field(default_factory=Histogram)


class TaskCount(NamedTuple):
    """The number of stored tasks of a name in a stored queue and a `TaskState`. Unless `exact`, a lower bound."""

    name: str
    queue: str
    state: str
    tasks: int
    exact: bool = True
    tenant_id: str = ""


@dataclass(frozen=True, slots=True)
class TaskCounts:
    """The unfinished and failed tasks at server time `now`. Unless `complete`, some names may be missing."""

    now: datetime
    counts: Sequence[TaskCount]
    complete: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowMetrics:
    """The state of the stored workflows. What would be zero is left out."""

    waits: Mapping[tuple[str, str, str], timedelta] = field(default_factory=dict)
    """The age of the oldest wait, by the task's name and the step's kind and name."""
    held: Mapping[str, int] = field(default_factory=dict)
    """The held calls, by name."""
    unread: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The unread signals, by the name of the call that has them, and "window" or "line"."""
    unread_ages: Mapping[tuple[str, str], timedelta] = field(default_factory=dict)
    """The age of the oldest of those signals."""


@dataclass(frozen=True, slots=True)
class TaskMetrics:
    """Stored tasks by state, and all runs so far. Both have at most MAX_SERIES names and queues, and `_other`."""

    stored: Mapping[Series, Mapping[str, int]] = field(default_factory=dict)
    runs: Mapping[Series, Runs] = field(default_factory=dict)
    exact: bool = True
    """False if the count of stored tasks stopped early, so that a zero means nothing."""
    versions: Sequence[tuple[str, int, int, int]] = ()
    """A task's name, a version, the calls that need it, and the live workers that have it."""
    patches: Sequence[tuple[str, str, int, int, int]] = ()
    """A task's name, a patch, and the calls whose answer is true, false and not stored."""
    workflows: WorkflowMetrics = field(default_factory=WorkflowMetrics)
