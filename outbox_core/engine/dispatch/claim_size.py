"""Keep a backlog's claims small while other work arrives, because new work waits for each claim and its outcomes."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from outbox_core.engine.run import timings

if TYPE_CHECKING:
    from outbox_core.common.system import Clock

_SMALLEST = 8
_GROWTH = 1.2
_QUICKEST_RISE_S = 0.001
"""Added to the quickest duration with each claim, so that a slower network soon stops counting as an overload."""


class ClaimSize:
    """The largest number of effects for one claim. It is halved after a slow claim, and grows after any other.

    A claim is compared with the quickest recent one, so a long round trip to MongoDB does not by itself count as slow.
    """

    def __init__(self, clock: Clock, largest: int) -> None:
        self._clock = clock
        self._largest = largest
        self._size = float(largest)
        self._quickest_s = math.inf
        self._applies_until = -math.inf

    def note_other_work(self) -> None:
        """Note that work has arrived beside a backlog."""
        self._applies_until = self._clock.monotonic() + timings.OTHER_WORK_S

    def note_claim(self, claimed: int, seconds: float) -> None:
        """Note how long a search and claim of some effects took."""
        self._quickest_s = min(seconds, self._quickest_s + _QUICKEST_RISE_S)
        is_slow = seconds - self._quickest_s > timings.SLOW_CLAIM_S
        size = min(self._size, claimed) / 2 if is_slow else self._size * _GROWTH
        self._size = min(max(size, _SMALLEST), self._largest)

    def limit(self, processes: int) -> int:
        """Return the most effects for one claim. The result is enough to fill at least half of the processes."""
        if self._clock.monotonic() >= self._applies_until:
            return self._largest
        return min(max(int(self._size), processes // 2), self._largest)
