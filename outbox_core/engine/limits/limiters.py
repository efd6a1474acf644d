"""Concurrency and rate limits. Workers share one `Limiter` per limit, and take permits from it before each claim.

A permit is taken before its effect is claimed and needs no release: it counts while that claim can still
be written, and then while it holds the effect. The rate uses the generic cell rate algorithm, and a permit
whose effect never begins is refunded.

The stored queues of a limit take turns: one that waits has a permit reserved, which only the queues that were served
longer ago can take. Rate that would otherwise be lost is not reserved.

Permits are granted by one atomic update. A killed worker's transaction would lock the limit for a minute.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.engine.limits.quotas import capacity_of
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.states import State
from outbox_core.telemetry.metrics import is_number

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.limits.controls import Controls, Hold, Override
    from outbox_core.engine.limits.quotas import Quota


LIMITER_TTL = timedelta(days=400)
RESERVED_FOR = CLAIM_ARRIVAL + CLAIM_WRITE_TIME
TURN_KEPT = timedelta(seconds=2.5)
"""A queue keeps its turn for this long after it could have started. Its workers' polls renew that."""

NOT_WAITING = EPOCH
"""The `until` of a queue that stays in the order of turns, but has no permit reserved."""

ROW_FIELDS = ("_id", "tenant_id", "state", "not_before", "claim_id", "runs_alone", "attempts")

TENANT_LIMIT = "#slots"
MAX_COUNTED = 100_000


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


class WaitingQueue(NamedTuple):
    """A stored queue in the order of turns. It waits for a permit `until` then, and last served `tenant`."""

    queue: str
    tenant: str
    until: datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class PermitRequest:
    """A claim's request to remove the `ended` permits, and add the first `count` of `offers` that are free.

    If any is granted, its queue moves to the end of the order, where it waits until `waits_until`.
    """

    quota: Quota
    tenant_id: str
    queue: str
    count: int
    offers: Sequence[Permit]
    ended: Sequence[Permit] = ()
    waits_until: datetime = NOT_WAITING
    most_permits: int = 0
    """If it is set, it narrows the concurrency, so that a request fails if another has been granted meanwhile."""

    def fields(self) -> dict[str, Any]:
        """Return the fields of the limiter that describe its last request."""
        return {
            "rate": self.quota.rate,
            "burst": self.quota.burst or 1,
            "limits": self.quota.text(),
            "last_tenant": self.tenant_id,
            "queue": self.queue,
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Limiter:
    """A limit's state at server time `now`.

    `owed` is the number of starts at `granted_at` that the rate had not yet covered. It is a count, so a changed rate
    applies at once. `queues`, which is stored as `places`, begins with the queue that was served longest ago.
    `ahead` is set by `seen_from`.
    """

    now: datetime
    granted_at: datetime
    owed: float = 0.0
    rate: float = 0.0
    burst: float = 1
    permits: tuple[Permit, ...] = ()
    queues: tuple[WaitingQueue, ...] = ()
    ahead: tuple[WaitingQueue, ...] = ()
    held_until: datetime = EPOCH
    last_tenant: str = ""
    queue: str = ""
    limits: str = ""

    @classmethod
    def of(cls, stored: Mapping[str, Any], now: datetime) -> Limiter:
        """Decode a document. A damaged field gets its default, so that it cannot stop the bot."""
        at = stored.get("granted_at")
        held_until = stored.get("held_until")
        numbers: dict[str, Any] = {n: stored[n] for n in ("owed", "rate", "burst") if is_number(stored.get(n))}
        texts: dict[str, Any] = {name: str(stored.get(name, "")) for name in ("last_tenant", "queue", "limits")}
        if not isinstance(at, datetime):
            at = now
            numbers = {}
        return cls(
            now=now,
            granted_at=at,
            permits=tuple(Permit(*one) for one in _entries(stored.get("permits"), "effect_id", "claim_id")),
            queues=tuple(WaitingQueue(*one) for one in _entries(stored.get("places"), "queue", "tenant")),
            held_until=held_until if isinstance(held_until, datetime) else EPOCH,
            **numbers,
            **texts,
        )

    def current(self, quota: Quota, hold: Hold, ended: Sequence[Permit] = ()) -> Limiter:
        """Apply the limit and the hold that are in force, and drop the permits that have ended."""
        return replace(
            self,
            rate=quota.rate,
            burst=quota.burst or 1,
            limits=quota.text(),
            held_until=max(self.held_until, hold.until),
            permits=tuple(one for one in self.permits if one not in ended),
        )

    def seen_from(self, queue: str) -> Limiter:
        """Return it with the waiting queues that precede a stored queue, and with the last tenant of that queue."""
        before = takewhile(lambda entry: entry.queue != queue, self.queues)
        ahead = tuple(entry for entry in before if self.is_waiting(entry))
        own = self.find_queue(queue)
        return replace(self, ahead=ahead, last_tenant=own.tenant if own else self.last_tenant)

    def find_queue(self, queue: str) -> WaitingQueue | None:
        """Return a stored queue's entry in the order of turns, if it has one."""
        return next((entry for entry in self.queues if entry.queue == queue), None)

    def first_other(self, queue: str) -> WaitingQueue | None:
        """Return the first of the other stored queues that waits."""
        return next((entry for entry in self.queues if entry.queue != queue and self.is_waiting(entry)), None)

    def is_waiting(self, entry: WaitingQueue) -> bool:
        """Return whether a queue still waits. A wait that is longer than is possible precedes an operator's change."""
        turns_s = (len(self.queues) + 1) / self.rate if self.rate > 0 else 0
        longest_s = max(turns_s, (self.held_until - self.now).total_seconds()) + 2 * TURN_KEPT.total_seconds()
        return 0 < (entry.until - self.now).total_seconds() <= longest_s

    def available(self, quota: Quota, wanted: int) -> int:
        """Return how many effects one claim may take."""
        reserved = len(self.ahead)
        if quota.concurrency:
            wanted = min(wanted, quota.concurrency - len(self.permits) - reserved)
        if self.rate:
            owed = self.owed_now
            wanted = min(wanted, max(math.floor(self._capacity - owed) - reserved, 0 if owed else 1))
        return 0 if self.held_until > self.now else max(0, wanted)

    @property
    def wait_s(self) -> float:
        """The time until the hold and the rate allow another start."""
        held_s = (self.held_until - self.now).total_seconds()
        return max(self.rate_wait_s, held_s + 0.001 if held_s > 0 else 0.0)

    @property
    def rate_wait_s(self) -> float:
        """The time until the rate allows another start, rounded up to the server's milliseconds."""
        missing = self.owed_now - max(0.0, self._capacity - 1 - len(self.ahead))
        return math.ceil(missing / self.rate * 1000 + 1) / 1000 if self.rate > 0 and missing > 0 else 0.0

    @property
    def owed_now(self) -> float:
        """The starts that the rate has not covered by `now`."""
        elapsed = max(0.0, (self.now - self.granted_at).total_seconds())
        return max(0.0, min(self.owed, self._capacity) - elapsed * self.rate)

    def refunded(self, count: int, since: datetime) -> float:
        """Return `owed` without `count` unused starts that were granted at or after `since`.

        What the rate had covered of them by the last grant is not returned, because that grant may have relied on it.
        """
        covered = max(0.0, (self.granted_at - since).total_seconds()) * self.rate
        return max(0.0, self.owed - max(0.0, count - covered))

    @property
    def _capacity(self) -> float:
        return capacity_of(self.rate, self.burst)


def _entries(stored: object, first: str, second: str) -> Iterator[tuple[str, str, datetime]]:
    for one in stored if isinstance(stored, list) else ():
        if isinstance(one, dict) and isinstance(one.get("until"), datetime):
            yield str(one.get(first)), str(one.get(second)), one["until"]


class QueueUse(NamedTuple):
    """The running and the due waiting effects of a stored queue with a limit."""

    queue: str
    running: int
    waiting: int


@dataclass(frozen=True, slots=True)
class Survey:
    """Limiters by key, and the effects that have their permits by id.

    `due` are some of a queue's due effects in claim order. If it `is_complete`, there are no others.
    """

    limiters: Mapping[str, Limiter]
    permitted: Mapping[str, Mapping[str, Any]]
    due: Sequence[Mapping[str, Any]]
    is_complete: bool


class LimiterStore(Protocol):
    """Effects have only ROW_FIELDS and, if they wait, `batch_limit`, `error_class` and `bytes`.

    Calls may raise TransientError.
    """

    def read(self, key: str) -> Limiter:
        """Return a limiter with the server time. One that is not stored is empty."""

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        """Return the effects that have the limiter's permits, including writes that are not on a majority yet."""

    def survey(
        self, keys: Collection[str], queue: str, tenant_ids: Collection[str] | None, default_queue: str = ""
    ) -> Survey:
        """Read what a claim from a stored queue needs, in one command. `tenant_ids` are the limiters', if any."""

    def due_tenants(self, queue: str, now: datetime, default_queue: str = "") -> Sequence[str]:
        """Return the tenants that have due pending effects in a stored queue."""

    def with_live_work(self, queue: str, tenant_ids: Collection[str], default_queue: str = "") -> frozenset[str]:
        """Return those of the tenants that have a due effect in a stored queue that is not part of a backfill."""

    def waiting(
        self, limiters: Sequence[Limiter], queue: str, limit: int, tenant_ids: Sequence[str], default_queue: str = ""
    ) -> Sequence[Mapping[str, Any]]:
        """Return up to `limit` due pending effects of each tenant in claim order, except those that have a permit."""

    def grant(self, requests: Mapping[str, PermitRequest]) -> Mapping[str, Limiter]:
        """Grant as much of each limiter's request as `Limiter.available` allows, atomically. Returns the new states."""

    def set_waiting(self, queues: Mapping[str, WaitingQueue]) -> None:
        """Set how long a queue waits for its turn in each limiter. One that has never been served comes first."""

    def refund(self, key: str, count: int, since: datetime) -> None:
        """Atomically set `owed` to `Limiter.refunded`. It must not be repeated after an error."""

    def end_permits(self, key: str, claim_id: str, effect_ids: Collection[str]) -> None:
        """Remove the permits of effects that a claim has taken, and will not run."""

    def exempt(self, queue: str, tenant_id: str, effect_ids: Collection[str]) -> None:
        """Move those of the effects that are pending in a limit's stored queue out of that limit."""

    def controls(self) -> Controls:
        """Return all overrides, and the holds that have not ended."""

    def operated(self, key: str, transaction: Transaction) -> tuple[Override | None, Hold | None]:
        """Return the override and the hold that operators have given a limiter."""

    def operate(self, key: str, override: Override | None, hold: Hold | None, transaction: Transaction) -> None:
        """Replace what `operated` returns. This does not lock the limiter."""

    def release(self, keys: Collection[str]) -> None:
        """End the holds of these limiters, whoever made them."""

    def use(self, tenant_id: str | None) -> Sequence[QueueUse]:
        """Count the effects of each stored queue with a limit, up to MAX_COUNTED."""

    def starts(self, since: datetime) -> Mapping[str, int]:
        """Return each limiter's starts from `since`, which is the beginning of the previous minute."""
