"""The dispatcher: one per worker, in its main process.

announcement or poll -> claim for the free processes -> one request per effect -> outcomes, written in groups

Its threads make every MongoDB call, so the worker's event loop never waits for one, and a busy pool process cannot
delay the renewal of its own lease.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.common.system import retry_transient
from outbox_core.effects.held import HeldJobs
from outbox_core.effects.outcomes import Delivered
from outbox_core.errors import OutboxError
from outbox_core.worker.dispatch.claimer import Claimer
from outbox_core.worker.dispatch.direct import DirectClaims
from outbox_core.worker.dispatch.drainer import Drainer
from outbox_core.worker.dispatch.listener import InsertHints, QueueListener
from outbox_core.worker.dispatch.messages import PermitFreed, RunEnded
from outbox_core.worker.dispatch.peers import Peers
from outbox_core.worker.dispatch.poller import Poller
from outbox_core.worker.dispatch.settler import Settler
from outbox_core.worker.dispatch.staged import StagedRelay
from outbox_core.worker.dispatch.standby import Standby
from outbox_core.worker.dispatch.unblocker import Unblocker
from outbox_core.worker.dispatch.wakeups import Wakeups
from outbox_core.worker.upkeep.abandoned import AbandonedTransactions
from outbox_core.worker.upkeep.leases import Leases
from outbox_core.worker.upkeep.oversight import Oversight
from outbox_core.worker.upkeep.postponed import PostponedWork

if TYPE_CHECKING:
    from outbox_core.effects.job import Job, Result
    from outbox_core.effects.model import DueEffect
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.stores.mongo.finding import WorkFinder
    from outbox_core.worker.dispatch.watcher import Watcher
    from outbox_core.worker.loop import Loop
    from outbox_core.worker.mailbox import Mailbox
    from outbox_core.worker.pool import Pool


_log = logging.getLogger("outbox.dispatcher")


class Dispatcher:
    """Claims effects for a pool, renews their leases and stores their outcomes. It also drains events."""

    def __init__(
        self,
        store: Store,
        finder: WorkFinder,
        runtime: Runtime,
        pool: Pool,
        mailbox: Mailbox,
        *,
        watch: bool,
        drain_in_pool: bool,
    ) -> None:
        self._runtime = runtime
        self.held = HeldJobs(store.tenant, runtime, lambda tenant_ids: store.group(tenant_ids).effects)
        self.peers = peers = Peers(runtime.worker, runtime.default_queue)
        wakeups = Wakeups(mailbox, runtime.clock, peers)
        standby = Standby(runtime.clock, pool, peers, wakeups)
        self.poller = poller = Poller(store, finder.polling, runtime, pool, peers, standby)
        self._settler = Settler(self.held, runtime, pool)
        self.settler_loops = self._settler.loops
        self.unblocker = Unblocker(store, runtime, pool, peers)
        self.claimer = Claimer(store, finder, runtime, self.held, pool, peers, wakeups, poller, self._settler)
        self.relay = StagedRelay(store, runtime, pool, peers)
        listener = QueueListener(
            finder.announcing,
            runtime,
            self.held,
            pool,
            peers,
            wakeups,
            poller,
            self.claimer,
            self.unblocker,
            self.relay,
            watch=watch,
        )
        self._distributor = listener.distributor
        self.inserting_runtime = replace(runtime, hints=InsertHints(runtime.hints, listener.note_stored))
        self.direct = DirectClaims(store, self.claimer, self._settler, poller, finder.now, self.held, runtime, pool)
        self.held.writer.starting = self.direct.starting
        self.drainer = Drainer(
            store,
            finder.announcing,
            self.inserting_runtime,
            self.held,
            pool,
            peers,
            wakeups,
            self.direct,
            poller.poll_now,
            watch=watch,
            in_pool=drain_in_pool,
        )
        poller.on_polled += [
            listener.note_polled,
            listener.note_controls,
            self.unblocker.note_polled,
            self.drainer.note_polled,
        ]
        self.leases = Leases(store, runtime, self.held, pool, poller.poll_now)
        self.oversight = Oversight(store.workers, finder, runtime, self.held, pool, peers)
        self.oversight.on_topics_left = wakeups.hand_over
        postponed = PostponedWork(finder, runtime, pool, poller.poll_now)
        self.oversight.on_offered = postponed.search_soon
        self.held.on_added = self.note_busy
        self.loops: list[Loop | Watcher[Any]] = [
            poller.loop,
            self.claimer.loop,
            *self._settler.loops,
            *self.leases.loops,
            self.unblocker.loop,
            self.relay.loop,
            self.drainer.loop,
            self.oversight.loop,
            AbandonedTransactions(finder, peers).loop,
            postponed.loop,
            listener.distributor.loop,
            listener.watcher,
            self.drainer.watcher,
        ]

    def note_busy(self) -> None:
        """Resume the checks that an idle worker leaves out. Never blocks."""
        for loop in (self.leases.renewer, self.oversight.loop, self.claimer.loop):
            loop.wake_if_resting()

    def note_due(self, effect: DueEffect) -> None:
        """Take this worker's own hint. Any worker may get a delayed effect, as it may get a retry in Celery."""
        if effect.delay_s > 0:
            self._distributor.expect(effect.queue, effect.tenant_id, effect.delay_s)
        else:
            self.claimer.post(effect)

    def finish(self, job: Job, result: Result) -> Settlement | None:
        """Take the result of a running job, and return how it will be settled. Never blocks."""
        returning_id = "" if isinstance(result.outcome, Delivered) else job.effect.effect_id
        settlement = self._settler.finish(job, result)
        duration_s = self._runtime.clock.monotonic() - job.started_at
        if queue := self.claimer.endpoints.queue_of(job):
            self.claimer.endpoints.slow.note_ended(queue, duration_s)
            self.claimer.post(PermitFreed(queue, job.effect.tenant_id))
        self.claimer.post_ended(RunEnded(duration_s, returning_id))
        return settlement

    def flush(self, patience_s: float) -> None:
        """After the loops have stopped, store the remaining outcomes and release the jobs that did not start."""
        clock = self._runtime.clock
        deadline = clock.monotonic() + patience_s
        self.claimer.loop.join(patience_s)
        self.drainer.loop.join(patience_s)
        for loop in self._settler.loops:
            loop.join(patience_s)
        with suppress(OutboxError):  # The effects that were last stored as claimed are then released.
            self.claimer.finish(patience_s)
        self.held.give_up_waiting()
        try:
            for write in (self.held.mark_shutdown, self.held.flush):
                retry_transient(clock, deadline, write, retry_denied=True)
        except OutboxError as error:
            _log.warning("the last outcomes could not be stored, so that work will run again: %s", error)
        self.oversight.report_stopped()
