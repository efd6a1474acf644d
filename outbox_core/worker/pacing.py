"""Order and pace the steps of a worker's loops."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.worker import timings
from outbox_core.worker.loop import POLL_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.system import Clock
    from outbox_core.runtime import Runtime

_TENANTS_PER_STEP = 100


class TenantQueue:
    """Distinct tenants in the order of their arrival. Thread-safe."""

    def __init__(self, runtime: Runtime) -> None:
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
        """Return how many are in the window, up to `limit`."""
        oldest = self._clock.monotonic() - self._window_s
        with suppress(IndexError):  # It is empty.
            while self._times[0] < oldest:
                self._times.popleft()
        return len(self._times)


class Spacing:
    """Delays a step only while it would be very frequent, so that each run then handles several items."""

    def __init__(self, runtime: Runtime, leader: Spacing | None = None, threshold_per_s: int = 120) -> None:
        """The step is delayed from `threshold_per_s` items a second on, and also whenever its `leader` is."""
        self._runtime = runtime
        self._clock = runtime.clock
        self._leader = leader
        self._frequent = int(threshold_per_s * timings.GROUP_WINDOW_S)
        self._items = Rate(runtime.clock, timings.GROUP_WINDOW_S, self._frequent)
        self._ran_at = 0.0
        self._frequent_until = 0.0
        self._grouped_until = 0.0
        self._of_all_workers = Rate(runtime.clock, POLL_S, timings.GROUP_QUEUE_RATE)

    def follower(self) -> Spacing:
        """Return a spacing for another step, which is also delayed whenever this one is."""
        return Spacing(self._runtime, self)

    def note(self, items: int, workers: int = 1) -> None:
        """Record that the step has just handled everything that was waiting, as one of several `workers`."""
        if workers > 1:
            self._of_all_workers.note(items * workers)
            if self._of_all_workers.recent() >= timings.GROUP_QUEUE_RATE:
                self._grouped_until = self._clock.monotonic() + POLL_S
        self._items.note(items)
        self._ran_at = self._clock.monotonic()
        if self._items.recent() >= self._frequent:
            self._frequent_until = self._ran_at + POLL_S

    def is_frequent(self) -> bool:
        """Return whether this worker's own items are frequent at the moment."""
        return self._clock.monotonic() < self._frequent_until

    def is_delayed(self) -> bool:
        """Return whether the step is delayed at the moment."""
        follows = self._leader is not None and self._leader.is_delayed()
        return follows or self._clock.monotonic() < max(self._frequent_until, self._grouped_until)

    def wait(self) -> None:
        """Sleep until the step may run again. The gap varies, so that workers do not all run at the same moment."""
        if self.is_delayed():
            gap_s = timings.GROUP_GAP_S
            gap_s *= 2 * self._runtime.entropy.jitter() - 1  # From 0.6 to 1.4.
            self._clock.sleep(max(0.0, self._ran_at + gap_s - self._clock.monotonic()))
