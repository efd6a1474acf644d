"""A background thread that repeats one step, and the helpers that order and pace such steps."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable

POLL_S = 1.0

_RETRY_S = 0.5
_TENANTS_PER_STEP = 100
_WARNING_INTERVAL_S = 60
_log = logging.getLogger("outbox.dispatcher")


class Loop:
    """Calls `step` again after the seconds that it returns, or when woken. It survives every error."""

    def __init__(self, activity: str, step: Callable[[], float], finish: Callable[[], None] = lambda: None) -> None:
        """The thread calls `finish` after its last step."""
        self._finish = finish
        self._activity = activity
        self._step = step
        self._woken = threading.Event()
        self._stopped = threading.Event()
        self._warned_at = -float(_WARNING_INTERVAL_S)
        self._thread = threading.Thread(target=self._run, name=f"outbox: {activity}", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def wake(self) -> None:
        """Run the next step now."""
        if not self._woken.is_set():
            self._woken.set()

    def stop(self) -> None:
        """End the thread after its current step."""
        self._stopped.set()
        self._woken.set()

    def is_alive(self) -> bool:
        """Return whether the thread has started and not yet ended."""
        return self._thread.is_alive()

    def join(self, timeout_s: float) -> None:
        """Wait for a stopped thread to end."""
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._woken.clear()
            try:
                wait_s = self._step()
            except Exception as error:  # noqa: BLE001 - the worker depends on this thread
                self._report(error)
                self._stopped.wait(_RETRY_S)
                continue
            if wait_s > 0 and not self._stopped.is_set():
                self._woken.wait(wait_s)
        with suppress(OutboxError):
            self._finish()

    def _report(self, error: Exception) -> None:
        now = time.monotonic()
        if now - self._warned_at < _WARNING_INTERVAL_S or self._stopped.is_set():
            return
        self._warned_at = now
        if isinstance(error, OutboxError):
            _log.warning("%s failed and will be retried: %s", self._activity, error)
        else:
            _log.error("%s failed and will be retried", self._activity, exc_info=error)


class TenantQueue:
    """Distinct tenants in the order of their arrival. Thread-safe."""

    def __init__(self) -> None:
        self._tenants: dict[str, None] = {}
        self._lock = threading.Lock()
        self._spacing = Spacing()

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

    def serve(self, action: Callable[[str], object]) -> None:
        """Call `action` for the first tenants, after a delay if they arrive very frequently."""
        self._spacing.wait()
        tenant_ids = self.take(_TENANTS_PER_STEP)
        for tenant_id in tenant_ids:
            action(tenant_id)
        self._spacing.note(len(tenant_ids))


class Rate:
    """Counts what happened in the last `window_s` seconds. Thread-safe."""

    def __init__(self, window_s: float, limit: int) -> None:
        self._window_s = window_s
        self._times: deque[float] = deque(maxlen=limit)

    def note(self, count: int = 1) -> None:
        """Record occurrences."""
        self._times.extend([time.monotonic()] * count)

    def recent(self) -> int:
        """Return how many are in the window, up to `limit`."""
        oldest = time.monotonic() - self._window_s
        with suppress(IndexError):  # It is empty.
            while self._times[0] < oldest:
                self._times.popleft()
        return len(self._times)


class Spacing:
    """Delays a step only while it would be very frequent, so that each run then handles several items.

    Workers that compete for the same items each wait longer, because together they still run often.
    """

    _GAP_S = 0.08
    _WINDOW_S = 0.25
    _HOLD_S = 1.0
    _CONTENTION_COST = 8
    _CONTENDED_GAP_S = 0.2
    _CONTENDED_HOLD_S = 3.0

    def __init__(self, leader: Spacing | None = None, threshold_per_s: int = 120) -> None:
        """The step is delayed from `threshold_per_s` items a second on, and also whenever its `leader` is."""
        self._leader = leader
        self._frequent = int(threshold_per_s * self._WINDOW_S)
        self._items = Rate(self._WINDOW_S, self._frequent)
        self._ran_at = 0.0
        self._frequent_until = 0.0
        self._contended_until = 0.0

    def note(self, items: int, *, contended: bool = False) -> None:
        """Record that the step has just handled everything that was waiting, or that another worker did."""
        self._items.note(items + (self._CONTENTION_COST if contended else 0))
        self._ran_at = time.monotonic()
        if self._items.recent() >= self._frequent:
            self._frequent_until = self._ran_at + self._HOLD_S
        if contended:
            self._contended_until = self._ran_at + self._CONTENDED_HOLD_S

    def is_frequent(self) -> bool:
        """Return whether the step is delayed at the moment."""
        return time.monotonic() < self._frequent_until or (self._leader is not None and self._leader.is_frequent())

    def is_contended(self) -> bool:
        """Return whether another worker has recently taken this step's items."""
        return time.monotonic() < self._contended_until or (self._leader is not None and self._leader.is_contended())

    def wait(self) -> None:
        """Sleep until the step may run again. The gap varies, so that workers do not all run at the same moment."""
        if self.is_frequent():
            gap_s = self._CONTENDED_GAP_S if self.is_contended() else self._GAP_S
            gap_s *= random.uniform(0.6, 1.4)  # noqa: S311 - not used for security
            time.sleep(max(0.0, self._ran_at + gap_s - time.monotonic()))
