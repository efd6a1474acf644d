"""Run the threads that renew a worker's leases, release the jobs that do not start, and reclaim expired effects."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.limits.claiming.refunds import refund
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import IDLE, REST_S, Loop
from outbox_core.engine.settle.cutoff import Cutoff
from outbox_core.engine.settle.recovery import Recovery

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.store import Store


class Leases:
    """The loops that maintain a worker's leases. Each has a thread, so that no other write can delay a renewal."""

    def __init__(
        self, store: Store, runtime: EngineRuntime, held: HeldJobs, pool: Pool, on_reclaimed: Callable[[], None]
    ) -> None:
        self._held = held
        self._pool = pool
        held.on_unused = partial(refund, store, runtime)
        self.recovery = Recovery(store, runtime, held, on_reclaimed)
        self.recovery.on_lost = pool.cancel
        self._releaser = Loop("releasing work", self._release, on_demand=True)
        self._finished_renewer = Loop("renewing the leases of finished work", self._renew_finished, on_demand=True)
        self.renewer = Loop("renewing leases", self._renew, busy_wait_s=timings.LEASE_CHECK_S, waits_for_log=False)
        self.loops = [self.renewer, self._releaser, self._finished_renewer, self.recovery.loop]
        self._cutoff: Cutoff | None = None
        if runtime.limits.end_unrenewed_runs is not False and pool.has_limits:
            self._cutoff = Cutoff(store.maintenance.leases, runtime, held, pool)
            self.loops += self._cutoff.loops

    def _renew(self) -> float:
        """Renew the running jobs' leases, cancel the jobs whose claims are lost, and wake the loops that have work."""
        is_stopping = self._pool.is_stopping()
        if self._held.give_up_waiting(only_late=not is_stopping) and not is_stopping:
            self._pool.note_released()
        if is_stopping or self._held.has_unreleased:
            self._releaser.wake()
        if self._held.finished_to_renew():
            self._finished_renewer.wake()
        if self._cutoff:
            self._cutoff.watch()
        for job in self._held.renew():
            self._pool.cancel(job)
        return REST_S if self._pool.is_idle() and self._held.is_empty else timings.LEASE_CHECK_S

    def _renew_finished(self) -> float:
        self._held.renew_finished()
        return IDLE

    def _release(self) -> float:
        if self._pool.is_stopping():
            self._held.mark_shutdown()
        self._held.report_unused()
        releases = self._held.releases
        return min(releases.write_groups(), releases.write_single())
