"""Renew a consumer's lease while its observer runs."""

from __future__ import annotations

import logging
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from outbox_core.common.system import Heartbeat

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import timedelta

    from outbox_core.lifecycle.consumers import Lease
    from outbox_core.lifecycle.store import LifecycleStore
    from outbox_core.runtime import Runtime

_log = logging.getLogger("outbox.lifecycle")


class ConsumerHeartbeat(Heartbeat):
    """A context manager that renews a lease every third of its duration, unless a call has timed out.

    `_held_until` is the monotonic time until which the lease is known to be held. No work starts after it.
    """

    def __init__(self, store: LifecycleStore, runtime: Runtime, lease: Lease, sent_at: float) -> None:
        self._store = store
        self._runtime = runtime
        self._lease = lease
        self._duration = runtime.limits.consumer_lease
        self._lock = threading.Lock()
        self._held_until = sent_at + self._duration.total_seconds()
        self._call_deadline: float | None = None
        self._suspended = False
        super().__init__("outbox-lease-heart")

    @property
    def holds(self) -> bool:
        """Whether the lease is known to be held."""
        return self._runtime.clock.monotonic() < self._held_until

    @contextmanager
    def call(self, limit: timedelta) -> Iterator[None]:
        """Wrap a call to user code. Renewal stops after `limit`, and the fence rejects stale writes."""
        self._call_deadline = self._runtime.clock.monotonic() + limit.total_seconds()
        try:
            yield
        finally:
            self._call_deadline = None

    @contextmanager
    def quiet(self, duration: timedelta) -> Iterator[bool]:
        """Renew once for `duration`, then suspend renewals, which would abort the acknowledging transaction.

        Yields whether the lease was still held.
        """
        # Taking the lock waits for any renewal in progress.
        with self._lock:
            self._suspended = True
        try:
            yield self._renew(duration)
        finally:
            self._suspended = False

    def _beat(self) -> None:
        clock = self._runtime.clock
        period = self._duration.total_seconds() / 3
        renew_at = clock.monotonic() + period
        while not self._stopped_within(renew_at - clock.monotonic()):
            now = clock.monotonic()
            if now < renew_at:
                continue
            renew_at = now + period
            try:
                with self._lock:
                    if not self._suspended and not self._timed_out(now):
                        self._renew(self._duration)
            except Exception:  # noqa: BLE001 - the heartbeat must survive a failed renewal
                # If renewals keep failing, the lease expires.
                _log.exception("tenant %s: a lease could not be renewed", self._store.tenant_id)

    def _timed_out(self, now: float) -> bool:
        deadline = self._call_deadline
        return deadline is not None and now >= deadline

    def _renew(self, duration: timedelta) -> bool:
        sent_at = self._runtime.clock.monotonic()
        held = self._store.consumers.renew(self._lease, duration)
        # A rejected renewal means that the lease was taken over or revoked, so no more work may start.
        self._held_until = max(self._held_until, sent_at + duration.total_seconds()) if held else float("-inf")
        return held
