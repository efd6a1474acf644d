"""The thread of a worker that runs `sweep_tasks`. It exists only while polls find tasks for it."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.operations.tasks.sweeping import PAGE, sweep_tasks
from outbox_core.schema.steps import MongoSchema

if TYPE_CHECKING:
    from outbox_core.engine.model.polled import Polled
    from outbox_core.engine.store.polling import Polling
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

_STEP = "deadlines"
_GAP = timedelta(milliseconds=200)
"""The least time between the beginnings of two sweeps, by all workers together."""

_SEARCH_GAP_S = 5.0
_SEARCH_COST = 20
"""A search without the index is followed by a pause of at least this many times its duration."""


class Sweeper:
    """Sweeps when a poll has found tasks or, until the schema has the indexes that polls need, at intervals."""

    def __init__(self, store: Store, runtime: Runtime, polling: Polling) -> None:
        self._store = store
        self._runtime = runtime
        self._polling = polling
        self._is_needed = False
        self.loop = Loop("ending the calls whose deadlines have passed", self._step, on_demand=True)
        self.loop.wake()

    def note_polled(self, polled: Polled) -> None:
        """Start a sweep if the poll has found a task for it."""
        self._is_needed = polled.needs_sweep
        if polled.needs_sweep:
            self.loop.wake()

    def _step(self) -> float:
        if self._runtime.stopping():
            return IDLE
        if not self._polling.checks_sweep:
            if _STEP in self._store.part(MongoSchema).pending_schema():
                return self._search()
            self._polling.checks_sweep = True
        if not (self._is_needed and self._store.maintenance.tick_due(_STEP, _GAP)):
            return IDLE
        has_more = sweep_tasks(self._store, self._runtime) >= PAGE
        return _GAP.total_seconds() if has_more else IDLE

    def _search(self) -> float:
        """Sweep without the indexes, unless another worker has just done so. Returns the seconds until the next try."""
        if not self._store.maintenance.tick_due(_STEP, timedelta(seconds=_SEARCH_GAP_S / 2)):
            return _SEARCH_GAP_S
        started = self._runtime.clock.monotonic()
        while sweep_tasks(self._store, self._runtime, is_indexed=False) >= PAGE and not self._runtime.stopping():
            started = self._runtime.clock.monotonic()
        return max(_SEARCH_GAP_S, _SEARCH_COST * (self._runtime.clock.monotonic() - started))
