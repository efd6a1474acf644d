"""Claim from a stored queue within its concurrency and rate limits."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.effects.flow import limited_bot
from outbox_core.effects.limits import (
    PLACE_KEPT,
    RESERVED_FOR,
    TENANT_LIMIT,
    Limiter,
    Permit,
    PermitRequest,
    Place,
    next_waiting,
)
from outbox_core.effects.model import Reservation, expired_twice
from outbox_core.effects.order import EPOCH
from outbox_core.effects.pauses import PauseKind
from outbox_core.effects.quotas import Quota
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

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
    quota: Quota
    limiter: Limiter
    ended: Sequence[Permit]
    due: Sequence[Mapping[str, Any]] | None
    is_claiming: bool
    """Whether a permit's claim is still to be written."""

    @property
    def was_full(self) -> bool:
        """Whether the last grant left no permit, so that a claim may have been refused since."""
        return 0 < (self.quota.concurrency or 0) <= len(self.limiter.permits) + len(self.ended)


@dataclass(frozen=True, slots=True)
class NextTurn:
    """Another stored queue of the limit may claim in `wait_s`. With `is_timed`, its own workers know that time."""

    queue: str
    wait_s: float
    is_timed: bool


def is_closed(runtime: Runtime, queue: str, tenant_id: str) -> bool:
    """Return whether this process knows that a hold, a rate or a batch keeps a tenant, or for "" all, waiting."""
    quota = runtime.quota(limited_bot(queue))
    controls = runtime.controls
    return quota is not None and (controls.is_closed(quota, tenant_id) or controls.is_filling(queue, tenant_id))


class Admission:
    """Claims from one stored queue within its limits. Under a limit across tenants, it serves all tenants in turn.

    After `claim`, `wait_s` is the time until the hold and the rate allow another start. That start `is_reserved` if
    other queues must leave it to this one. Otherwise `next_turn` may name the queue that is to have it.

    A claim for a `Batch` takes one batch, under the permit of the effect that MongoDB claims last. Until then the batch
    still looks free, so other workers leave the tenant to their next poll.
    """

    def __init__(self, store: Store, runtime: Runtime, queue: str) -> None:
        self.store = store
        self.wait_s = 0.0
        self.is_reserved = False
        self.next_turn: NextTurn | None = None
        self._runtime = runtime
        self._queue = queue
        self._quota = runtime.quota(limited_bot(queue))
        self._batch = runtime.flow(limited_bot(queue)).batch

    @classmethod
    def of(cls, store: Store, runtime: Runtime, queue: str) -> Admission | None:
        """Return None if no limit applies to the queue, or none does any longer."""
        limited = runtime.limits.tenant_slots or runtime.quota(limited_bot(queue))
        return cls(store, runtime, queue) if limited else None

    @property
    def across_tenants(self) -> bool:
        """Whether `claim` chooses the tenant."""
        return self._quota is not None and not self._quota.per_tenant

    def read_controls(self) -> None:
        """Read the holds and overrides again. A worker's poll does that for its claims."""
        self._runtime.controls.update(self.store.limiters.controls(), self.store.maintenance.estimated_now())

    def time_to_start(self, tenant_id: str) -> float:
        """Return the seconds until the hold, the rate, the batch and the turns of other queues allow a start."""
        limit = self._first_limit(tenant_id)
        limiter = limit.limiter
        if self._batch and (due := self.store.limiters.waiting(limiter, self._queue, self._batch.size, tenant_id, ())):
            filling_s = self._batch.choose(due, limiter.now).wait_s
            if filling_s > limiter.wait_s:
                return filling_s
        reserved_s = [(place.until - limiter.now).total_seconds() for place in limiter.ahead]
        return limiter.wait_s or min(reserved_s, default=0.0)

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
        if if_refused and self._batch and not self._has_two_limits and not self._is_limited(tenant_id):
            return None
        first = self._first_limit(tenant_id)
        is_awaited = first.was_full or first.limiter.first_other(self._queue) or self._has_two_limits
        if if_refused and not is_awaited:
            return None
        self._note(first, first.limiter)
        if not first.limiter.available(first.quota, wanted):
            self._keep_place(first, tenant_id, paused)
            return None
        if self._batch and first.is_claiming:
            return None
        limits, documents = self._choose(first, tenant_id, wanted, paused)
        documents = [document for document in documents if suspects or not expired_twice(document)]
        if not documents:
            self._leave_place(first)
            return None
        return self._claim_permitted(limits, documents, wanted)

    @property
    def _has_two_limits(self) -> bool:
        return bool(self._quota and self._runtime.limits.tenant_slots)

    def _is_limited(self, tenant_id: str) -> bool:
        return self._quota is not None and self._runtime.controls.stored.applied(self._quota, tenant_id).limits

    def _choose(
        self, first: _Limit, tenant_id: str, wanted: int, paused: Collection[str] | None
    ) -> tuple[Sequence[_Limit], Sequence[Mapping[str, Any]]]:
        """Return the waiting effects of the next tenant that has a free slot, and the limits that apply to them."""
        count = first.limiter.available(first.quota, min(wanted, _MAX_STARTS))
        skipped = self._paused_tenants(paused)
        if self._batch and self.across_tenants:
            skipped += self._runtime.controls.filling_tenants(self._queue)
        while due := self._waiting(first, tenant_id, count, skipped):
            documents = self._ready(due, first.limiter.now)
            if documents and not self._has_two_limits:
                return [first], documents
            if documents:
                slots = self._tenant_limit(due[0]["tenant_id"])
                if slots.limiter.available(slots.quota, count):
                    return [first, slots], documents
            if not self.across_tenants:
                break
            skipped.append(due[0]["tenant_id"])
        return (), ()

    def _ready(self, due: Sequence[Mapping[str, Any]], now: datetime) -> Sequence[Mapping[str, Any]]:
        """Return the effects of one tenant that may start. A batch may have to wait for more."""
        if self._batch is None:
            return due
        effects, wait_s = self._batch.choose(due, now)
        self._runtime.controls.note_filling(self._queue, due[0]["tenant_id"], now, wait_s)
        if wait_s:
            self.wait_s = min(self.wait_s or wait_s, wait_s)
            self.is_reserved = True
        return () if wait_s else effects

    def _note(self, limit: _Limit, limiter: Limiter) -> None:
        """Set the public attributes from the latest state of the queue's own limiter."""
        self.wait_s = limiter.wait_s
        if self._quota is None:
            return
        unreserved = replace(limiter, ahead=())
        self._runtime.controls.note_wait(limit.key, limiter.now, unreserved.rate_wait_s)
        self.is_reserved = not limiter.ahead and limiter.queue != self._queue
        self.next_turn = self._turn_of(limiter.ahead[0], limit, limiter) if limiter.ahead else None

    def _turn_of(self, place: Place, limit: _Limit, limiter: Limiter) -> NextTurn | None:
        """If the concurrency is used up, the end of a run passes the turn on instead."""
        concurrency = limit.quota.concurrency
        if concurrency and len(limiter.permits) >= concurrency:
            return None
        return NextTurn(place.queue, limiter.seen_from(place.queue).wait_s, is_timed=not concurrency)

    def _keep_place(self, limit: _Limit, tenant_id: str, paused: Collection[str] | None) -> None:
        """After a refusal, have a permit reserved if other queues use the limit too."""
        limiter = limit.limiter
        is_alone = limiter.queue in {"", self._queue} and not limiter.first_other(self._queue)
        if self._quota is None or is_alone:
            return
        until = limiter.now + timedelta(seconds=limiter.wait_s) + PLACE_KEPT
        own = limiter.place_of(self._queue)
        is_recent = own is not None and limiter.is_waiting(own) and own.until > until - PLACE_KEPT / 2
        if not is_recent and self._waiting(limit, tenant_id, 0, self._paused_tenants(paused)):
            self._set_place(limit, until)

    def _leave_place(self, limit: _Limit) -> None:
        """Pass on a turn for which the queue has nothing to claim."""
        limiter = limit.limiter
        own = limiter.place_of(self._queue)
        other = limiter.first_other(self._queue) if self._quota else None
        if other is None:
            return
        if own is not None and own.until > limiter.now:
            self._set_place(limit, EPOCH)
        self.next_turn = self._turn_of(other, limit, replace(limiter, places=(other,)))

    def _set_place(self, limit: _Limit, until: datetime) -> None:
        with suppress(TransientError):  # Only the order of turns depends on it.
            self.store.limiters.set_place(limit.key, Place(self._queue, limit.limiter.last_tenant, until))

    def _waiting(self, limit: _Limit, tenant_id: str, count: int, skipped: list[str]) -> Sequence[Mapping[str, Any]]:
        tenant = None if self.across_tenants else tenant_id
        size = self._batch.size + 1 if self._batch else 2 * count + _SPARE_OFFERS
        if limit.due is not None:
            return next_waiting(limit.due, limit.limiter, tenant, skipped)[:size]
        return self.store.limiters.waiting(limit.limiter, self._queue, size, tenant, skipped)

    def _claim_permitted(
        self, limits: Sequence[_Limit], documents: Sequence[Mapping[str, Any]], wanted: int
    ) -> Claim | None:
        runtime = self._runtime
        claim_id = runtime.entropy.token()
        tenant_id = documents[0]["tenant_id"]
        first = limits[0]
        now = first.limiter.now
        batch = documents if self._batch else ()
        if batch:
            documents = [max(batch, key=lambda document: str(document["_id"]))]
        most = 1 if batch or any(document.get("runs_alone") for document in documents) else min(wanted, _MAX_STARTS)
        count = min(limit.limiter.available(limit.quota, most) for limit in limits)
        interval = timedelta(seconds=1 / first.quota.rate if first.quota.rate else 0)
        waits_until = now + interval + PLACE_KEPT if min(wanted, len(documents)) > count else EPOCH
        more = True
        granted = 0
        for limit in limits:
            is_own = limit is first and self._quota is not None
            request = PermitRequest(
                quota=limit.quota,
                tenant_id=tenant_id,
                queue=self._queue,
                count=count,
                offers=[Permit(document["_id"], claim_id, now + RESERVED_FOR) for document in documents],
                ended=limit.ended,
                waits_until=waits_until if is_own else EPOCH,
                most_permits=len(limit.limiter.permits) + 1 if is_own and batch else 0,
            )
            after = self.store.limiters.grant(limit.key, request)
            if is_own:
                after = after.seen_from(self._queue)
                self._note(limit, after)
            more = more and bool(after.available(limit.quota, 1))
            permitted = {permit.effect_id for permit in after.permits if permit.claim_id == claim_id}
            documents = [document for document in documents if document["_id"] in permitted]
            granted = granted or len(documents)  # The first limit is the one that can have a rate.
            if not documents:
                self.refund(tenant_id, granted, now)
                return None
        claim = self.store.tenant(tenant_id).effects.claim_due(
            len(batch or documents),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=self._queue,
            reserved=Reservation(claim_id, batch or documents, now, is_batch=bool(batch)),
        )
        refunded = self.refund(tenant_id, max(0, granted - len(claim.effects)), now)
        return replace(claim, more=more or refunded)

    def refund(self, tenant_id: str, count: int, since: datetime) -> bool:
        """Return the rate of permits, granted at or after `since`, whose effects will not begin under them.

        Returns False if there was nothing to return, or the write failed.
        """
        controls = self._runtime.controls
        if not (count and self._quota and controls.stored.applied(self._quota, tenant_id).rate):
            return False
        try:
            self.store.limiters.refund(self.key(tenant_id), count, since)
        except TransientError:
            return False
        controls.note_wait(self.key(tenant_id), since, 0.0)
        return True

    def key(self, tenant_id: str) -> str:
        """Return the key of the limiter of the queue's bot or task, or else of the tenant's slots."""
        return self._quota.limiter_key(tenant_id) if self._quota else join_key(tenant_id, TENANT_LIMIT)

    def _first_limit(self, tenant_id: str) -> _Limit:
        if self._quota is None:
            return self._tenant_limit(tenant_id)
        limit = self._read(self._runtime.controls.stored.applied(self._quota, tenant_id), tenant_id)
        return replace(limit, limiter=limit.limiter.seen_from(self._queue))

    def _tenant_limit(self, tenant_id: str) -> _Limit:
        slots = min(self._runtime.limits.tenant_slots, _MAX_TENANT_SLOTS)
        return self._read(Quota(TENANT_LIMIT, concurrency=slots, per_tenant=True), tenant_id)

    def _read(self, quota: Quota, tenant_id: str) -> _Limit:
        key = quota.limiter_key(tenant_id)
        survey = self.store.limiters.survey(key, self._queue, tenant_id if quota.per_tenant else None)
        limiter = survey.limiter
        documents = {document["_id"]: document for document in survey.permitted}
        ended = [permit for permit in limiter.permits if permit.has_ended(documents.get(permit.effect_id), limiter.now)]
        hold = self._runtime.controls.stored.hold(quota, tenant_id)
        limiter = limiter.current(quota, hold, ended)
        is_claiming = any(documents[one.effect_id].get("claim_id") != one.claim_id for one in limiter.permits)
        return _Limit(key, quota, limiter, ended, survey.due, is_claiming)

    def _paused_tenants(self, known: Collection[str] | None) -> list[str]:
        if not self.across_tenants:
            return []
        if known is not None:
            return list(known)
        return [pause.scope.tenant_id for pause in self.store.pauses.all() if pause.scope.kind is PauseKind.TENANT]
