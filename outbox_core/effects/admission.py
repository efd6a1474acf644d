"""Claim from a stored queue within its concurrency and rate limits."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.effects.flow import Flow, limited_bot
from outbox_core.effects.limits import RESERVED_FOR, TENANT_LIMIT, Limiter, Permit, PermitRequest, next_waiting
from outbox_core.effects.model import Reservation, expired_twice
from outbox_core.effects.pauses import PauseKind
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.model import Claim
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store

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
    due: Sequence[Mapping[str, Any]] | None

    @property
    def was_full(self) -> bool:
        """Whether the last grant left no permit, so that a claim may have been refused since."""
        return 0 < (self.flow.concurrency or 0) <= len(self.limiter.permits) + len(self.ended)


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

    def claim(
        self,
        tenant_id: str,
        wanted: int,
        *,
        suspects: bool = True,
        paused: Collection[str] | None = None,
        if_refused: bool = False,
    ) -> Claim | None:
        """Claim up to `wanted` effects, or return None. A full limit costs no write.

        `Claim.more` is true if the limits allow another start. Passing the `paused` tenants saves their reads. With
        `if_refused`, nothing is claimed unless the concurrency may have refused another claim.
        """
        limits = [self._own_limit(tenant_id) if self._flow.limited else self._tenant_limit(tenant_id)]
        has_two_limits = self._flow.limited and self._runtime.limits.tenant_slots
        if if_refused and not (limits[0].was_full or has_two_limits):
            return None
        first = limits[0].limiter
        self.wait_s = first.wait_s
        count = first.available(limits[0].flow, min(wanted, _MAX_STARTS))
        if not count:
            return None
        skipped = self._paused_tenants(paused) if self.across_tenants else []
        while True:
            documents = self._waiting(limits[0], tenant_id, count, skipped)
            if not documents:
                return None
            if not has_two_limits:
                break
            slots = self._tenant_limit(documents[0]["tenant_id"])
            if free := slots.limiter.available(slots.flow, count):
                limits.append(slots)
                count = free
                break
            if not self.across_tenants:
                return None
            skipped.append(documents[0]["tenant_id"])
        documents = [document for document in documents if suspects or not expired_twice(document)]
        if any(document.get("runs_alone") for document in documents):
            count = 1
        return self._claim_permitted(limits, documents, count) if documents else None

    def _waiting(self, limit: _Limit, tenant_id: str, count: int, skipped: list[str]) -> Sequence[Mapping[str, Any]]:
        tenant = None if self.across_tenants else tenant_id
        size = 2 * count + _SPARE_OFFERS
        if limit.due is not None:
            return next_waiting(limit.due, limit.limiter, tenant, skipped)[:size]
        return self.store.limiters.waiting(limit.limiter, self._queue, size, tenant, skipped)

    def _claim_permitted(
        self, limits: Sequence[_Limit], documents: Sequence[Mapping[str, Any]], count: int
    ) -> Claim | None:
        runtime = self._runtime
        claim_id = runtime.entropy.token()
        tenant_id = documents[0]["tenant_id"]
        now = limits[0].limiter.now
        more = True
        granted = 0
        for limit in limits:
            offers = [Permit(document["_id"], claim_id, now + RESERVED_FOR) for document in documents]
            request = PermitRequest(
                flow=limit.flow, tenant_id=tenant_id, queue=self._queue, count=count, offers=offers, ended=limit.ended
            )
            after = self.store.limiters.grant(limit.key, request)
            self.wait_s = max(self.wait_s, after.wait_s)
            more = more and bool(after.available(limit.flow, 1))
            permitted = {permit.effect_id for permit in after.permits if permit.claim_id == claim_id}
            documents = [document for document in documents if document["_id"] in permitted]
            granted = granted or len(documents)  # The first limit is the one that can have a rate.
            if not documents:
                self.refund(tenant_id, granted, now)
                return None
        claim = self.store.tenant(tenant_id).effects.claim_due(
            len(documents),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=self._queue,
            reserved=Reservation(claim_id, documents, now),
        )
        refunded = self.refund(tenant_id, granted - len(claim.effects), now)
        return replace(claim, more=more or refunded)

    def refund(self, tenant_id: str, count: int, since: datetime) -> bool:
        """Return the rate of permits, granted at or after `since`, whose effects will not begin under them.

        Returns False if there was nothing to return, or the write failed.
        """
        if not (count and self._flow.rate):
            return False
        try:
            self.store.limiters.refund(self.key(tenant_id), count, since)
        except TransientError:
            return False
        return True

    def key(self, tenant_id: str) -> str:
        """Return the key of the limiter of the queue's bot or task."""
        return join_key(tenant_id, self._bot_id) if self._flow.per_tenant else self._bot_id

    def _own_limit(self, tenant_id: str) -> _Limit:
        return self._read(self.key(tenant_id), self._flow, tenant_id)

    def _tenant_limit(self, tenant_id: str) -> _Limit:
        flow = Flow(concurrency=min(self._runtime.limits.tenant_slots, _MAX_TENANT_SLOTS), per_tenant=True)
        return self._read(join_key(tenant_id, TENANT_LIMIT), flow, tenant_id)

    def _read(self, key: str, flow: Flow, tenant_id: str) -> _Limit:
        survey = self.store.limiters.survey(key, self._queue, tenant_id if flow.per_tenant else None)
        limiter = survey.limiter
        documents = {document["_id"]: document for document in survey.permitted}
        ended = [permit for permit in limiter.permits if permit.has_ended(documents.get(permit.effect_id), limiter.now)]
        return _Limit(key, flow, limiter.current(flow, ended), ended, survey.due)

    def _paused_tenants(self, known: Collection[str] | None) -> list[str]:
        if known is not None:
            return list(known)
        return [pause.scope.tenant_id for pause in self.store.pauses.all() if pause.scope.kind is PauseKind.TENANT]
