"""Decide when to ask other workers to poll, because this worker has no room for effects that were sent to it."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from outbox_core.engine.run import timings

if TYPE_CHECKING:
    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.due import DueWork


_MAX_IN_A_ROW = 6
"""The most notices before the worker catches up. By then, the other workers' polls have found the backlog."""


class Overflow:
    """Collects the stored queues whose new effects have waited too long for this worker."""

    def __init__(self, clock: Clock, due: DueWork) -> None:
        self._clock = clock
        self.notices: list[str] = []
        """The stored queues that other workers should poll for. Each wakes several workers, so few are added."""
        self._due = due
        self._unserved_since: dict[str, float] = {}
        self._in_a_row = 0

    def note(self, queue: str) -> None:
        """Note that only this worker knows of a due effect in a stored queue."""
        self._unserved_since.setdefault(queue, self._clock.monotonic())

    def note_caught_up(self) -> None:
        """Note that the worker has claimed everything that it knows of."""
        self._in_a_row = 0
        for queue in list(self._unserved_since):
            if queue not in self._due:
                del self._unserved_since[queue]

    def wait_s(self) -> float:
        """Add notices for the queues that have waited long enough, and return the seconds until the next check."""
        if not self._unserved_since or self._in_a_row >= _MAX_IN_A_ROW:
            return math.inf
        now = self._clock.monotonic()
        waiting = dict(self._unserved_since)
        wait_s = min(waiting.values()) + timings.OVERFLOW_WAIT_S - now
        if wait_s > 0:
            return wait_s
        self._in_a_row += 1
        for queue in waiting:
            del self._unserved_since[queue]
            if queue in self._due:
                self.notices.append(queue)
        return 0.0
