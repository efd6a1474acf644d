"""Keep the run of a busy workflow alive for a moment, so that its next signal needs no suspension, claim and replay.

This only saves time. Whenever the run stops looking, its wait suspends it as usual.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.process import PerProcess
from outbox_core.errors import OutboxError
from outbox_core.tasks.result_polling import UsualDelay

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.table import StepTable
    from outbox_core.workflows.writer import StepWriter

_LINGER = timedelta(milliseconds=100)
"""How long one wait looks for its signal. Suspending and resuming a task takes almost as long, and more CPU time."""
_RECENT = timedelta(seconds=1)
_LONGEST_PAUSE_S = 0.005

_places = PerProcess(lambda: threading.Semaphore(8))
"""Limits the lingering runs of a process, because its other runs need the same interpreter and threads."""


class Lingering:
    """A run lingers only within one SLICE_TIME, because pauses and new limits take effect at a claim."""

    def __init__(self, run: ClaimedTask, gate: RunGate, table: StepTable, writer: StepWriter) -> None:
        self._run = run
        self._gate = gate
        self._table = table
        self._writer = writer
        self._slice_ends: datetime | None = None
        self._delay = UsualDelay()

    def wait(self, take: Callable[[], StoredStep | None], until: datetime | None) -> StoredStep | None:
        """Read new signals until `take` returns a step, and return that. Returns None if the run should not go on."""
        now = self._run.now()
        if not (self._may_linger() and self._is_busy(now)) or self._table.has_closed_inbox:
            return None
        if self._table.workflow.has_line:  # Those signals are moved into the window when the run suspends.
            return None
        self._slice_ends = self._slice_ends or now + self._run.limits.slice_time
        ends = min(now + _LINGER, self._slice_ends, until or self._slice_ends)
        if ends <= now:
            return None
        self._writer.flush()
        if not _places.get().acquire(blocking=False):
            return None
        try:
            with suppress(OutboxError):  # The write of the wait reports it, or outlasts it.
                return self._poll(take, ends)
            return None
        finally:
            _places.get().release()

    def _may_linger(self) -> bool:
        run, gate = self._run, self._gate
        has_ended = gate.stopped or gate.refusal or gate.is_closed or run.job.cancellation.is_set
        return not has_ended and self._table.path.is_waiting_alone and run.may_linger()

    def _is_busy(self, now: datetime) -> bool:
        """Return whether the last two signals are recent, and lingering would have caught the second."""
        waits = self._table.last_signalled
        match [signal.at for signal in map(self._table.workflow.signal_of, waits) if signal and signal.at]:
            case [first_at, second_at]:
                return now - first_at < _RECENT and second_at - (waits[1].began or first_at) < _LINGER
            case _:
                return False

    def _poll(self, take: Callable[[], StoredStep | None], ends: datetime) -> StoredStep | None:
        run, table = self._run, self._table
        pause_s = self._delay.seconds
        looks = 0
        while run.now() < ends and self._may_linger():
            run.runtime.clock.sleep(pause_s)
            signals = run.store.effects.arrivals(run.claim, table.workflow)
            if signals is None:
                break
            looks += 1
            if signals:
                table.add_signals(signals)
                if taken := take():
                    self._delay.note(is_enough=looks == 1)
                    return taken
            pause_s = min((looks + 1) * UsualDelay.SHORTEST_S, _LONGEST_PAUSE_S)
        return None
