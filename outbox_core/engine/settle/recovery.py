"""Renew a worker's leases, and make the effects of a dead worker pending again once their leases have expired.

`Leases` runs the threads that do this, and that release the jobs which do not start.

There is no coordinator: every worker runs a `Recovery`, which checks the leases of all workers. With the default
settings, a lease lasts 30 s and is renewed every 10 s. Suppose that worker A is killed while it runs `send_invoice`:

1. At 0 s, A renews the lease for the last time. The effect remains `claimed`, with A's `claim_id`.
2. From 15 s, the lease is overdue, which means that less than half of it remains. Worker B reads the overdue leases at
   least every 5 s, and so notices it by 20 s.
3. B cannot tell yet whether A is dead, or MongoDB has been refusing everyone's writes. So every 2 s it reads the leases
   again and makes a small test write. Six writes in a row, a "series", show that A could have renewed for 10 s. An
   error restarts the series, so after an outage every live worker has time to renew.
4. At 30 s the lease expires, by MongoDB's clock, and B reclaims the effect at its next check. One update makes the
   effect `pending` at its original due time, clears `claim_id`, adds 1 to `attempts`, and records the reclaim in
   `history`. It also sets `runs_alone`, so that the effect is next claimed by itself, although it still runs beside
   other jobs. The update matches only an expired lease, so it is harmless if worker C makes it too (E28).
5. Any worker claims the effect under a new `claim_id`, and runs `send_invoice` again.

A call cannot kill workers forever. Once it has used two attempts, it is a "suspect", of which a worker holds only one.
After MAX_EFFECT_ATTEMPTS, which is 5 by default and unrelated to Celery's `max_retries`, the worker that claims it
stores the outcome `Hung` instead of running it. Its `Kind` decides that: a task fails with Celery's `WorkerLostError`,
so that its error handlers run (`running/attempt.py`), and `check_effect` in `run/jobs.py` stops a bot.

The calls that A had claimed but not yet started also use an attempt, because their documents do not show the
difference. The reclaim uses no attempt if A had been asked to stop (`HeldJobs.mark_shutdown`), if the call ran in a
batch with others, or, a limited number of times, if A ends the runs whose leases it cannot renew (`Cutoff`).

If A was only frozen or disconnected, it may still finish the run. Until step 4, its renewals and its outcome are
accepted, even if the lease has expired. After step 4 they match nothing, because their filter has the old `claim_id`.
When a renewal shows that the claim is lost, A ends the run if its pool can. If the run finishes anyway, A logs a
warning and discards the late outcome with its follow-on tasks (`writer.py`). The task may thus run twice, but only one
outcome is stored.

`Cutoff` ends the runs that must not overlap others, if their leases cannot be renewed. By default, these are the runs
with an ordering key or a concurrency of 1. END_UNRENEWED_RUNS=on adds all limited runs. Suppose that A loses its
connection to MongoDB while it runs `set_price`, which has an ordering key. B reclaims the effect when the lease
expires, and runs it and then the key's next call. A ends its run first, so that it cannot set the old price afterwards.

If only a process of A's pool dies, no lease has to expire. A stores the outcome `Crashed` at once, which counts as
a reclaim does. The transactions that a dead worker leaves open are aborted by `abandoned.py`.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.background import log_in_background
from outbox_core.common.ids import effect_label
from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.engine.limits.claiming.refunds import refund
from outbox_core.engine.model.effect import Claim
from outbox_core.engine.model.leases import MAX_OVERDUE, Ends
from outbox_core.engine.mongo.client import compressed
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import IDLE, REST_S, Loop
from outbox_core.engine.settle.held import ClaimStatus
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.leases import Held, Lease
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.leases import MongoLeases
    from outbox_core.engine.store.store import Store

_log = logging.getLogger("outbox.dispatcher")

_IDLE_S = 5.0
_MAX_GAP_S = 2.0
_MIN_GAPS = 5

_CHECK_S = 0.25
_RECORD_S = 3_600.0
"""The time after which `record` writes again, because a worker's document expires during a very long outage."""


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
        return min(releases.write_groups(), releases.write_delayed())


class Recovery:
    """The loop that reads the overdue leases, and reclaims those that have expired.

    A lease is reclaimed only if it has been overdue throughout a series of this worker's test writes that spans a
    renewal interval. Without overdue leases, nothing is written.

    An overdue lease may also be in this worker's own name. If the worker still has the job, it does not reclaim it,
    because it is trying to renew, settle or release it. If the job never started, for example because the response to
    the claim was lost, the effect is released at once, which uses no attempt.

    A worker reclaims nothing while it is stalled, which means alive but blocked, for example by a full log pipe.
    `worker/celery/stalls.py` detects that, and sets `may_reclaim`. The same cause may stall the other workers, so once
    it has gone, they get a whole series in which to renew.
    """

    def __init__(self, store: Store, runtime: EngineRuntime, held: HeldJobs, on_reclaimed: Callable[[], None]) -> None:
        self._store = store
        self._leases = store.maintenance.leases
        self._runtime = runtime
        self._held = held
        self._on_reclaimed = on_reclaimed
        self.on_lost: Callable[[Job], None] = lambda _: None
        """Called once for a stalled job that another worker has reclaimed. Its lease is not being renewed."""
        self.may_reclaim: Callable[[Sequence[Lease]], bool] = lambda _: True
        """Called after each test write with the leases to reclaim, if any. Returning False restarts every series."""
        interval_s = runtime.limits.renew_interval.total_seconds()
        self._idle_s = min(_IDLE_S, interval_s / 2)
        self._gaps = max(_MIN_GAPS, math.ceil(interval_s / _MAX_GAP_S))
        self._gap_s = interval_s / self._gaps
        self._writes: dict[Held, int] = {}
        """For each overdue lease, the number of test writes in its series so far."""
        self._step_at = -math.inf
        self.loop = Loop("reclaiming expired leases", self.step)

    def step(self) -> float:
        """Check the leases if a check is due, and return the seconds until the next step."""
        runtime = self._runtime
        if runtime.stopping():
            return self._idle_s
        if runtime.clock.monotonic() >= self._step_at:
            try:
                self._recover()
            finally:
                self._step_at = runtime.clock.monotonic() + self._gap_s
            if not self._writes:
                # Workers that started together must not all reclaim the same leases at the same moment.
                idle_s = self._idle_s * (0.65 + runtime.entropy.jitter() / 4)  # From 0.85 to 0.95 times.
                self._step_at = runtime.clock.monotonic() + idle_s
        return max(0.0, self._step_at - runtime.clock.monotonic())

    def _recover(self) -> None:
        """Read the overdue leases, make one test write, and reclaim or release the effects that qualify."""
        runtime = self._runtime
        earlier, self._writes = self._writes, {}  # An error restarts every series.
        read_at = runtime.clock.monotonic()
        with compressed():
            leases = self._leases.overdue(runtime.limits.effect_lease / 2)
        if len(leases) < MAX_OVERDUE:
            for job in self._held.take_reclaimed({lease.held for lease in leases}, read_at):
                self.on_lost(job)
        statuses = self._held.compare([lease.held for lease in leases if lease.worker == runtime.worker])
        if not leases:
            return
        self._leases.check_writes()
        writes = {lease.held: earlier.get(lease.held, 0) + 1 for lease in leases}
        unstarted = [lease for lease in leases if statuses.get(lease.held) is ClaimStatus.UNSTARTED and lease.claim_id]
        not_held = [
            lease for lease in set(leases).difference(unstarted) if statuses.get(lease.held) is not ClaimStatus.HELD
        ]
        due = [lease for lease in not_held if lease.expired and writes[lease.held] > self._gaps]
        if not self.may_reclaim(due):
            writes = {}
        elif due:
            self._reclaim(due)
        self._writes = writes  # An effect that is locked against its release must not delay the reclaims.
        if unstarted:
            self._release(unstarted)

    def _release(self, leases: Sequence[Lease]) -> None:
        """Release effects that are claimed in this worker's name, but that it never started."""
        by_claim = defaultdict(list)
        for lease in leases:
            by_claim[lease.claim_id].append(lease)
        for claim_id, group in by_claim.items():
            first = group[0]
            claim = Claim(
                claim_id=claim_id, worker=first.worker, effects=(), claimed_at=first.ends, lease_ends=0.0, more=False
            )
            if released := self._effects_of(group).release(claim, [lease.effect_id for lease in group]):
                _log.warning(
                    "released %d claims, such as that of %s, that were made in this worker's name but never reached it",
                    released,
                    effect_label(first.effect_id),
                )
                self._on_reclaimed()

    def _reclaim(self, leases: Sequence[Lease]) -> None:
        size = self._runtime.limits.command_rows
        for start in range(0, len(leases), size):
            group = leases[start : start + size]
            self._effects_of(group).reclaim(only=[lease.effect_id for lease in group])
            self._on_reclaimed()  # Even for a count of 0, which omits what a timed-out first write has reclaimed.
        for lease in leases:
            if lease.worker == self._runtime.worker:
                _log.warning(
                    "reclaiming %s: this worker ran it, but no outcome was stored", effect_label(lease.effect_id)
                )

    def _effects_of(self, leases: Sequence[Lease]) -> MongoEffectStore:
        return self._store.group(list(dict.fromkeys(lease.tenant_id for lease in leases))).effects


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
