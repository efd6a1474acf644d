"""Rate-limit repeated log messages."""

from __future__ import annotations

from datetime import timedelta
from threading import Lock

_MAX_ENTRIES = 1_000


class LogThrottle:
    """Track when this process last logged each message. Thread-safe.

    Keys are external input, so only the last 1,000 are kept.
    """

    def __init__(self, period: timedelta = timedelta(hours=1)) -> None:
        self._period_s = period.total_seconds()
        self._said_at: dict[str, float] = {}
        self._lock = Lock()

    def is_time(self, what: str, now_s: float) -> bool:
        """Return whether `what` is due to be logged at `now_s`, and if so record it as logged."""
        with self._lock:
            logged_at = self._said_at.get(what)
            if logged_at is not None and now_s < logged_at + self._period_s:
                return False
            self._said_at.pop(what, None)
            if len(self._said_at) >= _MAX_ENTRIES:
                del self._said_at[next(iter(self._said_at))]
            self._said_at[what] = now_s
            return True
