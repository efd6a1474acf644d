"""Store what a task passes to `set_progress`: before its next work, and about once a second during a step."""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.times import real_monotonic
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.workflows.gate import Suspension

if TYPE_CHECKING:
    from outbox_core.engine.workflows.steps import StepKey
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.table import StepTable
    from outbox_core.workflows.writer import StepWriter

_GAP_S = 1.0


class Progress:
    """The progress of one run."""

    def __init__(self, run: ClaimedTask, gate: RunGate, table: StepTable, writer: StepWriter) -> None:
        self._run = run
        self._gate = gate
        self._table = table
        self._writer = writer
        self.text = ""
        """The JSON that the task has last set in this run."""
        self.set_by: set[StepKey] = set()
        """The steps whose functions have set it."""
        self._stored = table.workflow.progress
        self._stored_at = -_GAP_S
        self._storing = threading.Lock()
        """Keeps the write of a value from overtaking that of a later one. Take it before the gate's lock."""
        self._timer: threading.Timer | None = None

    def set_in_step(self, text: str, key: StepKey) -> None:
        """Have a value written soon by another thread, so that the step neither waits nor writes each value."""
        with self._gate.lock:
            self.text = text
            self.set_by.add(key)
            if self._timer is None and not self._gate.is_closed:
                self._timer = threading.Timer(max(self._stored_at + _GAP_S - real_monotonic(), 0), self._store_late)
                self._timer.daemon = True
                self._timer.start()

    def _store_late(self) -> None:
        gate = self._gate
        with gate.lock:
            self._timer = None
            self._stored_at = real_monotonic()
            if gate.is_closed or StepKind.TRANSACTION in gate.in_progress:  # The write would abort that transaction.
                return
            leave = gate.keep_open()
        try:
            with suppress(Suspension):  # The run ends before its next step.
                self.store()
        finally:
            leave()

    def unstored(self, *, is_complete: bool = False) -> str:
        """Return the progress to store, or "" if it is stored or an earlier run has got further."""
        is_new = self.text not in {"", self._stored}
        has_caught_up = is_complete or self._writer.has_progressed
        return self.text if is_new and (has_caught_up or self._table.path.has_caught_up()) else ""

    def store(self) -> None:
        """Write the progress if it is new."""
        with self._storing:
            with self._gate.lock:
                text = self.unstored()
            if text:
                self._writer.patiently(partial(self._run.store.effects.record_progress, self._run.claim, text))
                self._stored = text

    def end(self) -> None:
        """Stop the timer of a run that has closed."""
        if timer := self._timer:
            timer.cancel()
