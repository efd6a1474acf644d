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

    def __init__(self, runtime: Runtime, threshold_per_s: int = 120, gap_s: float = timings.GROUP_GAP_S) -> None:
        """From `threshold_per_s` items a second on, the step runs about every `gap_s`."""
        self._runtime = runtime
        self._clock = runtime.clock
        self._gap_s = gap_s
        self._frequent = int(threshold_per_s * timings.GROUP_WINDOW_S)
        self._items = Rate(runtime.clock, timings.GROUP_WINDOW_S, self._frequent)
        self._ran_at = 0.0
        self._frequent_until = 0.0

    def note(self, items: int) -> None:
        """Record that the step has just handled everything that was waiting."""
        self._ran_at = self._clock.monotonic()
        self._items.note(items)
        if self._items.recent() >= self._frequent:
            self._frequent_until = self._ran_at + POLL_S

    def is_frequent(self) -> bool:
        """Return whether the step is delayed at the moment."""
        return self._clock.monotonic() < self._frequent_until

    def wait(self) -> None:
        """Sleep until the step may run again. The gap varies, so that workers do not all run at the same moment."""
        if self.is_frequent():
            gap_s = self._gap_s * self._runtime.entropy.jitter()
            self._clock.sleep(max(0.0, self._ran_at + gap_s - self._clock.monotonic()))
