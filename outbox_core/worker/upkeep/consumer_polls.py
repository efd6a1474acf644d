"""Submit the polls of consumers to a worker's pool."""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.pacing import TenantQueue
from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.engine.run.pool import PoolCall
from outbox_core.errors import OutboxError
from outbox_core.observers.observers import longest_limit, observers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.run.pool import Pool
    from outbox_core.operations.upkeep.api import WorkerMethods


class ConsumerPolls:
    """Keeps at most one poll of each consumer in this worker's pool."""

    def __init__(self, outbox: WorkerMethods, pool: Pool) -> None:
        self._outbox = outbox
        self._pool = pool
        self._woken = TenantQueue(outbox.runtime)
        self._lock = threading.RLock()
        self._again: dict[tuple[str, str], bool] = {}
        self.loop = Loop("waking consumers", self._step, on_demand=True)

    def is_wanted(self) -> bool:
        """Return whether this worker runs any consumer."""
        return bool(observers.ids()) and self._pool.duties().consumers and not self._pool.is_stopping()

    def wake(self, tenant_id: str | None) -> None:
        """Note that a tenant has new lifecycle events. For None, the next tick finds them."""
        if tenant_id and self.is_wanted():
            with self._lock:  # A poll that holds its lease is not woken, but may have passed these events.
                self._again.update({key: True for key in self._again if key[0] == tenant_id})
            self._woken.add(tenant_id)
            self.loop.wake()

    def _step(self) -> float:
        self._woken.serve(self._wake_consumers)
        return 0.0 if self._woken else IDLE

    def _wake_consumers(self, tenant_ids: Sequence[str]) -> None:
        for tenant_id in tenant_ids:
            with suppress(OutboxError):  # It has been logged, and the next tick finds the consumers.
                self._outbox.wake_consumers(tenant_id)

    def poll(self, tenant_id: str, consumer_id: str) -> None:
        """Submit a poll or, if one is in the pool already, repeat that one when it ends."""
        key = (tenant_id, consumer_id)
        with self._lock:
            submitted = key in self._again
            self._again[key] = submitted
        if not submitted:
            limits = self._outbox.settings.limits
            time_limit = longest_limit(observers, limits) + limits.slice_time + limits.kill_grace
            self._pool.submit([PoolCall("poll_consumer", key, time_limit.total_seconds(), partial(self._finish, key))])

    def _finish(self, key: tuple[str, str], more: object) -> None:
        with self._lock:
            again = self._again.pop(key)
        if (more or again) and self.is_wanted():
            self.poll(*key)
