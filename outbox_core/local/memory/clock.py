"""The clock of the in-memory database."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from threading import Lock

FROZEN_START = datetime(2030, 1, 1, tzinfo=UTC)


class MemoryClock:
    """A server clock that tests can adjust. It also implements the process's Clock.

    A frozen clock moves only through `advance` and `sleep`, so waits are instant. A ticking clock follows real time.
    """

    def __init__(self, start: datetime | None = None, *, frozen: bool = False) -> None:
        self._frozen = frozen
        self._start = start or (FROZEN_START if frozen else datetime.now(UTC))
        self._began = time.monotonic()
        self._moved = timedelta(0)
        self._lock = Lock()

    def now(self) -> datetime:
        """Return the server's time: aware UTC, whole milliseconds."""
        return _after(self._start, self.monotonic())

    def advance(self, delta: timedelta) -> None:
        """Advance the clock. A negative delta simulates a server clock that moves backward."""
        with self._lock:
            self._moved += delta

    def monotonic(self) -> float:
        """Return the seconds since the clock was created, including adjustments."""
        with self._lock:
            ran = 0.0 if self._frozen else time.monotonic() - self._began
            return ran + self._moved.total_seconds()

    def sleep(self, seconds: float) -> None:
        """Sleep, or advance the clock if it is frozen."""
        if self._frozen:
            self.advance(timedelta(seconds=seconds))
        else:
            time.sleep(seconds)


@lru_cache(maxsize=1)
def _after(start: datetime, seconds: float) -> datetime:
    return truncated(start + timedelta(seconds=seconds))


def truncated(instant: datetime) -> datetime:
    """Convert a time to its stored precision: UTC, whole milliseconds."""
    utc = instant.astimezone(UTC)
    return utc.replace(microsecond=utc.microsecond // 1_000 * 1_000)
