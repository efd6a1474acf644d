"""Decide when the outcomes of a worker's jobs are stored."""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING

from outbox_core.common.system import retry_transient
from outbox_core.effects.outcomes import Crashed
from outbox_core.effects.settling import frees_permit
from outbox_core.effects.states import DONE
from outbox_core.worker import timings
from outbox_core.worker.loop import Loop

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.job import Job, Result
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.effects.settling import Finished
    from outbox_core.runtime import Runtime
    from outbox_core.worker.pool import Pool

_IDLE_S = 60.0
_RELAXED_INTERVALS = 4


class Settler:
    """Leaves a gap between writes, so that outcomes share them. Its length depends on what waits for them (E50)."""

    def __init__(self, held: HeldJobs, runtime: Runtime, pool: Pool) -> None:
        self._held = held
        self._runtime = runtime
        self._pool = pool
        self._interval_s = runtime.limits.settle_interval.total_seconds()
        self._written_at = -math.inf
        self._gap_s: float | None = None
        self._separate_writes: list[threading.Thread] = []
        self._crashed_at = -math.inf
        # Held from freeing a crashed task's process until `_crashed_at` is set and the write has begun.
        self._taking_crash = threading.RLock()  # Reentrant: Celery's cold shutdown runs in a signal handler.
        self.loop = Loop("storing outcomes", self.step)

    def finish(self, job: Job, result: Result) -> Settlement | None:
        """Take the result of a running job, and return how it will be settled. Never blocks."""
        if isinstance(result.outcome, Crashed):
            with self._taking_crash:
                return self._finish_separately(job, result)
        settlement = self._held.finish(job, result)
        if settlement is None:
            return None
        others_wait = settlement.edge is not DONE or result.follow_ons or job.effect.ordering_key
        if frees_permit(self._runtime, job):
            self._write_after(0.0)
        elif self._gap_s is None and self._holds_other_member(job):
            self._written_at = self._runtime.clock.monotonic()  # The chord cannot end yet, so both may share a write.
            self.write_soon()
        elif others_wait or self._held.unwritten >= self._pool.share():
            self.write_soon()
        else:
            self._write_after(_RELAXED_INTERVALS * self._interval_s)
        return settlement

    def _holds_other_member(self, job: Job) -> bool:
        chords = _chords(job)
        return bool(chords) and any(chords & _chords(other) for other in (*self._held.running(), *self._held.waiting()))

    def write_soon(self) -> None:
        """Store the finished jobs' outcomes at most SETTLE_INTERVAL after the previous write."""
        self._write_after(self._interval_s)

    def _write_after(self, gap_s: float) -> None:
        current_s = self._gap_s
        if current_s is None or gap_s < current_s:
            self._gap_s = gap_s
            self.loop.wake()

    def step(self) -> float:
        """Write if it is time, and return the seconds until the next step."""
        if self._gap_s is None:
            return _IDLE_S
        now = self._runtime.clock.monotonic()
        delay_s = self._written_at + self._gap_s - now
        if delay_s > 0:
            return delay_s
        self._gap_s = None
        self._written_at = now
        try:
            self._held.write_outcomes()
        except Exception:
            self.write_soon()
            raise
        return 0.0

    def _finish_separately(self, job: Job, result: Result) -> Settlement | None:
        """Write a crash by itself: the process may have left a transaction open, which locks the effect."""
        finished = self._held.take_result(job, result)
        if not finished:
            return None
        thread = threading.Thread(target=self._write_one, args=(finished,), name="outbox: storing a crash", daemon=True)
        thread.start()
        self._separate_writes = [*(one for one in self._separate_writes if one.is_alive()), thread]
        self._crashed_at = self._runtime.clock.monotonic()
        return finished[0].settlement

    def _write_one(self, finished: Sequence[Finished]) -> None:
        retry_transient(self._runtime.clock, math.inf, lambda: self._held.writer.write(finished), retry_denied=True)

    def await_crashes(self) -> None:
        """Wait briefly for a crash to be stored, so that newer work does not take the process of the crashed task."""
        with self._taking_crash:  # The process is free before the write has begun.
            deadline = self._crashed_at + timings.CRASH_WAIT_S
        self.join_separate_writes(deadline)

    def join_separate_writes(self, deadline: float) -> None:
        """Wait until the crashes are stored, or the monotonic clock reaches the deadline."""
        for thread in self._separate_writes:
            thread.join(max(0.0, deadline - self._runtime.clock.monotonic()))


def _chords(job: Job) -> set[str]:
    return {member.chord_id for member in job.effect.call.members} if job.effect.call else set()
