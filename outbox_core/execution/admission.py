"""Take permits before a claim, for a bot or task with a limit and for OUTBOX_TENANT_SLOTS."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from outbox_core.domain.effect import Reservation, expired_twice
from outbox_core.domain.flow import Flow
from outbox_core.domain.identity import join_key
from outbox_core.domain.limiter import RESERVED_FOR, Permit, Request
from outbox_core.domain.pause import Paused
from outbox_core.domain.queues import limited_bot

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.effect import Claim
    from outbox_core.domain.limiter import Limiter
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

_TENANT_LIMIT = "#slots"
_MAX_STARTS = 32
_MAX_TENANT_SLOTS = 1_000
_SPARE_OFFERS = 16
"""How many more effects than it wants a request offers, because concurrent requests read the same ones."""


@dataclass(frozen=True, slots=True)
class _Limit:
    key: str
    flow: Flow
    limiter: Limiter
    ended: Sequence[Permit]


class Admission:
    """Claims from one stored queue within its limits. Under a limit across tenants, it serves all tenants in turn.

    After `claim`, `wait_s` is the time until the rate allows another start.
    """

    def __init__(self, store: Store, runtime: Runtime, queue: str) -> None:
        self.store = store
        self.wait_s = 0.0
        self._runtime = runtime
        self._queue = queue
        self._bot_id = limited_bot(queue)
        self._flow = runtime.flow(self._bot_id)

    @classmethod
    def of(cls, store: Store, runtime: Runtime, queue: str) -> Admission | None:
        """Return None if no limit applies to the queue, or none does any longer."""
        limited = runtime.limits.tenant_slots or runtime.flow(limited_bot(queue)).limited
        return cls(store, runtime, queue) if limited else None

    @property
    def across_tenants(self) -> bool:
        """Whether `claim` chooses the tenant."""
        return self._flow.limited and not self._flow.per_tenant

    def claim(self, tenant_id: str, wanted: int, *, suspects: bool = True) -> Claim | None:
        """Claim up to `wanted` effects, or return None. A full limit costs no write.

        `Claim.more` is true if the limits allow another start.
        """
        limits = [self._own_limit(tenant_id) if self._flow.limited else self._tenant_limit(tenant_id)]
        first = limits[0].limiter
        self.wait_s = first.wait_s
        count = first.available(limits[0].flow, min(wanted, _MAX_STARTS))
        if not count:
            return None
        skipped = self._paused_tenants() if self.across_tenants else []
        while True:
            rows = self._waiting(first, tenant_id, count, skipped)
            if not rows:
                return None
            if not (self._flow.limited and self._runtime.limits.tenant_slots):
                break
            slots = self._tenant_limit(rows[0]["tenant_id"])
            if free := slots.limiter.available(slots.flow, count):
                limits.append(slots)
                count = free
                break
            if not self.across_tenants:
                return None
            skipped.append(rows[0]["tenant_id"])
        rows = [row for row in rows if suspects or not expired_twice(row)]
        if any(row.get("runs_alone") for row in rows):
            count = 1
        return self._claim_permitted(limits, rows, count) if rows else None

    def _waiting(self, limiter: Limiter, tenant_id: str, count: int, skipped: list[str]) -> Sequence[Mapping[str, Any]]:
        tenant = None if self.across_tenants else tenant_id
        return self.store.limiters.waiting(limiter, self._queue, 2 * count + _SPARE_OFFERS, tenant, skipped)

    def _claim_permitted(self, limits: Sequence[_Limit], rows: Sequence[Mapping[str, Any]], count: int) -> Claim | None:
        runtime = self._runtime
        claim_id = runtime.entropy.token()
        tenant_id = rows[0]["tenant_id"]
        now = limits[0].limiter.now
        more = True
        for limit in limits:
            offers = [Permit(row["_id"], claim_id, now + RESERVED_FOR) for row in rows]
            request = Request(
                flow=limit.flow, tenant_id=tenant_id, queue=self._queue, count=count, offers=offers, ended=limit.ended
            )
            after = self.store.limiters.grant(limit.key, request)
            self.wait_s = max(self.wait_s, after.wait_s)
            more = more and bool(after.available(limit.flow, 1))
            permitted = {permit.effect_id for permit in after.permits if permit.claim_id == claim_id}
            rows = [row for row in rows if row["_id"] in permitted]
            if not rows:
                return None
        claim = self.store.tenant(tenant_id).effects.claim_due(
            len(rows),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=self._queue,
            reserved=Reservation(claim_id, rows, now),
        )
        return replace(claim, more=more)

    def _own_limit(self, tenant_id: str) -> _Limit:
        key = join_key(tenant_id, self._bot_id) if self._flow.per_tenant else self._bot_id
        return self._read(key, self._flow)

    def _tenant_limit(self, tenant_id: str) -> _Limit:
        flow = Flow(concurrency=min(self._runtime.limits.tenant_slots, _MAX_TENANT_SLOTS), per_tenant=True)
        return self._read(join_key(tenant_id, _TENANT_LIMIT), flow)

    def _read(self, key: str, flow: Flow) -> _Limit:
        limiter = self.store.limiters.read(key)
        rows = {row["_id"]: row for row in self.store.limiters.permitted(limiter)}
        ended = [permit for permit in limiter.permits if permit.has_ended(rows.get(permit.effect_id), limiter.now)]
        return _Limit(key, flow, limiter.current(flow, ended), ended)

    def _paused_tenants(self) -> list[str]:
        return [pause.scope.tenant_id for pause in self.store.pauses.all() if pause.scope.kind is Paused.TENANT]
