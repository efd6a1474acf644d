"""The dispatcher: one per worker, in its main process.

wake-up, poll or tick -> claim for the free processes -> one request per effect -> outcomes, written in groups

Its threads make every MongoDB call, so the worker's event loop never waits for one, and a busy pool process cannot
delay the renewal of its own lease.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.common.system import retry_transient
from outbox_core.effects.held import HeldJobs
from outbox_core.effects.hints import unblock
from outbox_core.errors import OutboxError
from outbox_core.stores.mongo.finding import Watched
from outbox_core.worker.claimer import Claimer
from outbox_core.worker.drainer import Drainer
from outbox_core.worker.leases import Leases
from outbox_core.worker.loop import POLL_S, Loop, Spacing, TenantQueue
from outbox_core.worker.oversight import Oversight
from outbox_core.worker.settler import Settler
from outbox_core.worker.watcher import Watcher

if TYPE_CHECKING:
    from outbox_core.effects.job import Job, Result
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.stores.mongo.finding import Inserted, WorkFinder
    from outbox_core.worker.feeder import PoolFeeder


_log = logging.getLogger("outbox.dispatcher")


class Dispatcher:
    """Claims effects for a pool, renews their leases and stores their outcomes. It also drains events."""

    def __init__(
        self, store: Store, finder: WorkFinder, runtime: Runtime, pool: PoolFeeder, *, watch: bool, drain_in_pool: bool
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._pool = pool
        self.held = HeldJobs(store.tenant, runtime, lambda tenant_ids: store.group(tenant_ids).effects)
        self._to_unblock = TenantQueue()
        self._settler = Settler(self.held, runtime, pool)
        self._unblocker = Loop("unblocking ordered effects", self._unblock)
        self.claimer = Claimer(store, finder, runtime, self.held, pool, self._settler.write_soon)
        self._effects_watcher = Watcher(
            finder,
            Watched.EFFECTS,
            on_insert=self._note_insert,
            on_missed=self._note_missed,
            is_wanted=lambda: watch and bool(pool.duties().queues) and not pool.is_stopping(),
            is_busy=lambda: bool(self.claimer.due),
            spacing=Spacing(self.claimer.spacing),
        )
        self.drainer = Drainer(store, finder, runtime, pool, self._poll_now, watch=watch, in_pool=drain_in_pool)
        self.leases = Leases(store, finder, runtime, self.held, pool, self._poll_now)
        self._oversight = Oversight(store.workers, finder, runtime, self.held, pool)
        self._find_blocked = True
        self.loops = [
            self.claimer.loop,
            self._settler.loop,
            *self.leases.loops,
            self._unblocker,
            self.drainer.loop,
            self._oversight.loop,
            self._effects_watcher.loop,
            self.drainer.watcher.loop,
        ]

    def finish(self, job: Job, result: Result) -> Settlement | None:
        """Take the result of a running job, and return how it will be settled. Never blocks."""
        settlement = self._settler.finish(job, result)
        self.claimer.note_finished(self._runtime.clock.monotonic() - job.started_at)
        return settlement

    def _note_insert(self, inserted: Inserted) -> None:
        if inserted.blocked:
            self.unblock(inserted.tenant_id)
        else:
            self.claimer.announce(inserted.queue, inserted.tenant_id, inserted.delay_s)

    def _poll_now(self) -> None:
        self.claimer.poll_within(0)

    def _note_missed(self) -> None:
        self._poll_now()
        self._find_blocked = True
        self._unblocker.wake()

    def unblock(self, tenant_id: str) -> None:
        """Note that a tenant has effects that may be able to take their ordering keys."""
        self._to_unblock.add(tenant_id)
        self._unblocker.wake()

    def _unblock(self) -> float:
        if self._pool.is_stopping() or not self._pool.duties().queues:
            return POLL_S
        if not self._to_unblock and (self._find_blocked or not self._effects_watcher.is_watching()):
            self._find_blocked = False
            for tenant_id in self._store.maintenance.tenants_to_unblock():
                self._to_unblock.add(tenant_id)
        self._to_unblock.serve(lambda tenant_id: unblock(self._store.tenant(tenant_id), self._runtime))
        return 0.0 if self._to_unblock else POLL_S

    def flush(self, patience_s: float) -> None:
        """After the loops have stopped, store the remaining outcomes and release the jobs that did not start."""
        clock = self._runtime.clock
        deadline = clock.monotonic() + patience_s
        self.claimer.loop.join(patience_s)
        self._settler.loop.join(patience_s)
        self.held.give_up_waiting()
        try:
            for write in (self.held.mark_shutdown, self.held.write_outcomes, self.held.release):
                retry_transient(clock, deadline, write, retry_denied=True)
        except OutboxError as error:
            _log.warning("the last outcomes could not be stored, so their effects will run again: %s", error)
        self._settler.join_separate_writes(deadline)
        self._oversight.report_stopped()
