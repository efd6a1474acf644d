"""Concurrency and rate limits. Workers share one `Limiter` per limit, and replace it by compare-and-set.

A permit is taken before its effect is claimed and needs no release: it counts while that claim can still be written,
and then while the effect's lease lasts. The rate uses the generic cell rate algorithm.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.domain.effect_lifecycle import LIVE, State
from outbox_core.domain.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.domain.overview import is_number, sequence_or_zero

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.domain.flow import Flow

BURST_S = 0.25
"""How much unused rate is saved, so that a worker that wakes late loses none."""

LIMITER_TTL = timedelta(days=400)
_RESERVED_FOR = CLAIM_ARRIVAL + CLAIM_WRITE_TIME


class Permit(NamedTuple):
    """The right to claim an effect that had been claimed `claims` times, before `until`."""

    effect_id: str
    claims: int
    until: datetime

    def is_reserved(self, row: Mapping[str, Any], now: datetime) -> bool:
        """Return whether the claim may still be written."""
        return now <= self.until and row.get("state") in LIVE and sequence_or_zero(row.get("claims")) == self.claims


@dataclass(frozen=True, slots=True, kw_only=True)
class Limiter:
    """A limit's state at server time `now`.

    `owed` is the number of starts at `granted_at` that the rate had not yet covered. It is a count, so a changed rate
    applies at once. `last_tenant` and `queue` had the last permit.
    """

    key: str
    now: datetime
    granted_at: datetime
    revision: object = None
    owed: float = 0.0
    rate: float = 0.0
    permits: tuple[Permit, ...] = ()
    last_tenant: str = ""
    queue: str = ""
    limits: str = ""

    @classmethod
    def of(cls, key: str, stored: Mapping[str, Any], now: datetime) -> Limiter:
        """Decode a document. A damaged field gets its default, so that it cannot stop the bot."""
        at, listed = stored.get("granted_at"), stored.get("permits")
        numbers: dict[str, Any] = {n: float(stored[n]) for n in ("owed", "rate") if is_number(stored.get(n))}
        texts: dict[str, Any] = {name: str(stored.get(name, "")) for name in ("last_tenant", "queue", "limits")}
        permits = tuple(
            Permit(str(one.get("effect_id")), sequence_or_zero(one.get("claims")), one["until"])
            for one in (listed if isinstance(listed, list) else ())
            if isinstance(one, dict) and isinstance(one.get("until"), datetime)
        )
        if not isinstance(at, datetime):
            at, numbers = now, {}
        return cls(
            key=key, now=now, granted_at=at, revision=stored.get("revision"), permits=permits, **numbers, **texts
        )

    def document(self, revision: str) -> dict[str, Any]:
        """Return the document that replaces this revision."""
        fields = {
            name: getattr(self, name) for name in ("granted_at", "owed", "rate", "last_tenant", "queue", "limits")
        }
        return {"_id": self.key, "revision": revision, "permits": [one._asdict() for one in self.permits], **fields}

    def current(self, flow: Flow, rows: Iterable[Mapping[str, Any]]) -> Limiter:
        """Apply the configured rate, and drop the permits that have ended. `rows` must be read after `now`."""
        by_id = {row["_id"]: row for row in rows}
        permits = tuple(
            permit
            for permit in self.permits
            if (row := by_id.get(permit.effect_id))
            and (permit.is_reserved(row, self.now) or (flow.concurrency and _is_leased(row, self.now)))
        )
        return replace(self, permits=permits, rate=flow.rate, limits=flow.limits_text())

    def available(self, flow: Flow, wanted: int) -> int:
        """Return how many effects one claim may take. Under a concurrency limit, each runs in its own claim."""
        if flow.concurrency:
            wanted = int(len(self.permits) < flow.concurrency)
        return max(0, min(wanted, math.floor(1 + self._saved))) if self.rate else wanted

    @property
    def wait_s(self) -> float:
        """The time until the rate allows another start, rounded up to the server's milliseconds."""
        return math.ceil(max(0.0, -self._saved) / self.rate * 1000 + 1) / 1000 if self.rate > 0 > self._saved else 0.0

    def granting(self, rows: Sequence[Mapping[str, Any]], queue: str) -> Limiter:
        """Return the state with permits for these effects of one tenant."""
        until = self.now + _RESERVED_FOR
        permits = (*self.permits, *(Permit(row["_id"], sequence_or_zero(row.get("claims")), until) for row in rows))
        owed = self._owed_now + len(rows) if self.rate else 0.0
        at = max(self.now, self.granted_at)
        return replace(self, permits=permits, owed=owed, granted_at=at, last_tenant=rows[0]["tenant_id"], queue=queue)

    @property
    def _owed_now(self) -> float:
        elapsed = max(0.0, (self.now - self.granted_at).total_seconds())
        return max(0.0, min(self.owed, 1 + self.rate * BURST_S) - elapsed * self.rate)

    @property
    def _saved(self) -> float:
        return self.rate * BURST_S - self._owed_now


def _is_leased(row: Mapping[str, Any], now: datetime) -> bool:
    until = row.get("not_before")
    return row.get("state") == State.CLAIMED and isinstance(until, datetime) and until > now
