"""Renew a worker's own leases, and reclaim the effects of other workers whose leases have expired."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.worker.loop import Loop

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.effects.held import HeldJobs
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.stores.mongo.finding import WorkFinder
    from outbox_core.worker.feeder import PoolFeeder

_UPKEEP_S = 0.2
_INTERVAL_S = 2.0


class Leases:
    """Renews the leases of running jobs, and releases the jobs that do not start."""

    def __init__(
        self,
        store: Store,
        finder: WorkFinder,
        runtime: Runtime,
        held: HeldJobs,
        pool: PoolFeeder,
        on_reclaimed: Callable[[], None],
    ) -> None:
        self._held = held
        self._pool = pool
        self.recovery = Recovery(store, finder, runtime, on_reclaimed)
        self.loops = [Loop("renewing leases", self._keep), self.recovery.loop]

    def _keep(self) -> float:
        held = self._held
        if self._pool.is_stopping():
            held.give_up_waiting()
            held.mark_shutdown()
        elif held.give_up_waiting(only_late=True):
            self._pool.note_released()
        for job in held.renew():
            self._pool.cancel(job)
        held.release()
        return _UPKEEP_S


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
