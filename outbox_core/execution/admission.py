"""Claim the effects of a bot or task that has a concurrency or rate limit."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from outbox_core.dispatch import hint_queue
from outbox_core.domain.effect import Claim, Reservation
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.identity import join_key
from outbox_core.domain.pause import Paused
from outbox_core.domain.queues import limited_bot

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.limiter import Limiter
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store


class Admission:
    """Claims for one slice of a limited queue. Under a limit across tenants, it serves all tenants in turn.

    A slice that gets no permit ends. The next one is started by the worker that finishes an effect, by a delayed hint
    from the worker that used up the rate, or by the sweep.
    """

    def __init__(self, store: Store, runtime: Runtime, tenant_id: str) -> None:
        self.store = store
        self._runtime = runtime
        self._tenant_id = tenant_id
        self._bot_id = limited_bot(runtime.queue)
        self._flow = runtime.flow(self._bot_id)

    @classmethod
    def of(cls, store: Store, runtime: Runtime, tenant_id: str) -> Admission | None:
        """Return None if the runtime's queue has no limit, or no longer has one."""
        return cls(store, runtime, tenant_id) if runtime.flow(limited_bot(runtime.queue)).limited else None

    def claim(self) -> Claim | None:
        """Take permits and claim their effects. Returns None if nothing may start.

        `Claim.more` is true if another worker may get a permit now.
        """
        runtime, flow, limiters = self._runtime, self._flow, self.store.limiters
        stored = limiters.read(join_key(self._tenant_id, self._bot_id) if flow.per_tenant else self._bot_id)
        limiter = stored.current(flow, limiters.permitted(stored))
        wanted = runtime.pace.fitting([self._bot_id] * runtime.limits.claim_batch, runtime.limits.lookahead)
        if not (allowed := limiter.available(flow, wanted)):
            if limiter.queue != runtime.queue:
                self._wake_later(limiter)
            return None
        rows = self._waiting(limiter, allowed)
        if not rows:
            return None
        granted, revision = limiter.granting(rows, runtime.queue), runtime.entropy.token()
        if not limiters.replace(granted, revision):
            return Claim(claim_id=revision, worker="", effects=(), claimed_at=limiter.now, lease_ends=0, more=True)
        self._wake_later(granted)
        claim = self.store.tenant(granted.last_tenant).effects.claim_due(
            len(rows),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=runtime.queue,
            reserved=Reservation(rows, limiter.now),
        )
        return replace(claim, more=bool(granted.available(flow, 1)), limited=bool(flow.concurrency))

    def _waiting(self, limiter: Limiter, limit: int) -> Sequence[Mapping[str, Any]]:
        tenant_id, paused = (self._tenant_id, []) if self._flow.per_tenant else (None, self._paused_tenants)
        rows = self.store.limiters.waiting(limiter, self._runtime.queue, limit, tenant_id, paused)
        return rows[:1] if any(row["state"] == State.CLAIMED or row.get("runs_alone") for row in rows) else rows

    @cached_property
    def _paused_tenants(self) -> list[str]:
        return [pause.scope.tenant_id for pause in self.store.pauses.all() if pause.scope.kind is Paused.TENANT]

    def _wake_later(self, limiter: Limiter) -> None:
        if limiter.wait_s:
            hint_queue(self._runtime, self._tenant_id, self._runtime.queue, None, limiter.wait_s)


def slice_tenants(runtime: Runtime, tenant_ids: Sequence[str]) -> Sequence[str]:
    """Return the tenants that need a slice of the runtime's queue: one is enough under a limit across tenants."""
    flow = runtime.flow(limited_bot(runtime.queue))
    return tenant_ids[:1] if flow.limited and not flow.per_tenant else tenant_ids
