"""Track the jobs of one worker, from their claim until their outcome is stored or they are released.

A job is an effect that this worker has claimed. It waits for a process (`add`), runs (`start`), and is finished
(`finish`) until its outcome is stored. A job that is given up (`give_up`) is released instead: its effect becomes
pending again without using an attempt. The leases of running and finished jobs are renewed. A waiting job needs no
renewal, because it is given up unless it starts soon.

All of this state is in memory. If the worker dies, its leases expire and `recovery.py` takes over.
"""

from __future__ import annotations

import math
import threading
from enum import Enum, auto
from typing import TYPE_CHECKING

from outbox_core.common.copying import replaced
from outbox_core.common.limits import MAX_COMMAND_ROWS, TRANSACTIONAL_MARGIN
from outbox_core.engine.model.flow import DEFAULT_RETRIES
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.job import Finished, Result
from outbox_core.engine.model.leases import Held
from outbox_core.engine.model.outcomes import Dropped, DropReason, PassedOver, settlement
from outbox_core.engine.model.states import KILLED
from outbox_core.engine.run.running import report_unknown
from outbox_core.engine.settle.unwritten import Slowdown, outcome_write, slowdown
from outbox_core.engine.settle.write_queue import Write, WriteQueue
from outbox_core.engine.settle.writer import OutcomeWriter
from outbox_core.engine.telemetry.meters import Count
from outbox_core.engine.telemetry.task_runs import Timing
from outbox_core.engine.workflows.ending import calls_after_outcome
from outbox_core.errors import WriteConflictError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence
    from datetime import timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Stores


_DROPPED_BEFORE_THE_RUN = (DropReason.EXPIRED, DropReason.LABEL_SPENT, DropReason.CARD_GONE)

_MAX_WITHOUT_OUTCOME = 1_000
"""How many runs that ended without an outcome are remembered, so that `compare` does not report them as unstarted."""

_OUTCOME_GRACE_S = 0.5
"""How long the lease of a newly finished job goes without renewal. Its outcome is usually stored within this time."""

_SLOWDOWN_AGE_S = 0.05
"""How long a decision about slowing claims is reused, because it reads every unwritten outcome."""


class ClaimStatus(Enum):
    """What a worker knows of an effect that is claimed in its name."""

    HELD = auto()
    """The job is waiting, running or being released, or its outcome is still to be stored."""
    RAN = auto()
    """The job was started, but there is nothing to write, for example because the response to its commit was lost."""
    UNSTARTED = auto()
    """The worker has no record of the job."""


class HeldJobs:
    """A worker's jobs, each of which is waiting, running, finished or being released. Thread-safe.

    `add`, `start`, `finish` and `give_up` never use the store, so a worker's event loop can call them. The methods that
    use the store may raise TransientError, and can then be called again.
    """

    def __init__(
        self,
        stores: Stores,
        runtime: EngineRuntime,
        effects_of: Callable[[Sequence[str]], MongoEffectStore] | None = None,
    ) -> None:
        """`effects_of` returns a handle for several tenants. It is needed if one write may cover more than one."""
        self._stores = stores
        self._runtime = runtime
        self.writer = OutcomeWriter(stores, runtime, effects_of)
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.
        self._waiting: dict[Job, float] = {}
        """The waiting jobs, each with the monotonic time by which it must start."""
        self._running: dict[Job, None] = {}
        self.outcomes: WriteQueue[Finished] = WriteQueue("storing outcomes", runtime.clock, self._store_outcomes)
        self.releases: WriteQueue[Job] = WriteQueue("releasing work", runtime.clock, self._store_releases)
        self._slowdown = Slowdown()
        self._slowdown_until = -math.inf
        self._ended: dict[Job, Finished | None] = {}
        """The jobs that have run and are not known to be settled, each with its outcome if it has one."""
        self._abandoned: dict[Held, float] = {}
        """The claims that `compare` has reported as unstarted, and when. `add` ignores them."""
        self._renew_at: dict[Job, float] = {}
        self._marked: set[str] = set()
        """The tenants for which `mark_shutdown` has written its record."""
        self._unused: dict[Job, None] = {}
        self.on_unused: Callable[[Sequence[Job]], None] = lambda _: None
        """Receives each job under a limit whose task was never called, once, so that its permit can be refunded."""
        self.on_added: Callable[[], None] = lambda: None
        self.released = 0
        self.stalled: Collection[Job] = ()
        """The running jobs that cannot make progress. Their leases are not renewed, so others can reclaim them."""
        self.are_outcomes_stalled = False
        """Whether the thread that stores outcomes is blocked. The leases of finished jobs are then not renewed."""

    @property
    def unfinished(self) -> int:
        """The number of waiting and running jobs."""
        return len(self._waiting) + len(self._running)

    @property
    def has_unreleased(self) -> bool:
        """Whether `release` has anything to do."""
        return bool(self.releases or self._unused)

    @property
    def is_empty(self) -> bool:
        """Whether no lease needs to be renewed or released."""
        with self._lock:
            return not (self.unfinished or self.outcomes or self.has_unreleased)

    def slowdown(self) -> Slowdown:
        """Return which claims must wait, because their outcomes are stored more slowly than their jobs finish."""
        now = self._runtime.clock.monotonic()
        if now >= self._slowdown_until or not self.outcomes:
            self._slowdown = slowdown(self.outcomes.writes(), now, self._runtime.limits)
            self._slowdown_until = now + _SLOWDOWN_AGE_S
        return self._slowdown

    def is_unsettled(self, job: Job) -> bool:
        """Return whether the job is running, or has ended and is not known to be settled."""
        with self._lock:
            return job in self._running or job in self._ended

    def has_suspect(self) -> bool:
        """Return whether a waiting or running job may be what kills its workers; see `Effect.is_suspect`."""
        with self._lock:
            return any(job.effect.is_suspect for job in (*self._waiting, *self._running))

    def is_waiting(self, job: Job) -> bool:
        """Return whether the job is still held and has not started."""
        return job in self._waiting

    def waiting(self) -> list[Job]:
        """Return the jobs that have not started."""
        with self._lock:
            return list(self._waiting)

    def running(self) -> list[Job]:
        """Return the running jobs."""
        with self._lock:
            return list(self._running)

    def unfinished_since(self, moment: float) -> list[Job]:
        """Return the jobs that have been waiting or running since a time of the monotonic clock."""
        with self._lock:
            waiting = [job for job in self._waiting if job.sent_at <= moment]
            return waiting + [job for job in self._running if job.started_at <= moment]

    def add(self, jobs: Iterable[Job]) -> None:
        """Add newly claimed jobs as waiting. Each is released unless it starts within SLICE_TIME."""
        limits = self._runtime.limits
        start_by = self._runtime.clock.monotonic() + limits.slice_time.total_seconds()
        with self._lock:
            for job in jobs:
                if not (self._abandoned and _held(job) in self._abandoned):
                    self._waiting[job] = start_by
        self.on_added()

    def join(self, jobs: Sequence[Job]) -> list[Job]:
        """Combine the jobs that still wait into one batch, and return a list of its first job, or an empty list.

        The remaining jobs become the `others` of the first, and are tracked only through it.
        """
        with self._lock:
            waiting = [job for job in jobs if job in self._waiting]
            for job in waiting[1:]:
                del self._waiting[job]
            if waiting:
                waiting[0].others = waiting[1:]
        return waiting[:1]

    def compare(self, claimed: Iterable[Held]) -> dict[Held, ClaimStatus]:
        """Return what this worker knows of each effect that MongoDB shows as claimed in its name.

        The caller can safely release the unstarted ones: if their claim reaches `add` later, it is ignored.
        """
        now = self._runtime.clock.monotonic()
        with self._lock:
            self._prune(now)
            known = {_held(job): ClaimStatus.HELD if one else ClaimStatus.RAN for job, one in self._ended.items()}
            releasing = [write.item for write in self.releases.writes()]
            unfinished = _members((*self._waiting, *self._running, *releasing))
            known |= dict.fromkeys(map(_held, unfinished), ClaimStatus.HELD)
            statuses = {one: known.get(one, ClaimStatus.UNSTARTED) for one in claimed}
            self._abandoned |= {one: now for one in statuses if one not in known}
        return statuses

    def _prune(self, now: float) -> None:
        """Forget the written outcomes, the oldest runs without one, and the claims that `start` would refuse anyway."""
        written = [job for job, finished in self._ended.items() if finished and finished.written]
        without_outcome = [job for job, finished in self._ended.items() if finished is None]
        for job in (*written, *without_outcome[:-_MAX_WITHOUT_OUTCOME]):
            del self._ended[job]
        oldest = now - self._runtime.limits.effect_lease.total_seconds()
        self._abandoned = {one: at for one, at in self._abandoned.items() if at >= oldest}

    def keep_waiting(self, job: Job, duration: timedelta) -> None:
        """Let a job wait longer before it is released. `duration` must be well within the lease."""
        with self._lock:
            if job in self._waiting:
                self._waiting[job] = self._runtime.clock.monotonic() + duration.total_seconds()

    def start(self, job: Job) -> bool:
        """Mark a job as running. Returns False if it was released or its lease has expired (E27)."""
        now = self._runtime.clock.monotonic()
        renew_at = job.sent_at + self._runtime.limits.renew_interval.total_seconds()
        if job.transaction_limit is not None:
            # The run extends its own lease first, because a renewal would abort its transaction.
            renew_at = now + (job.transaction_limit + TRANSACTIONAL_MARGIN / 2).total_seconds()
        with self._lock:
            if job not in self._waiting:
                return False
            if now >= job.lease_ends:
                self.give_up([job])
                return False
            del self._waiting[job]
            job.started_at = now
            self._running[job] = None
            self._renew_at[job] = renew_at
            return True

    def skip(self, job: Job, result: Result) -> None:
        """Finish a waiting job with the given result, without running it."""
        if self.start(job):
            self.note_unused(job)
            self.finish(job, result)

    def note_unused(self, job: Job) -> None:
        """Note that a job's task or bot was not called, and will not be under this claim."""
        if job.effect.queue.key and job.effect.batch_size <= 1:  # A batch has one permit for all its calls.
            with self._lock:
                self._unused[job] = None

    def finish(self, job: Job, result: Result) -> Settlement | None:
        """Queue a running job's outcome for writing, and return its settlement, or None if it has none."""
        finished = self.take_result(job, result)
        self.outcomes.add([outcome_write(self._runtime, one) for one in finished])
        return finished[0].settlement if finished else None

    def take_result(self, job: Job, result: Result) -> list[Finished]:
        """Mark a running job as ended, and return what must be written for it and the other jobs of its batch."""
        runtime = self._runtime
        with self._lock:
            if not self._forget(job):
                return []
            self._ended |= dict.fromkeys(job.members)
            if job.effect.queue.key and _never_began(job, result, runtime.limits):
                self.note_unused(job)
        if result.ran is not None:
            name, seconds = result.ran
            runtime.meters.count(Count.RUNS, 1, name)
            runtime.meters.count(Count.RUN_SECONDS, seconds, name)
        others = result.others or [Result(result.outcome, interrupted=result.interrupted) for _ in job.others]
        results = [result, *others]
        return [
            one for member, own in zip(job.members, results, strict=True) if (one := self._finished_as(member, own))
        ]

    def _finished_as(self, job: Job, result: Result) -> Finished | None:
        """Turn one job's result into its settlement and follow-on calls. Returns None if it has no outcome."""
        runtime = self._runtime
        job.result.has_steps = result.has_steps  # A pool process has set it on its own copy of the job.
        if result.lost:
            self.writer.note_lost(job)
        if result.outcome is None:
            return None
        now = job.now()
        if isinstance(result.outcome, PassedOver):
            with job.log_context():
                report_unknown(runtime, job.effect, result.outcome, now)
        retries = job.retries or DEFAULT_RETRIES
        settled = settlement(job.effect, result.outcome, now, runtime.limits, runtime.entropy.jitter(), retries)
        settled = replaced(
            settled,
            failed_steps=result.failed_steps,
            path=result.path,
            calls_ordinary=result.calls_ordinary,
            has_output=result.has_output,
            interrupted=result.interrupted,
            batch_limit=result.batch_limit,
            keep=job.keep,
            ran=job.run_period(result),
        )
        ending = calls_after_outcome(runtime.entropy, job.effect, settled, result.follow_ons, result.children)
        follow_ons = [*result.follow_ons, *ending]
        job.settlement = settled
        finished = Finished(job, settled, follow_ons, committed=result.committed, timing=_timing(job, result, settled))
        if not result.committed:
            limits = runtime.limits
            due_at = job.lease_ends - (limits.effect_lease - limits.renew_interval).total_seconds()
            finished.renew_at = max(due_at, runtime.clock.monotonic() + _OUTCOME_GRACE_S)
        with self._lock:
            self._ended[job] = finished
        return finished

    def _forget(self, job: Job) -> bool:
        """Remove a job from the running ones, and return whether it was among them."""
        with self._lock:
            self._renew_at.pop(job, None)
            held = job in self._running
            self._running.pop(job, None)
            return held

    def give_up(self, jobs: Iterable[Job]) -> None:
        """Queue jobs for `release`, which uses no attempt. A job that had started must have stopped running."""
        with self._lock:
            for job in jobs:
                if self._waiting.pop(job, None) is not None:
                    self.note_unused(job)
                    self.releases.add([_release_write(job)])
                elif self._forget(job):
                    job.result.interrupted = True
                    self.releases.add([_release_write(job)])

    def give_up_if_waiting(self, job: Job) -> bool:
        """Give up a job unless it has started, and return whether it was given up."""
        with self._lock:
            waiting = job in self._waiting
            if waiting:
                self.give_up([job])
        return waiting

    def give_up_waiting(self, *, only_late: bool = False) -> int:
        """Give up the jobs that have not started, or only those that have waited too long. Returns their number."""
        now = self._runtime.clock.monotonic()
        with self._lock:
            jobs = [job for job, start_by in self._waiting.items() if not only_late or start_by <= now]
            self.give_up(jobs)
        return len(jobs)

    def release(self) -> None:
        """Make the jobs that were given up pending again."""
        self.report_unused()
        self.releases.write_all()

    def _store_releases(self, jobs: Sequence[Job], had_conflict: bool) -> None:  # noqa: FBT001 - as the queue calls it
        effect_ids = [job.effect.effect_id for job in _members(jobs)]
        effects = self.writer.effects_of(jobs)
        effects.release(jobs[0].claim, effect_ids, had_conflict=had_conflict, interrupted=jobs[0].result.interrupted)
        with self._lock:
            self.released += len(jobs)
        for tenant_id, queue in dict.fromkeys((job.effect.tenant_id, str(job.effect.queue)) for job in jobs):
            hint_queue(self._runtime.hints, tenant_id, queue)

    def renew(self) -> list[Job]:
        """Renew the leases that are due for it in one write, and return the running jobs whose claim was lost."""
        limits = self._runtime.limits
        sent_at = self._runtime.clock.monotonic()
        jobs = {_held(job): job for job in self._to_renew(sent_at)}
        if not jobs:
            return []
        held = list(map(_held, _members(jobs.values())))
        renewal = self.writer.effects_of(jobs.values()).renew_claims(held, limits.effect_lease)
        # A batch continues as long as any of its calls still has its claim.
        lost = [job for job in jobs.values() if renewal.lost.issuperset(map(_held, job.members))]
        answered = renewal.renewed | renewal.lost
        renewed = [job for job in jobs.values() if answered.issuperset(map(_held, job.members)) and job not in lost]
        with self._lock:
            for job in renewed:
                job.lease_ends = sent_at + limits.effect_lease.total_seconds()
                if job in self._renew_at:
                    self._renew_at[job] = sent_at + limits.renew_interval.total_seconds()
            lost = [job for job in lost if self._renew_at.pop(job, None) is not None]
        # A transactional job is not reported: either it has committed, or the fence will refuse its commit.
        return [job for job in lost if job.transaction_limit is None]

    def _to_renew(self, now: float) -> list[Job]:
        """Return the running jobs whose leases are to be renewed.

        Once one renewal is due, those that are due within half an interval are made with it. The number of writes then
        does not grow with the number of jobs.
        """
        soon = now + self._runtime.limits.renew_interval.total_seconds() / 2
        with self._lock:
            due = [job for job, renew_at in self._renew_at.items() if renew_at <= now and job not in self.stalled]
            if not due:
                return []
            early = [job for job, renew_at in self._renew_at.items() if now < renew_at <= soon]
        return due + [job for job in early if job.transaction_limit is None and job not in self.stalled]

    def take_reclaimed(self, overdue: Collection[Held], read_at: float) -> list[Job]:
        """Return the stalled jobs that another worker has reclaimed. Each is returned only once.

        `overdue` has all the overdue leases at `read_at`. An expired lease that is not among them has been reclaimed. A
        transactional job is omitted, because it extends its own lease, and cannot commit without its claim.
        """
        with self._lock:
            ended = [job for job in self.stalled if job.lease_ends < read_at and job.transaction_limit is None]
            lost = [job for job in ended if not any(_held(member) in overdue for member in job.members)]
            return [job for job in lost if self._renew_at.pop(job, None) is not None]

    def finished_to_renew(self) -> list[Finished]:
        """Return the finished jobs whose leases are to be renewed, grouped as in `_to_renew`.

        An outcome that is being written is omitted, because a renewal would conflict with its write.
        """
        if self.are_outcomes_stalled:
            return []
        now = self._runtime.clock.monotonic()
        soon = now + self._runtime.limits.renew_interval.total_seconds() / 2
        finished = [one for one in self.outcomes.idle_items() if one.renew_at <= soon]
        return finished if any(one.renew_at <= now for one in finished) else []

    def renew_finished(self) -> None:
        """Renew the finished jobs' leases that are due, in a write that no running job shares (E60)."""
        limits = self._runtime.limits
        sent_at = self._runtime.clock.monotonic()
        finished = {_held(one.job): one for one in self.finished_to_renew()}
        if not finished:
            return
        effects = self.writer.effects_of(one.job for one in finished.values())
        renewal = effects.renew_claims(list(finished), limits.effect_lease)
        for held in renewal.renewed:
            finished[held].renew_at = sent_at + limits.renew_interval.total_seconds()
        for held in renewal.lost:
            finished[held].renew_at = math.inf

    def mark_shutdown(self) -> None:
        """Record that this worker was asked to stop, so that its running jobs use no attempt if it is then killed."""
        for tenant_id in sorted({job.effect.tenant_id for job in self.running()} - self._marked):
            self._stores(tenant_id).effects.mark_shutdown(self._runtime.worker)
            self._marked.add(tenant_id)

    def write_outcomes(self) -> None:
        """Store the outcomes of the finished jobs. Those that could not be stored are kept for the next call."""
        self.report_unused()
        self.outcomes.write_all()

    def _store_outcomes(self, finished: Sequence[Finished], had_conflict: bool) -> None:  # noqa: FBT001 - as above
        self.writer.write(finished, had_conflict=had_conflict)
        with self._lock:
            for one in finished:
                self._ended.pop(one.job, None)

    def flush(self) -> None:
        """Store the outcomes and the releases, for a caller that has no threads to do so.

        If an outcome meets a write conflict, the leases of the unwritten outcomes are renewed as needed.
        """
        try:
            self.write_outcomes()
        except WriteConflictError:
            self.renew_finished()
            raise
        finally:
            self.release()

    def report_unused(self) -> None:
        """Call `on_unused` with the jobs that `note_unused` has recorded since the last report."""
        with self._lock:
            jobs = [job for job in self._unused if job not in self._running]  # Its result may note it again.
            for job in jobs:
                del self._unused[job]
        if jobs:
            self.on_unused(jobs)


def _never_began(job: Job, result: Result, limits: Limits) -> bool:
    """Return whether a result shows that the task or bot was not called."""
    effect = job.effect
    if effect.call is not None and (effect.call.revoked or effect.attempts >= limits.max_effect_attempts):
        return True
    dropped = isinstance(result.outcome, Dropped) and result.outcome.reason in _DROPPED_BEFORE_THE_RUN
    return dropped and result.ran is None


def _release_write(job: Job) -> Write[Job]:
    return Write(item=job, work=job.work, shares=(job.claim_id, job.result.interrupted), max_count=MAX_COMMAND_ROWS)


def _members(jobs: Iterable[Job]) -> list[Job]:
    return [member for job in jobs for member in job.members]


def _held(job: Job) -> Held:
    return Held(job.effect.effect_id, job.claim_id)


def _timing(job: Job, result: Result, settled: Settlement) -> Timing | None:
    """Return the times of a run, or None if nothing ran."""
    if result.ran is not None:
        started = result.ran_from
        seconds = result.ran[1]
    elif settled.error_class in KILLED:
        started = job.started_at
        seconds = job.clock.monotonic() - started
    else:
        return None
    effect = job.effect
    # A webhook delivery that has passed a backlog has the due time of that backlog.
    due_at = effect.due_at if effect.call else max(effect.due_at, effect.created_at)
    until_claim = (job.claimed_at - due_at).total_seconds()
    return Timing(max(0.0, until_claim + started - job.sent_at), seconds)
