"""Define how a worker corrects stored times after MongoDB's clock has gone back, as it may at a failover.

Times that were stored before then lie in the future, and would delay work until the clock has caught up.
"""

from __future__ import annotations

from datetime import timedelta
from enum import Enum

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
