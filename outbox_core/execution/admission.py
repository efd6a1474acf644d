"""Claim the effects of a bot or task that has a concurrency or rate limit."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from outbox_core.dispatch import hint_queue
from outbox_core.domain.effect import Claim, Reservation
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.identity import join_key
from outbox_core.domain.limiter import RESERVED_FOR, Permit, Request
from outbox_core.domain.pause import Paused
from outbox_core.domain.queues import limited_bot

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.limiter import Limiter
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

_MAX_STARTS = 32
_SPARE_OFFERS = 16
"""How many more effects than it wants a request offers, because concurrent requests read the same ones."""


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
        """Claim what the limit allows, or return None. `Claim.more` is true if another worker could claim too."""
        runtime, flow, limiters = self._runtime, self._flow, self.store.limiters
        key = join_key(self._tenant_id, self._bot_id) if flow.per_tenant else self._bot_id
        limiter, claim_id = limiters.read(key), runtime.entropy.token()
        held = {row["_id"]: row for row in limiters.permitted(limiter)}
        ended = [one for one in limiter.permits if one.has_ended(held.get(one.effect_id), limiter.now)]
        count, rows = self._admissible(limiter.current(flow, ended))
        if not rows:
            return None
        offers = [Permit(row["_id"], claim_id, limiter.now + RESERVED_FOR) for row in rows]
        tenant_id = rows[0]["tenant_id"]
        request = Request(flow=flow, tenant_id=tenant_id, queue=runtime.queue, count=count, offers=offers, ended=ended)
        after = limiters.grant(key, request)
        permitted = [one.effect_id for one in after.permits if one.claim_id == claim_id]
        if not permitted:
            return None
        self._wake_later(after)
        claim = self.store.tenant(tenant_id).effects.claim_due(
            len(permitted),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=runtime.queue,
            reserved=Reservation(claim_id, [row for row in rows if row["_id"] in permitted], limiter.now),
        )
        return replace(claim, more=bool(after.available(flow, 1)), limited=bool(flow.concurrency))

    def _admissible(self, limiter: Limiter) -> tuple[int, Sequence[Mapping[str, Any]]]:
        """Return how many starts to request, and the next tenant's first effects. A full limit costs no write."""
        runtime, flow = self._runtime, self._flow
        wanted = runtime.pace.fitting(
            [self._bot_id] * min(_MAX_STARTS, runtime.limits.claim_batch), runtime.limits.lookahead
        )
        if not (allowed := limiter.available(flow, wanted)):
            if limiter.queue != runtime.queue:  # The last start's delayed hint goes to another queue.
                self._wake_later(limiter)
            return 0, ()
        tenant_id, paused = (self._tenant_id, []) if flow.per_tenant else (None, self._paused_tenants)
        limit = 2 * allowed + _SPARE_OFFERS
        rows = self.store.limiters.waiting(limiter, runtime.queue, limit, tenant_id, paused)
        alone = any(row["state"] == State.CLAIMED or row.get("runs_alone") for row in rows)
        return 1 if alone else allowed, rows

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
