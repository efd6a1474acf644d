"""Decide how many effects a worker claims.

It claims for the processes that ordinary tasks leave free or, if no other worker can take its work, for at least half
of its pool. While jobs are quick, it also claims those that should start within CLAIM_AHEAD, or within 0.4 of
SLICE_TIME if it has a backlog and no limited work takes turns with that. It releases what has not started after
SLICE_TIME. It claims nothing while it holds as many unwritten outcomes as it may.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch import timings
from outbox_core.engine.dispatch.claim_size import ClaimSize
from outbox_core.engine.dispatch.loop import POLL_S
from outbox_core.engine.dispatch.pacing import Rate
from outbox_core.engine.model.stored_queues import broker_queue

if TYPE_CHECKING:
    from collections.abc import Container

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.pool import Pool
    from outbox_core.engine.settle.held import HeldJobs

_BACKLOG_SHARE = 0.4
_BACKFILL_SHARE = 0.15
"""Less of a backfill is claimed ahead, because a live event may have to wait for three claims."""

_STEADY_JOBS = 30
"""This many recent jobs show that the next ones will be quick too."""


class Capacity:
    """While other workers are free, the worker claims nothing that would wait behind its ordinary tasks."""

    def __init__(self, clock: Clock, limits: Limits, held: HeldJobs, pool: Pool) -> None:
        self._clock = clock
        self._limits = limits
        self._held = held
        self._pool = pool
        self._finished = Rate(clock, timings.RECENT_S, limits.claim_batch)
        self._busy_since: float | None = None
        self._full = False
        self.claim_size = ClaimSize(clock, limits.claim_batch)
        self._job_s = POLL_S
        """The average duration of recent jobs."""
        self.backlog = False
        """Whether the last claim left due effects."""
        self._others_are_free = False
        self._permitted_at = -math.inf
        self._lead_s: dict[str, float] = {}
        """For each stored queue with permits, how long before a process is free its claim may begin."""
        self._held_when_caught_up = 0
        """The unfinished jobs when nothing was last due. Their ends do not show that later jobs are quick."""
        self._finished_since_caught_up = 0
        self.reserved = 0
        """The room that drains and the settler have taken."""
        self.refill_at = 0
        """Nothing is wanted while more jobs than this are unfinished."""

    def note_finished(self, seconds: float) -> None:
        """Note that a job has left its process after this long."""
        if self._finished.recent():
            self._job_s += timings.AVERAGE_WEIGHT * (seconds - self._job_s)
        else:
            self._job_s = seconds
        self._finished.note()
        self._finished_since_caught_up += 1

    def note_caught_up(self, *, is_shared: bool) -> None:
        """Note that nothing is due. If other workers could start the next jobs, those must first prove to be quick."""
        if is_shared and self._finished.recent() < _STEADY_JOBS:
            self._held_when_caught_up = self._held.unfinished
            self._finished_since_caught_up = 0

    def note_permitted(self, queue: str, seconds: float, *, more: bool) -> None:
        """Note how long a claim with permits took, and whether its limits allow `more`."""
        is_slow = seconds > self._limits.claim_ahead.total_seconds()
        self._lead_s[queue] = min(seconds, timings.LONGEST_LEAD_S) if more and is_slow else 0.0
        self._permitted_at = self._clock.monotonic()

    def note_skipped(self, skipped: int, claimed: int) -> None:
        """Note that some of a claim's effects needed no process, and so took no time."""
        self._job_s *= (claimed - skipped) / claimed
        self._finished.note(skipped)
        self._finished_since_caught_up += skipped

    def note_others(self, free_queues: Container[str], *, needed: bool) -> None:
        """Note the queues that have another free worker, and whether due effects need this one nevertheless.

        If none do, the jobs of those queues that wait behind ordinary tasks are released.
        """
        self._others_are_free = not needed
        if needed or self._pool.spare():
            return
        held = self._held
        jobs = [job for job in held.waiting() if broker_queue(job.effect.queue) in free_queues]
        has_released = False
        for job in jobs:
            if held.give_up_if_waiting(job):
                has_released = True
        if has_released:
            self._pool.note_released()

    def _processes(self) -> int:
        return self._pool.spare() if self._others_are_free else self._pool.share()

    def permits_wanted(self, queue: str) -> int:
        """Return how many processes are free or, if a limit is not reached, should be by the end of a slow claim."""
        self.refill_at = self._processes()
        free = self._processes() - self._held.unfinished - self.reserved
        if lead_s := self._lead_s.get(queue):
            now = self._clock.monotonic()
            free += sum(abs(job.started_at + self._job_s - now) < lead_s for job in self._held.running())
        return 0 if self._held.slowdown().is_total else min(free, self._limits.claim_batch)

    def wanted(self, *, is_backfill: bool = False) -> int:
        """Return how many effects to claim."""
        processes = self._processes()
        ahead = self._ahead(processes, _BACKFILL_SHARE if is_backfill else _BACKLOG_SHARE)
        unfinished = self._held.unfinished + self.reserved
        self.refill_at = processes + ahead // 2
        if unfinished > self.refill_at or self._held.slowdown().is_total:
            return 0
        return min(processes + ahead - unfinished, self.claim_size.limit(processes))

    def has_quick_backlog(self) -> bool:
        """Return whether there is a backlog whose jobs are so quick that some are claimed ahead."""
        return self.backlog and self._ahead(self._processes()) > 0 and not self._held.slowdown().is_total

    def _ahead(self, processes: int, share: float = _BACKLOG_SHARE) -> int:
        """Return how many jobs will start within CLAIM_AHEAD or, under load, a `share` of SLICE_TIME.

        It is none until jobs finish, so that an idle worker does not take slow ones that others could start.
        """
        limits = self._limits
        within_s = limits.claim_ahead.total_seconds()
        if self.backlog and self._clock.monotonic() - self._permitted_at > POLL_S:
            within_s = max(within_s, share * limits.slice_time.total_seconds())
        expected = int(processes * within_s / max(self._job_s, 1e-6))
        later_jobs_finished = max(0, self._finished_since_caught_up - self._held_when_caught_up)
        finished = min(self._finished.recent(), later_jobs_finished)
        return min(expected, 2 * finished, self.claim_size.limit(processes))

    def is_full(self, *, has_work: bool) -> bool:
        """Return whether no process has been free for a while. That lasts until one has nothing to do."""
        now = self._clock.monotonic()
        if self._pool.spare() > self._held.unfinished:
            self._busy_since = None
            self._full = self._full and has_work
        elif self._busy_since is None:
            self._busy_since = now
        elif now - self._busy_since >= timings.FULL_AFTER_S:
            self._full = True
        return self._full
