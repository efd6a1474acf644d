"""Keep a backlog's claims short while other work arrives, because that work waits for each claim and its outcomes."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch import timings

if TYPE_CHECKING:
    from outbox_core.common.system import Clock

_SMALLEST = 8
_GROWTH = 1.2
_QUICKEST_RISE_S = 0.001
"""Added with each claim, so that a network that has become slower is soon not taken for an overload."""


class ClaimSize:
    """The size is halved after a claim that MongoDB was slow to make. Distance alone does not count as slow."""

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
        """Return the most effects for one claim. It allows at least half of the processes to be filled."""
        if self._clock.monotonic() >= self._applies_until:
            return self._largest
        return min(max(int(self._size), processes // 2), self._largest)
