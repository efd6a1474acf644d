"""Keep what a process remembers between its claims under limits. Losing any of it only delays work."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from outbox_core.engine.limits.turns import LimiterRef

_MAX_FREED = 64
_BUSY_S = 2.0
_BULK_GAP_WHEN_BUSY = 9
"""The gap after parking in bulk while calls are starting, as a multiple of its duration."""


@dataclass(slots=True)
class BulkPacing:
    """Keeps work in bulk, such as parking, to half of a process's time, or to a tenth if the queue is busy."""

    _next_at: float = -math.inf

    def wait_s(self, now: float) -> float:
        """Return the seconds until the work may be done again, or 0."""
        return max(0.0, self._next_at - now)

    def note(self, began_at: float, ended_at: float, *, is_busy: bool) -> None:
        """Note that the work was done between these times."""
        self._next_at = ended_at + (_BULK_GAP_WHEN_BUSY if is_busy else 1) * (ended_at - began_at)


@dataclass(slots=True)
class Backlog:
    """A process's notes about one stored queue. Times are on the monotonic clock."""

    last_tenant: str = ""
    """The tenant that was served last, if no whole limit stores that."""
    had_backlog: bool = False
    """Whether the last claim found more due effects than its first read could return."""
    had_lines: bool = False
    """Whether the last claim found parked calls."""
    has_concurrency: bool = False
    """Whether a claim has met a limiter with a concurrency, which an override may have given to one tenant."""
    freed: deque[LimiterRef] = field(default_factory=lambda: deque(maxlen=_MAX_FREED))
    """The limiters of tenants and keys that have a free permit. The next claim reads them and their lines."""
    last_keys: dict[str, str] = field(default_factory=dict)
    """The digest of each tenant's key that had the last turn, beginning with the tenant that was noted longest ago."""
    passing_ids: set[str] = field(default_factory=set)
    """The tenants whose last search has read only full keys."""
    skimming: BulkPacing = field(default_factory=BulkPacing)
    """When a search may skim full keys again."""
    has_outdated_lines: bool = False
    """Whether the last claim has found lines that were written under other limits."""
    started_at: float = -math.inf
    """When a claim last got an effect."""
    bulk: BulkPacing = field(default_factory=BulkPacing)
    """When calls may be parked in bulk again."""
    failing_since: dict[str, float] = field(default_factory=dict)
    """Since when each write for its waiting calls has failed, by its purpose."""
    checked_to: str = ""
    """The line at which the sweep continues to check that parked calls have lines."""

    def is_busy(self, now: float) -> bool:
        """Return whether calls are starting, in which case parking must leave time for them."""
        return now < self.started_at + _BUSY_S

    def take_freed(self) -> list[LimiterRef]:
        """Remove and return the `freed` limiters. Another thread may add some meanwhile."""
        return [self.freed.popleft() for _ in range(len(self.freed))]


class Backlogs(dict[str, Backlog]):
    """The notes about each stored queue that is not parked, by its full name."""

    def __missing__(self, queue: str) -> Backlog:
        return self.setdefault(queue, Backlog())
