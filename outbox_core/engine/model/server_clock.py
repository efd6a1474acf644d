"""Define how a worker corrects stored times after MongoDB's clock has gone back, as it may at a failover.

Times that were stored before then lie in the future, and would delay work until the clock has caught up.
"""

from __future__ import annotations

from datetime import timedelta
from enum import Enum
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

CLOCK_TOLERANCE = timedelta(seconds=5)
"""The difference between clocks below which nothing is corrected. It delays work by at most the same time."""


class Timed(Enum):
    """A kind of record that delays work while the time of its last write lies in the future."""

    LIMITS = "limits"
    SUBSCRIPTIONS = "subscriptions"
    LEASES = "leases"
    CALLS = "calls"
    WORKERS = "workers' reports"
    CONSUMERS = "consumers"


class FutureTimes(Protocol):
    """Finds and corrects the times that were stored before the clock went back. Calls may raise TransientError.

    `now` is a server time that the caller has just read. Every write can be repeated.
    """

    def latest(self, kind: Timed, now: datetime) -> datetime | None:
        """Return when a record of this kind was last written, or None unless that is in the future.

        The read is bounded.
        """

    def latest_hold(self, now: datetime) -> datetime | None:
        """Like `latest`, for the holds with which tasks or operators have suspended limits, and which are in force."""

    def correct(self, kind: Timed, now: datetime, changed_since: datetime | None = None) -> int:
        """Move the future times of this kind of record to the present, and return how many have changed.

        It never ends a lease, a hold or a delay early, and never lets a rate be exceeded. A call that has changed since
        the clock went back, for example by getting its ordering key, is found only with `changed_since`, which reads
        many more calls.
        """

    def wake_lines(self, now: datetime) -> int:
        """Make all lines of parked calls due, and return how many have changed.

        A line's time cannot be told from a long wait for its key, so call this only if the clock has gone back.
        """

    def sample_schedules(self) -> Sequence[Mapping[str, Any]]:
        """Return some schedules of each kind. They include the last ones by id, which a correction reaches last."""
