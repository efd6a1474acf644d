"""Run the worker's thread that gives each free ordering key to the next effect that waits for it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.pacing import TenantQueue
from outbox_core.engine.run.loop import IDLE, POLL_S, Loop
from outbox_core.engine.store.unblocking import unblock

if TYPE_CHECKING:
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.model.polled import Polled
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Store


class Unblocker:
    """The loop that unblocks effects, in the tenants that are announced to this worker or that no worker handles."""

    def __init__(self, store: Store, runtime: EngineRuntime, pool: Pool, peers: Peers) -> None:
        self._store = store
        self._runtime = runtime
        self._pool = pool
        self._peers = peers
        self._tenants = TenantQueue(runtime)
        self.loop = Loop("passing on ordering keys", self._step, on_demand=True)

    def add(self, tenant_id: str) -> None:
        """Note that a tenant has effects that may be able to take their ordering keys."""
        self._tenants.add(tenant_id)
        self.loop.wake()

    def note_polled(self, polled: Polled) -> None:
        """Add the tenants in which a poll found changed keys, if those seem neglected or no worker listens for them."""
        for tenant_id, neglected in polled.blocked.items():
            if neglected or not any(
                self._peers.members(self._peers.queue_topic(one)) for one in self._pool.duties().queues
            ):
                self.add(tenant_id)

    def _step(self) -> float:
        if self._pool.is_stopping() or not self._pool.duties().queues:
            return POLL_S
        self._tenants.serve(lambda tenant_ids: unblock(self._store.group(tenant_ids).effects, self._runtime.hints))
        return 0.0 if self._tenants else IDLE
