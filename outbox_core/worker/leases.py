"""The threads that renew a worker's leases, release the jobs that do not start, and reclaim expired effects."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.worker.cutoff import Cutoff
from outbox_core.worker.loop import Loop
from outbox_core.worker.recovery import Recovery
from outbox_core.worker.refunds import refund

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.effects.held import HeldJobs
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.worker.pool import Pool

_log = logging.getLogger("outbox.dispatcher")

_RENEW_S = 0.5
_RELEASE_S = 0.2


class Leases:
    """Each activity has its own thread, so that no other write can delay a renewal."""

    def __init__(
        self, store: Store, runtime: Runtime, held: HeldJobs, pool: Pool, on_reclaimed: Callable[[], None]
    ) -> None:
        self._held = held
        self._pool = pool
        held.on_unused = partial(refund, store, runtime)
        self.recovery = Recovery(store, runtime, held, on_reclaimed)
        self.loops = [Loop("renewing leases", self._renew), Loop("releasing work", self._release)]
        self.loops.append(self.recovery.loop)
        if runtime.limits.end_unrenewed_runs and pool.has_limits:
            self.loops += Cutoff(store.maintenance.leases, runtime, held, pool).loops
        elif runtime.limits.end_unrenewed_runs:
            _log.warning("OUTBOX_END_UNRENEWED_RUNS is ignored: this pool cannot end a run; use prefork or gevent")

    def _renew(self) -> float:
        for job in self._held.renew():
            self._pool.cancel(job)
        return _RENEW_S

    def _release(self) -> float:
        held = self._held
        if self._pool.is_stopping():
            held.give_up_waiting()
            held.mark_shutdown()
        elif held.give_up_waiting(only_late=True):
            self._pool.note_released()
        held.release()
        return _RELEASE_S
