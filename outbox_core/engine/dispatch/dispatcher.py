"""Connect the threads that claim, renew and settle effects in a worker's main process.

A change stream or a poll reports due effects. The claimer claims them for the free processes, and the pool runs each as
one request. The settler then writes their outcomes in groups.

These threads make every MongoDB call, so the worker's event loop never waits for one, and a busy pool process cannot
delay the renewal of its own lease.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.system import retry_transient
from outbox_core.engine.dispatch.abandoned import AbandonedTransactions
from outbox_core.engine.dispatch.claimer import Claimer
from outbox_core.engine.dispatch.direct import DirectClaims
from outbox_core.engine.dispatch.listener import InsertHints, QueueListener
from outbox_core.engine.dispatch.messages import PermitFreed, RunEnded
from outbox_core.engine.dispatch.oversight import Oversight
from outbox_core.engine.dispatch.peers import Peers, Wakeups
from outbox_core.engine.dispatch.poller import Poller, Standby
from outbox_core.engine.dispatch.postponed import PostponedWork
from outbox_core.engine.dispatch.unblocker import Unblocker
from outbox_core.engine.model.outcomes import Delivered
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.engine.settle.recovery import Leases
from outbox_core.engine.settle.settler import Settler
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from outbox_core.engine.dispatch.peers import Mailbox
    from outbox_core.engine.dispatch.watcher import Watcher
    from outbox_core.engine.extending import Companion
    from outbox_core.engine.model.effect import DueEffect
    from outbox_core.engine.model.job import Job, Result
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.run.loop import Loop
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.finding import WorkFinder
    from outbox_core.engine.store.store import Store


_log = logging.getLogger("outbox.dispatcher")


class Dispatcher:
    """Claims effects for a pool, renews their leases and stores their outcomes. Each worker has one."""

    def __init__(
        self,
        store: Store,
        finder: WorkFinder,
        runtime: EngineRuntime,
        pool: Pool,
        mailbox: Mailbox,
        *,
        watch: bool,
    ) -> None:
        self._runtime = runtime
        self.held = HeldJobs(store.tenant, runtime, lambda tenant_ids: store.group(tenant_ids).effects)
        self.peers = peers = Peers(runtime.worker, runtime.default_queue)
        self.wakeups = wakeups = Wakeups(mailbox, runtime.clock, peers)
        standby = Standby(runtime.clock, pool, peers, wakeups)
        self.poller = poller = Poller(store, finder.polling, runtime, pool, peers, standby)
        self.settler = Settler(self.held, runtime, pool)
        self.unblocker = Unblocker(store, runtime, pool, peers)
        self.claimer = Claimer(store, finder, runtime, self.held, pool, peers, wakeups, poller, self.settler)
        self.listener = listener = QueueListener(
            finder.announcing,
            runtime,
            self.held,
            pool,
            peers,
            wakeups,
            poller,
            self.claimer,
            self.unblocker,
            watch=watch,
        )
        self.insert_hints = InsertHints(runtime.hints, listener.note_stored)
        """The hints for a feature that inserts effects in this process."""
        self.direct = DirectClaims(self.claimer, poller, finder.now, self.held, runtime, pool)
        self.held.writer.starting = self.direct.starting
        poller.on_polled += [listener.note_polled, listener.note_controls, self.unblocker.note_polled]
        self.leases = Leases(store, runtime, self.held, pool, poller.poll_now)
        self.oversight = Oversight(store.workers, finder, runtime, self.held, pool, peers)
        self.oversight.on_topics_left = wakeups.hand_over
        self._postponed = PostponedWork(finder, runtime, pool, poller.poll_now)
        self.oversight.on_offered = self._postponed.search_soon
        self.held.on_added = self.note_busy
        self._abandoned = AbandonedTransactions(finder, peers)
        self._companions: list[Companion] = []

    def attach(self, companion: Companion) -> None:
        """Add a feature's thread to `loops`, and give it the result of each poll."""
        self._companions.append(companion)
        self.poller.on_polled.append(companion.note_polled)

    @property
    def loops(self) -> list[Loop | Watcher[Any]]:
        """The threads, which the worker starts and stops."""
        return [
            self.poller.loop,
            self.claimer.loop,
            *self.settler.loops,
            *self.leases.loops,
            self.unblocker.loop,
            *(companion.loop for companion in self._companions),
            self.oversight.loop,
            self._abandoned.loop,
            self._postponed.loop,
            self.listener.distributor.loop,
            self.listener.watcher,
        ]

    def note_busy(self) -> None:
        """Resume the checks that an idle worker skips. Never blocks."""
        for loop in (self.leases.renewer, self.oversight.loop, self.claimer.loop):
            loop.wake_if_resting()

    def note_due(self, effect: DueEffect) -> None:
        """Receive a hint from this worker that an effect is due, or soon will be.

        This worker claims a due effect itself. Any worker may get a delayed one, as it may get a retry in Celery.
        """
        if effect.delay_s > 0:
            self.listener.distributor.expect(effect.queue, effect.tenant_id, effect.delay_s)
        else:
            self.claimer.post(effect)

    def finish(self, job: Job, result: Result) -> Settlement | None:
        """Queue the result of a running job to be stored, and return how it will be settled. Never blocks."""
        returning_id = "" if isinstance(result.outcome, Delivered) else job.effect.effect_id
        settlement = self.settler.finish(job, result)
        duration_s = self._runtime.clock.monotonic() - job.started_at
        for gate in self.claimer.gates:
            if queue := gate.note_ended(job, result.outcome, duration_s):
                self.claimer.post(PermitFreed(queue, job.effect.tenant_id))
        self.claimer.post_ended(RunEnded(duration_s, returning_id))
        return settlement

    def flush(self, patience_s: float) -> None:
        """After the loops have stopped, store the remaining outcomes and release the jobs that did not start."""
        clock = self._runtime.clock
        deadline = clock.monotonic() + patience_s
        self.claimer.loop.join(patience_s)
        for companion in self._companions:
            companion.loop.join(patience_s)
        for loop in self.settler.loops:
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
