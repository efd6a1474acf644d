"""End the limited and ordered runs whose leases cannot be renewed, if END_UNRENEWED_RUNS is set.

Suppose that worker A loses its connection to MongoDB while it runs `export`, which has a concurrency of 1. Worker B
reclaims the effect when the lease expires, and runs it. To keep the two runs from overlapping, A ends its run first.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.common.background import log_in_background
from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.engine.model.leases import Ends
from outbox_core.engine.run.loop import Loop
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.leases import LeaseStore
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs

_log = logging.getLogger("outbox.dispatcher")

_CHECK_S = 0.25
_RECORD_S = 3_600.0
"""The time between calls of `record`. It is repeated because a worker's document expires during a very long outage."""


class Cutoff:
    """The loops that end a limited or ordered run when only a sixth of its lease remains.

    The thread that ends runs never calls the store, so an outage cannot block it. Reclaiming an ended run should use no
    attempt, but by then this worker cannot tell the others. So it records in advance which runs it ends.
    """

    def __init__(self, leases: LeaseStore, runtime: EngineRuntime, held: HeldJobs, pool: Pool) -> None:
        self._leases = leases
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._ends = Ends.ALL if runtime.limits.tenant_slots else Ends.LIMITED
        self._ended: set[Job] = set()
        self.loops = [Loop("recording END_UNRENEWED_RUNS", self.record), Loop("ending unrenewed runs", self.step)]

    def record(self) -> float:
        """Record which runs this worker ends, and return the seconds until the next record."""
        try:
            self._leases.record_ends(self._runtime.worker, self._ends)
        except AccessDeniedError as error:
            _log.warning("runs that END_UNRENEWED_RUNS ends may use an attempt; run `outbox schema --roles`: %s", error)
        return _RECORD_S

    def step(self) -> float:
        """End the runs whose leases are about to expire, and return the seconds until the next step."""
        runtime = self._runtime
        soon = runtime.clock.monotonic() + runtime.limits.effect_lease.total_seconds() / 6
        running = self._held.running()
        self._ended.intersection_update(running)
        for job in running:
            effect = job.effect
            if (
                _lease_ends(job) > soon
                or job in self._ended
                or not self._ends.covers(effect.queue, effect.ordering_key)
            ):
                continue
            self._ended.add(job)
            self._pool.cancel(job)
            log_in_background(_log.warning, "the lease of %s could not be renewed, so its run is ended", effect.label)
        return _CHECK_S


def _lease_ends(job: Job) -> float:
    """Return when a job's lease expires. A transactional run extends its own, and begins only if that succeeds."""
    if job.transaction_limit is None:
        return job.lease_ends
    return max(job.lease_ends, job.started_at + (job.transaction_limit + TRANSACTIONAL_MARGIN).total_seconds())
