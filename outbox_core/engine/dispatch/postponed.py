"""Start the work that other workers have postponed, because no worker of its queue had its task.

For example, worker A runs an old release without `send_invoice`, so it postpones a call of the task. Worker B starts
with the new release, and reports that it has the task. From then on, A does not postpone the task's calls, and B makes
the earlier call due again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import IDLE, Loop

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.finding import WorkFinder

_CALLS_PER_WRITE = 1_000


class PostponedWork:
    """The thread that makes postponed calls due, shortly after this worker has reported that it can run them."""

    def __init__(self, finder: WorkFinder, runtime: EngineRuntime, pool: Pool, on_due: Callable[[], object]) -> None:
        self._finder = finder
        self._runtime = runtime
        self._pool = pool
        self._on_due = on_due
        self._search_at: float | None = None
        self.loop = Loop("looking for postponed calls", self._step, on_demand=True)

    def search_soon(self) -> None:
        """Schedule a search for postponed calls, because the worker has reported new tasks or queues."""
        self._search_at = self._runtime.clock.monotonic() + timings.POSTPONED_SEARCH_S
        self.loop.wake()

    def _step(self) -> float:
        search_at = self._search_at
        if search_at is None:
            return IDLE
        wait_s = search_at - self._runtime.clock.monotonic()
        if wait_s > 0:
            return wait_s
        names = [*self._runtime.tasks.keys(), *self._runtime.bot_ids()]
        count = self._finder.resume_passed_over(self._pool.duties().queues, names, _CALLS_PER_WRITE)
        if count:
            self._on_due()
        elif self._search_at == search_at:
            self._search_at = None
        return 0.0
