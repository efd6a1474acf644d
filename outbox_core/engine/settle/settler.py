"""Decide when the outcomes of a worker's jobs are stored."""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.outcomes import Crashed
from outbox_core.engine.model.states import DONE
from outbox_core.engine.mongo.locks import LOCK_WAIT_S, time_limit
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import REST_S, Loop, start_reading
from outbox_core.engine.settle.writer import frees_permit

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.job import Job, Result
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs

_RELAXED_INTERVALS = 4


class _Crash(NamedTuple):
    """A job whose process has died. Claims wait for its outcome to be stored, but only until `deadline`."""

    stored: threading.Event
    deadline: float


class Settler:
    """The loops that store a worker's outcomes.

    The first loop pauses between writes, so that several outcomes share one. It does not pause if other work waits for
    an outcome (E50). The second loop writes the outcomes that are large, have failed alone or have piled up behind a
    locked key, so that they delay no others (E59).
    """

    def __init__(self, held: HeldJobs, runtime: EngineRuntime, pool: Pool) -> None:
        self._held = held
        self._runtime = runtime
        self._pool = pool
        self._interval_s = runtime.limits.settle_interval.total_seconds()
        self._written_at = -math.inf
        self._gap_s: float | None = None
        """The time between the previous write and the next, or None if no write has been requested."""
        self._continue_at = math.inf
        """When to try the groups that the previous write did not store."""
        self._crashes: dict[Job, _Crash] = {}
        held.writer.time_limit = self._time_limit
        held.writer.start_reading = start_reading
        self.loop = Loop("storing outcomes", self.step)
        self._delayed = Loop("storing large and delayed outcomes", self.step_delayed, on_demand=True)
        self.loops = [self.loop, self._delayed]

    def finish(self, job: Job, result: Result) -> Settlement | None:
        """Queue a job's outcome, schedule its write, and return its settlement if it has one. Never blocks."""
        has_crashed = isinstance(result.outcome, Crashed)
        if has_crashed:  # Its process is free as soon as the job has finished.
            self._crashes[job] = _Crash(threading.Event(), self._runtime.clock.monotonic() + timings.CRASH_WAIT_S)
        settlement = self._held.finish(job, result)
        if settlement is None:
            self._note_stored_crashes()
            return None
        if has_crashed or frees_permit(self._runtime, job):
            self._write_after(0.0)
        elif self._holds_other_member(job):  # The chord cannot end yet, so both may share a write.
            if self._gap_s is None:
                self._written_at = self._runtime.clock.monotonic()
            self.write_soon()
        elif result.follow_ons or job.effect.ordering_key:
            self._write_after(0.0)
        elif settlement.edge is not DONE or self._held.outcomes.new >= self._pool.share():
            self.write_soon()
        else:
            self._write_after(self._relaxed_gap_s())
        return settlement

    def _relaxed_gap_s(self) -> float:
        """Return the time between the previous write and that of an outcome for which nothing waits.

        Jobs that were claimed together often end together, so the first outcome waits briefly for the others.
        """
        gap_s = _RELAXED_INTERVALS * self._interval_s
        if not self._held.unfinished or self._written_at == -math.inf:
            return gap_s
        return max(gap_s, self._runtime.clock.monotonic() + self._interval_s - self._written_at)

    def _holds_other_member(self, job: Job) -> bool:
        """Return whether a waiting or running job of this worker is a member of the same chord."""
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
        """Write the queued outcomes if a write is due, and return the seconds until the next step."""
        now = self._runtime.clock.monotonic()
        due_at = math.inf if self._gap_s is None else self._written_at + self._gap_s
        due_at = min(due_at, self._continue_at)
        if due_at > now:
            return min(due_at - now, REST_S)
        self._gap_s = None
        self._written_at = now
        self._continue_at = now  # After an unexpected error, the next step continues.
        try:
            self._held.report_unused()
            wait_s = self._held.outcomes.write_groups()
            self._continue_at = self._runtime.clock.monotonic() + wait_s
        finally:
            self._note_stored_crashes()
            if self._held.outcomes.has_delayed:
                self._delayed.wake()
        return 0.0

    def step_delayed(self) -> float:
        """Try one write of large or delayed outcomes if it is due, and return the seconds until the next step."""
        wait_s = self._held.outcomes.write_delayed()
        self._note_stored_crashes()
        if self._held.outcomes.new:  # They may have waited for the same keys.
            self.write_soon()
        return wait_s

    def _time_limit(self, write_s: float) -> AbstractContextManager[None]:
        """Return a time limit for the commands after a write, which may meet a lock. A slow write raises it."""
        limit_s = max(LOCK_WAIT_S, timings.AFTER_WRITE_COST * write_s)
        return time_limit(min(limit_s, self._runtime.limits.op_timeout.total_seconds()))

    def _note_stored_crashes(self) -> None:
        for job, crash in self._crashes.copy().items():
            if not self._held.is_unsettled(job):
                self._crashes.pop(job, None)
                crash.stored.set()

    @property
    def has_crashes(self) -> bool:
        """Whether claims wait for a crash to be stored."""
        return bool(self._crashes)

    def await_crashes(self) -> None:
        """Wait briefly until the outcomes of crashed jobs are stored.

        A crashed task is then pending again before the next claim, so newer work does not get its process.
        """
        for job, crash in self._crashes.copy().items():
            if not crash.stored.wait(max(0.0, crash.deadline - self._runtime.clock.monotonic())):
                self._crashes.pop(job, None)


def _chords(job: Job) -> set[str]:
    return {member.chord_id for member in job.effect.call.members} if job.effect.call else set()
