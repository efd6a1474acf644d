"""Order and pace the steps of a worker's loops."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.system import Clock
    from outbox_core.engine.runtime import EngineRuntime

_TENANTS_PER_STEP = 100


class TenantQueue:
    """A queue of distinct tenants, in the order of their arrival. Thread-safe."""

    def __init__(self, runtime: EngineRuntime) -> None:
        self._tenants: dict[str, None] = {}
        self._lock = threading.Lock()
        self._spacing = Spacing(runtime)

    def __bool__(self) -> bool:
        return bool(self._tenants)

    def add(self, tenant_id: str) -> None:
        """Add a tenant, unless it is waiting already."""
        with self._lock:
            self._tenants[tenant_id] = None

    def take(self, limit: int) -> list[str]:
        """Remove and return the first tenants."""
        with self._lock:
            taken = list(islice(self._tenants, limit))
            for tenant_id in taken:
                del self._tenants[tenant_id]
        return taken

    def serve(self, action: Callable[[list[str]], object]) -> None:
        """Call `action` with the first tenants, after a delay if they arrive very frequently."""
        self._spacing.wait()
        tenant_ids = self.take(_TENANTS_PER_STEP)
        if tenant_ids:
            action(tenant_ids)
        self._spacing.note(len(tenant_ids))


class Rate:
    """Counts what happened in the last `window_s` seconds. Thread-safe."""

    def __init__(self, clock: Clock, window_s: float, limit: int) -> None:
        self._clock = clock
        self._window_s = window_s
        self._times: deque[float] = deque(maxlen=limit)

    def note(self, count: int = 1) -> None:
        """Record occurrences."""
        self._times.extend([self._clock.monotonic()] * count)

    def recent(self) -> int:
        """Return the number of occurrences in the window, up to `limit`."""
        oldest = self._clock.monotonic() - self._window_s
        with suppress(IndexError):  # It is empty.
            while self._times[0] < oldest:
                self._times.popleft()
        return len(self._times)


class SearchGap:
    """Enforces a gap between the searches of a backlog, because their duration grows with the backlog."""

    def __init__(self, clock: Clock, cost: int, longest_s: float) -> None:
        """Limit the gap to `longest_s`, because a search may have been slow only because MongoDB was."""
        self._clock = clock
        self._cost = cost
        self._longest_s = longest_s
        self._search_at = 0.0

    def note(self, started_at: float) -> None:
        """Note that a search has just ended. The next one waits for `cost` times its duration."""
        now = self._clock.monotonic()
        self._search_at = now + min(self._cost * (now - started_at), self._longest_s)

    def end(self) -> None:
        """Allow the next search at once."""
        self._search_at = 0.0

    def wait_s(self) -> float:
        """Return the time until the next search may start, or 0."""
        return max(0.0, self._search_at - self._clock.monotonic())


class LeastGap:
    """Enforces a gap between a step's runs, so that each handles several items. A quiet period causes no delay."""

    def __init__(self, clock: Clock, gap_s: float) -> None:
        self._clock = clock
        self._gap_s = gap_s
        self._next_at = 0.0

    def note(self, items: int) -> None:
        """Record that the step has just handled all the waiting items."""
        if items:
            self._next_at = self._clock.monotonic() + self._gap_s

    def wait(self) -> None:
        """Sleep until the step may run again."""
        wait_s = self._next_at - self._clock.monotonic()
        if wait_s > 0:
            self._clock.sleep(wait_s)


class Spacing(LeastGap):
    """A gap that applies only from `threshold_per_s` items a second on, for a step that needs several commands."""

    def __init__(self, runtime: EngineRuntime, threshold_per_s: int = 120) -> None:
        super().__init__(runtime.clock, timings.GROUP_GAP_S)
        self._entropy = runtime.entropy
        self._frequent = int(threshold_per_s * timings.GROUP_WINDOW_S)
        self._items = Rate(runtime.clock, timings.GROUP_WINDOW_S, self._frequent)
        self._frequent_until = 0.0

    def note(self, items: int) -> None:
        """Record the step's items, and set a gap if they are frequent.

        The gap varies, so that workers do not all run at the same moment.
        """
        now = self._clock.monotonic()
        self._items.note(items)
        if self._items.recent() >= self._frequent:
            self._frequent_until = now + POLL_S
        if self.is_frequent():
            self._next_at = now + self._gap_s * self._entropy.jitter()

    def is_frequent(self) -> bool:
        """Return whether the step is delayed at the moment."""
        return self._clock.monotonic() < self._frequent_until
