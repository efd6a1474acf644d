"""Track effect durations so that a claim takes only the effects that will start soon."""

from __future__ import annotations

import math
from threading import Lock
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import timedelta

    from outbox_core.domain.limits import Limits

_WINDOW = 64
"""Approximate number of effects per average, so that one outlier does not mark a bot as slow."""

_MAX_ENTRIES = 10_000
_NO_SAMPLES = (0.0, 0)


class BatchSizer:
    """Per-process moving averages of seconds per effect, by bot and by tenant. Thread-safe.

    Ids are external input, so the oldest are evicted to bound memory.
    """

    def __init__(self, unknown_s: float = math.inf) -> None:
        """`unknown_s` is the duration assumed before the first sample."""
        self._unknown = (unknown_s, 0)
        self._bots: dict[str, tuple[float, int]] = {}
        self._tenants: dict[str, tuple[float, int]] = {}
        self._overall: dict[str, tuple[float, int]] = {}
        self._busy = (0.0, 0.0)
        self._lock = Lock()

    def note(self, tenant_id: str, bot_id: str, seconds: float) -> None:
        """Record an effect's duration, whatever its outcome. For a projection, pass its kind as `bot_id`."""
        with self._lock:
            _average(self._bots, bot_id, seconds)
            _average(self._tenants, tenant_id, seconds)
            _average(self._overall, "", seconds)

    def note_busy(self, started: float, ended: float) -> None:
        """Record that this process ran a claim between two monotonic times."""
        self._busy = (1 - (1 - self._utilization(started)) * math.exp(min(0.0, started - ended)), ended)

    def lookahead(self, limits: Limits, now: float) -> timedelta:
        """Return how soon an effect must be expected to start for a claim to take it.

        It grows with this process's load. In a busy pool, an effect would also wait for another process, and a message
        and a claim for each would take the CPU time that is needed to keep up.
        """
        return max(limits.lookahead, limits.slice_time * min(2 * self._utilization(now), 0.5))

    def _utilization(self, now: float) -> float:
        """Return the share of about the last second that was spent on claims."""
        share, at = self._busy
        return share * math.exp(min(0.0, at - now))

    def expected(self, bot_id: str) -> float:
        """Return how many seconds the bot's next effect is expected to take."""
        return self._bots.get(bot_id, self._unknown)[0]

    def rows(self, tenant_id: str, limit: int, time: timedelta) -> int:
        """Return how many of a tenant's effects would start within `time`, from 1 to `limit`. "" is any tenant."""
        seconds, _ = (self._tenants if tenant_id else self._overall).get(tenant_id, self._unknown)
        return limit if seconds * limit <= time.total_seconds() else max(1, math.ceil(time.total_seconds() / seconds))

    def fitting(self, bot_ids: Iterable[str], time: timedelta) -> int:
        """Return how many effects of these bots, in order, would start within `time`."""
        count, remaining = 0, time.total_seconds()
        for bot_id in bot_ids:
            count += 1
            remaining -= self.expected(bot_id)
            if remaining <= 0:
                break
        return count


def _average(averages: dict[str, tuple[float, int]], name: str, seconds: float) -> None:
    before, rows = averages.get(name, _NO_SAMPLES)
    if not rows and len(averages) >= _MAX_ENTRIES:
        del averages[next(iter(averages))]
    rows = min(rows + 1, _WINDOW)
    averages[name] = (before + (seconds - before) / rows, rows)
