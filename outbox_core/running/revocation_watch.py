"""Find out whether a running task was revoked, without making it wait."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.common.background import in_background
from outbox_core.engine.run.revoked_runs import revoked_runs
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from outbox_core.tasks.claimed import ClaimedTask

_READ_INTERVAL_S = 1.0


class RevocationWatch:
    """Usually the worker's main process knows, because it checks its runs for terminations every second.

    A run that it cannot tell reads its task in the background. A run in `OutboxTest` reads it at once.
    """

    def __init__(self, run: ClaimedTask, *, is_in_test: bool) -> None:
        self._run = run
        self._is_in_test = is_in_test
        self._is_revoked = False
        self._next_read_at = -math.inf

    def is_revoked(self) -> bool:
        """Return whether the task is known to be revoked."""
        if self._is_in_test:
            self._read()
        elif revoked_runs.is_kept:
            return self._run.job in revoked_runs
        elif self._run.runtime.clock.monotonic() >= self._next_read_at:
            self._next_read_at = math.inf
            with suppress(RuntimeError):  # The process has too many threads.
                in_background("reading a revocation", self._read)
        return self._is_revoked

    def _read(self) -> None:
        run = self._run
        with suppress(OutboxError):  # The next read may succeed.
            self._is_revoked = any(task.is_revoked for task in run.store.effects.relatives([run.effect.task_id]))
        self._next_read_at = run.runtime.clock.monotonic() + _READ_INTERVAL_S
