"""Divide a backlog of signals among several runs. A single run would exceed its time limit, or keep others waiting."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.path import RunPath

_SHARE_OF_LIMIT = 0.1
"""A run takes signals for this share of its time limit, which leaves the rest for the work of the last one."""


class Turn:
    """It begins with the first signal that a run takes, so every run makes progress, however long its replay is."""

    def __init__(self, run: ClaimedTask, gate: RunGate, path: RunPath) -> None:
        self._run = run
        self._gate = gate
        self._path = path
        self._began: datetime | None = None

    def before_signal(self) -> None:
        """End the run if its turn is over. The signal stays unread, and the task is due again at once."""
        run, now = self._run, self._run.now()
        self._began = self._began or now
        length = now - self._began
        needs_time = run.time_limit is not None and length > run.time_limit * _SHARE_OF_LIMIT
        # Each run counts against a rate limit, so a limited task keeps its process.
        is_in_the_way = length > run.limits.slice_time and run.is_crowded() and not run.effect.queue.key
        if (needs_time or is_in_the_way) and self._path.is_waiting_alone:
            self._gate.requeue()
