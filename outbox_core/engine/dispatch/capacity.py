"""Decide how many effects a worker claims.

A worker claims for the processes that ordinary tasks (those from the broker) do not use. If no other worker can run its
effects, it claims for at least half of its pool.

While jobs are quick, it also claims ahead: it claims the effects that should start within CLAIM_AHEAD. With a backlog,
that time grows to 0.4 of SLICE_TIME, unless work under a limit alternates with the backlog. The worker releases the
jobs that have not started after SLICE_TIME. It claims nothing while it has the maximum of unwritten outcomes.

A backlog's claims are kept small while other work arrives, because new work waits for each claim and its outcomes.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.pacing import Rate
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S

if TYPE_CHECKING:
    from collections.abc import Container

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.settle.held import HeldJobs

_BACKLOG_SHARE = 0.4
"""The share of SLICE_TIME for which a backlog is claimed ahead."""
_BACKFILL_SHARE = 0.15
"""The share for a backfill. It is smaller, because a new event may have to wait for three claims."""

_STEADY_JOBS = 30
"""This many recent jobs show that the next ones will be quick too."""

_SMALLEST = 8
_GROWTH = 1.2
_QUICKEST_RISE_S = 0.001
"""Added to the quickest duration with each claim, so that a slower network soon stops counting as an overload."""


class Capacity:
    """Computes a worker's room, which is the number of further effects that it may claim now.

    While other workers are free, the worker claims nothing that would wait behind its ordinary tasks.
    """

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
        """Whether more effects were due after the last claim."""
        self._others_are_free = False
        self._permitted_at = -math.inf
        self._lead_s: dict[str, float] = {}
        """For each stored queue with permits, how long before a process is free its claim may begin."""
        self._held_when_caught_up = 0
        """How many jobs were unfinished when nothing was last due. Their ends say nothing about later jobs."""
        self._finished_since_caught_up = 0
        self.reserved = 0
        """The room that other threads have reserved for effects that they store as claimed."""
        self.refill_at = 0
        """The number of unfinished jobs above which nothing is claimed."""

    def note_finished(self, seconds: float) -> None:
        """Note that a job has ended after running for `seconds`."""
        if self._finished.recent():
            self._job_s += timings.AVERAGE_WEIGHT * (seconds - self._job_s)
        else:
            self._job_s = seconds
        self._finished.note()
        self._finished_since_caught_up += 1

    def note_caught_up(self, *, is_shared: bool) -> None:
        """Note that nothing is due.

        If other workers could start the next jobs (`is_shared`), this worker claims ahead again only after some new
        jobs have proved quick, unless many have just finished.
        """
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
        """Note the queues that have another free worker, and whether this worker is `needed` nevertheless.

        If it is not needed and ordinary tasks use all its processes, release its waiting jobs of `free_queues`.
        """
        self._others_are_free = not needed
        if needed or self._pool.spare():
            return
        held = self._held
        jobs = [job for job in held.waiting() if job.effect.queue.name in free_queues]
        has_released = False
        for job in jobs:
            if held.give_up_if_waiting(job):
                has_released = True
        if has_released:
            self._pool.note_released()

    def _processes(self) -> int:
        return self._pool.spare() if self._others_are_free else self._pool.share()

    def permits_wanted(self, queue: str) -> int:
        """Return how many permits of a limit to ask for, which is one for each free process.

        If claims are slow and the limit is not reached, a process also counts if it should be free after the claim.
        """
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
        """Return how many jobs should start within CLAIM_AHEAD or, with a backlog, within a `share` of SLICE_TIME.

        The result is 0 until some jobs finish, so that an idle worker does not claim slow jobs that others could start.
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
        """Return whether no process has been free for FULL_AFTER_S. A full worker remains so until one has no work."""
        now = self._clock.monotonic()
        if self._pool.spare() > self._held.unfinished:
            self._busy_since = None
            self._full = self._full and has_work
        elif self._busy_since is None:
            self._busy_since = now
        elif now - self._busy_since >= timings.FULL_AFTER_S:
            self._full = True
        return self._full


class ClaimSize:
    """The largest number of effects for one claim. It is halved after a slow claim, and grows after any other.

    A claim is compared with the quickest recent one, so a long round trip to MongoDB does not by itself count as slow.
    """

    def __init__(self, clock: Clock, largest: int) -> None:
        self._clock = clock
        self._largest = largest
        self._size = float(largest)
        self._quickest_s = math.inf
        self._applies_until = -math.inf

    def note_other_work(self) -> None:
        """Note that work has arrived beside a backlog."""
        self._applies_until = self._clock.monotonic() + timings.OTHER_WORK_S

    def note_claim(self, claimed: int, seconds: float) -> None:
        """Note how long a search and claim of some effects took."""
        self._quickest_s = min(seconds, self._quickest_s + _QUICKEST_RISE_S)
        is_slow = seconds - self._quickest_s > timings.SLOW_CLAIM_S
        size = min(self._size, claimed) / 2 if is_slow else self._size * _GROWTH
        self._size = min(max(size, _SMALLEST), self._largest)

    def limit(self, processes: int) -> int:
        """Return the most effects for one claim. The result is enough to fill at least half of the processes."""
        if self._clock.monotonic() >= self._applies_until:
            return self._largest
        return min(max(int(self._size), processes // 2), self._largest)
