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

from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.effects.states import State
from outbox_core.telemetry.metrics import is_number

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.effects.flow import Flow


BURST_S = 0.25
"""How much unused rate is saved, so that a worker that wakes late loses none."""

LIMITER_TTL = timedelta(days=400)
RESERVED_FOR = CLAIM_ARRIVAL + CLAIM_WRITE_TIME

ROW_FIELDS = ("_id", "tenant_id", "state", "not_before", "claim_id", "runs_alone", "attempts")

TENANT_LIMIT = "#slots"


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
