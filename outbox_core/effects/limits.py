"""Concurrency and rate limits. Workers share one `Limiter` per limit, and take permits from it before each claim.

A permit is taken before its effect is claimed and needs no release: it counts while that claim can still
be written, and then while it holds the effect. The rate uses the generic cell rate algorithm, and a permit
whose effect never begins is refunded.

Permits are granted by one atomic update. A killed worker's transaction would lock the limit for a minute.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from outbox_core.common.ids import join_key
from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.effects.flow import Flow, limited_bot
from outbox_core.effects.model import Reservation, expired_twice
from outbox_core.effects.pauses import PauseKind
from outbox_core.effects.states import State
from outbox_core.errors import TransientError
from outbox_core.telemetry.metrics import is_number

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.effects.model import Claim
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store


BURST_S = 0.25
"""How much unused rate is saved, so that a worker that wakes late loses none."""

LIMITER_TTL = timedelta(days=400)
RESERVED_FOR = CLAIM_ARRIVAL + CLAIM_WRITE_TIME

ROW_FIELDS = ("_id", "tenant_id", "state", "not_before", "claim_id", "runs_alone", "attempts")

TENANT_LIMIT = "#slots"
_MAX_STARTS = 32
_MAX_TENANT_SLOTS = 1_000
_SPARE_OFFERS = 16
"""How many more effects than it wants a request offers, because concurrent requests read the same ones."""


class Permit(NamedTuple):
    """The right to claim an effect under `claim_id` before `until`."""

    effect_id: str
    claim_id: str
    until: datetime

    def has_ended(self, row: Mapping[str, Any] | None, now: datetime) -> bool:
        """Return whether the permit's claim is over. `row` must be read after `now`."""
        if row is None or row.get("state") == State.DONE:
            return True
        if row.get("claim_id") != self.claim_id:
            return now > self.until
        return row.get("state") != State.CLAIMED


@dataclass(frozen=True, slots=True, kw_only=True)
class PermitRequest:
    """A claim's request to remove the `ended` permits, and add the first `count` of `offers` that are free."""

    flow: Flow
    tenant_id: str
    queue: str
    count: int
    offers: Sequence[Permit]
    ended: Sequence[Permit] = ()

    def fields(self) -> dict[str, Any]:
        """Return the fields of the limiter that describe its last request."""
        return {
            "rate": self.flow.rate,
            "limits": self.flow.limits_text(),
            "last_tenant": self.tenant_id,
            "queue": self.queue,
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Limiter:
    """A limit's state at server time `now`.

    `owed` is the number of starts at `granted_at` that the rate had not yet covered. It is a count, so a changed rate
    applies at once.
    """

    now: datetime
    granted_at: datetime
    owed: float = 0.0
    rate: float = 0.0
    permits: tuple[Permit, ...] = ()
    last_tenant: str = ""
    queue: str = ""
    limits: str = ""

    @classmethod
    def of(cls, stored: Mapping[str, Any], now: datetime) -> Limiter:
        """Decode a document. A damaged field gets its default, so that it cannot stop the bot."""
        at = stored.get("granted_at")
        listed = stored.get("permits")
        numbers: dict[str, Any] = {n: stored[n] for n in ("owed", "rate") if is_number(stored.get(n))}
        texts: dict[str, Any] = {name: str(stored.get(name, "")) for name in ("last_tenant", "queue", "limits")}
        permits = tuple(
            Permit(str(one.get("effect_id")), str(one.get("claim_id")), one["until"])
            for one in (listed if isinstance(listed, list) else ())
            if isinstance(one, dict) and isinstance(one.get("until"), datetime)
        )
        if not isinstance(at, datetime):
            at = now
            numbers = {}
        return cls(now=now, granted_at=at, permits=permits, **numbers, **texts)

    def current(self, flow: Flow, ended: Sequence[Permit]) -> Limiter:
        """Apply the configured rate, and drop the permits that have ended."""
        return replace(self, rate=flow.rate, permits=tuple(one for one in self.permits if one not in ended))

    def available(self, flow: Flow, wanted: int) -> int:
        """Return how many effects one claim may take."""
        if flow.concurrency:
            wanted = max(0, min(wanted, flow.concurrency - len(self.permits)))
        return max(0, min(wanted, math.floor(1 + self._saved))) if self.rate else wanted

    @property
    def wait_s(self) -> float:
        """The time until the rate allows another start, rounded up to the server's milliseconds."""
        return math.ceil(-self._saved / self.rate * 1000 + 1) / 1000 if self.rate > 0 > self._saved else 0.0

    @property
    def owed_now(self) -> float:
        """The starts that the rate has not covered by `now`."""
        elapsed = max(0.0, (self.now - self.granted_at).total_seconds())
        return max(0.0, min(self.owed, 1 + self.rate * BURST_S) - elapsed * self.rate)

    def refunded(self, count: int, since: datetime) -> float:
        """Return `owed` without `count` unused starts that were granted at or after `since`.

        What the rate had covered of them by the last grant is not returned, because that grant may have relied on it.
        """
        covered = max(0.0, (self.granted_at - since).total_seconds()) * self.rate
        return max(0.0, self.owed - max(0.0, count - covered))

    @property
    def _saved(self) -> float:
        return self.rate * BURST_S - self.owed_now


@dataclass(frozen=True, slots=True)
class Survey:
    """A limiter, and what `LimiterStore.permitted` returns for it.

    If few effects are due in the queue, `due` may hold them all, in claim order.
    """

    limiter: Limiter
    permitted: Sequence[Mapping[str, Any]]
    due: Sequence[Mapping[str, Any]] | None = None


def next_waiting(
    due: Sequence[Mapping[str, Any]], limiter: Limiter, tenant_id: str | None, paused: Collection[str]
) -> list[Mapping[str, Any]]:
    """Select from all of a queue's due effects as `LimiterStore.waiting` does."""
    permitted = {permit.effect_id for permit in limiter.permits}
    waiting = [effect for effect in due if effect["_id"] not in permitted]
    tenants = {effect["tenant_id"] for effect in waiting}.difference(paused)
    chosen = tenant_id or min(tenants, key=lambda one: (one <= limiter.last_tenant, one), default=None)
    return [effect for effect in waiting if effect["tenant_id"] == chosen]


class LimiterStore(Protocol):
    """Effects are returned with ROW_FIELDS only. Every call may raise TransientError."""

    def read(self, key: str) -> Limiter:
        """Return a limiter with the server time. One that is not stored is empty."""

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        """Return the effects that have the limiter's permits, including writes that are not on a majority yet."""

    def survey(self, key: str, queue: str, tenant_id: str | None) -> Survey:
        """Read what a claim from a stored queue needs, in one command. `tenant_id` is the limiter's, if any."""

    def waiting(
        self, limiter: Limiter, queue: str, limit: int, tenant_id: str | None, paused: Collection[str]
    ) -> Sequence[Mapping[str, Any]]:
        """Return a tenant's due pending effects without a permit, in claim order.

        Without `tenant_id`, use the next tenant after the limiter's last one that has any and is not `paused`.
        """

    def grant(self, key: str, request: PermitRequest) -> Limiter:
        """Atomically grant as much of a request as `Limiter.available` allows, and return the new state."""

    def refund(self, key: str, count: int, since: datetime) -> None:
        """Atomically set `owed` to `Limiter.refunded`. It must not be repeated after an error."""

    def exempt(self, queue: str, tenant_id: str, effect_ids: Collection[str]) -> None:
        """Move those of the effects that are pending in a limit's stored queue out of that limit."""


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
