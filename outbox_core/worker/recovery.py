"""Reclaim the expired leases of other workers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.worker.loop import Loop

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.ports.finding import WorkFinder
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

_INTERVAL_S = 2.0


class Recovery:
    """Reclaims only after this worker has reached MongoDB for a whole renewal interval.

    After an outage, every lease may have expired, and live workers need that long to renew theirs. A worker that has
    just started cannot know whether there was one.
    """

    def __init__(self, store: Store, finder: WorkFinder, runtime: Runtime, on_reclaimed: Callable[[], None]) -> None:
        self._store = store
        self._finder = finder
        self._runtime = runtime
        self._on_reclaimed = on_reclaimed
        self._reachable_since = 0.0
        self._reached_at = float("-inf")
        self.loop = Loop("reclaiming expired leases", self._step)

    def _step(self) -> float:
        if self._runtime.stopping():
            return _INTERVAL_S
        tenant_ids = self._finder.expired_tenants()  # Also shows that MongoDB can be reached.
        grace_s = self._runtime.limits.renew_interval.total_seconds()
        now = self._runtime.clock.monotonic()
        if now - self._reached_at > grace_s:  # A shorter outage cannot have expired a live worker's lease.
            self._reachable_since = now
        self._reached_at = now
        if now - self._reachable_since < grace_s:
            return min(_INTERVAL_S, grace_s / 4)
        reclaimed = 0
        for tenant_id in tenant_ids:
            if self._runtime.clock.monotonic() - now > grace_s / 2:
                return 0.0  # Check the connection again before continuing.
            if count := self._store.tenant(tenant_id).effects.reclaim(except_worker=self._runtime.worker):
                reclaimed += count
                self._on_reclaimed()
        return 0.0 if reclaimed else min(_INTERVAL_S, grace_s / 4)
