"""End the runs that must not overlap others, if their leases cannot be renewed.

By default, these are the runs with an ordering key or a concurrency of 1. END_UNRENEWED_RUNS=on adds all limited runs.

Suppose that worker A loses its connection to MongoDB while it runs `set_price`, which has an ordering key. Worker B
reclaims the effect when the lease expires, and runs it and then the key's next call. A ends its run first, so that it
cannot set the old price afterwards.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING

from outbox_core.common.background import log_in_background
from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.engine.model.leases import Ends
from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.leases import MongoLeases

_log = logging.getLogger("outbox.dispatcher")

_CHECK_S = 0.25
_RECORD_S = 3_600.0
"""The time after which `record` writes again, because a worker's document expires during a very long outage."""


class Cutoff:
    """The loops that end a run when only a sixth of its lease remains.

    The thread that ends runs never calls the store, so an outage cannot block it. Reclaiming an ended run should use no
    attempt, but by then this worker cannot tell the others. So it records in advance which runs it ends.
    A worker that has no such runs starts neither thread, and sends no command.
    """

    def __init__(self, leases: MongoLeases, runtime: EngineRuntime, held: HeldJobs, pool: Pool) -> None:
        self._leases = leases
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._ends = Ends.ORDERED
        if runtime.limits.end_unrenewed_runs:
            self._ends = Ends.ALL if runtime.limits.tenant_slots else Ends.LIMITED
        self._ended: set[Job] = set()
        self._record_at = -math.inf
        self._recorder = Loop("recording END_UNRENEWED_RUNS", self.record, on_demand=True)
        self._ender = Loop("ending unrenewed runs", self.step, on_demand=True)
        self.loops = [self._recorder, self._ender]

    def watch(self) -> None:
        """Wake the loops if a run may have to be ended. Call this before each renewal, which an outage can block."""
        if self._covered():
            self._ender.wake()
            if self._runtime.clock.monotonic() >= self._record_at:
                self._recorder.wake()

    def record(self) -> float:
        """Record which runs this worker ends, unless it has done so recently."""
        if self._runtime.clock.monotonic() < self._record_at:
            return IDLE
        try:
            self._leases.record_ends(self._runtime.worker, self._ends)
        except AccessDeniedError as error:
            _log.warning("runs that END_UNRENEWED_RUNS ends may use an attempt; run `outbox schema --roles`: %s", error)
        self._record_at = self._runtime.clock.monotonic() + _RECORD_S
        return IDLE

    def step(self) -> float:
        """End the runs whose leases are about to expire, and return the seconds until the next step."""
        runtime = self._runtime
        soon = runtime.clock.monotonic() + runtime.limits.effect_lease.total_seconds() / 6
        running = self._covered()
        self._ended.intersection_update(running)
        for job in running:
            if _lease_ends(job) > soon or job in self._ended:
                continue
            self._ended.add(job)
            self._pool.cancel(job)
            log_in_background(
                _log.warning, "the lease of %s could not be renewed, so its run is ended", job.effect.label
            )
        return _CHECK_S if running else IDLE

    def _covered(self) -> list[Job]:
        return [
            job
            for job in self._held.running()
            if self._ends.covers(job.effect.queue, job.effect.ordering_key, holds_lock=job.effect.holds_lock)
        ]


def _lease_ends(job: Job) -> float:
    """Return when a job's lease expires. A transactional run extends its own, and begins only if that succeeds."""
    if job.transaction_limit is None:
        return job.lease_ends
    return max(job.lease_ends, job.started_at + (job.transaction_limit + TRANSACTIONAL_MARGIN).total_seconds())
