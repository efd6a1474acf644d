"""Model the limiter: the stored state of one limit, from which all workers get permits before they claim.

A permit is the right to claim one effect, and needs no release. It counts against the concurrency while its claim can
still be written, and then while the effect is claimed under that claim. If worker A dies during `export`, its permit
thus ends when the effect is reclaimed, and worker B's next request removes it from the limiter.

The rate uses the generic cell rate algorithm. If a permit's effect never begins, its share of the rate is refunded.

The stored queues that share a limit take turns. A queue that waits has a permit reserved, which only the queues that
were served longer ago can use. Rate that would otherwise be lost is not reserved.

Permits are granted by one atomic update, because a killed worker's transaction would lock the limit for a minute.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.common.payload import is_number
from outbox_core.engine.limits.quotas import capacity_of
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.states import State

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.limits.controls import Controls, Hold, Override
    from outbox_core.engine.limits.quotas import Quota


LIMITER_TTL = timedelta(days=400)
RESERVED_FOR = CLAIM_ARRIVAL + CLAIM_WRITE_TIME
"""How long a permit counts before its effect is claimed."""
TURN_KEPT = timedelta(seconds=2.5)
"""How long a queue keeps its turn after it could have started. Its workers' polls extend this time."""

NOT_WAITING = EPOCH
"""The `until` of a queue that keeps its place in the order of turns, but has no permit reserved."""

ROW_FIELDS = ("_id", "tenant_id", "state", "not_before", "claim_id", "runs_alone", "attempts")

TENANT_LIMIT = "#slots"
MAX_COUNTED = 100_000


class Permit(NamedTuple):
    """The right to claim an effect under `claim_id` before `until`."""

    effect_id: str
    claim_id: str
    until: datetime

    def has_ended(self, row: Mapping[str, Any] | None, now: datetime) -> bool:
        """Return whether the permit has stopped counting. `row` is its effect, and must be read after `now`."""
        if row is None or row.get("state") == State.DONE:
            return True
        if row.get("claim_id") != self.claim_id:
            return now > self.until
        return row.get("state") != State.CLAIMED


class WaitingQueue(NamedTuple):
    """A stored queue's entry in a limiter's order of turns."""

    queue: str
    tenant: str
    """The tenant that the queue served last."""
    until: datetime
    """Until when the queue has a permit reserved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PermitRequest:
    """A claim's request to remove the `ended` permits, and grant up to `count` of the `offers` that have none.

    If any is granted, the queue moves to the end of the order of turns, where it waits until `waits_until`.
    """

    quota: Quota
    tenant_id: str
    queue: str
    count: int
    offers: Sequence[Permit]
    ended: Sequence[Permit] = ()
    waits_until: datetime = NOT_WAITING
    most_permits: int = 0
    """If not 0, a further bound on the permits, so that the request fails if another has been granted meanwhile."""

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
    """A limit's state at server time `now`."""

    now: datetime
    granted_at: datetime
    owed: float = 0.0
    """The starts that the rate had not yet covered at `granted_at`. It is a count, so a new rate applies at once."""
    rate: float = 0.0
    burst: float = 1
    permits: tuple[Permit, ...] = ()
    queues: tuple[WaitingQueue, ...] = ()
    """The order of turns, beginning with the queue that was served longest ago. It is stored as `places`."""
    ahead: tuple[WaitingQueue, ...] = ()
    """The waiting queues whose turns come first. Only `seen_from` sets this."""
    held_until: datetime = EPOCH
    last_tenant: str = ""
    queue: str = ""
    """The stored queue of the last request."""
    limits: str = ""

    @classmethod
    def of(cls, stored: Mapping[str, Any], now: datetime) -> Limiter:
        """Decode a document. A damaged field gets its default, so that it cannot stop the work under the limit."""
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
        """Return a copy in which `ahead` and `last_tenant` are those of the given stored queue."""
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
        """Return whether a queue still has a permit reserved.

        A reservation that is longer than the rate and the hold explain is ignored. It was made before an operator
        changed the limit.
        """
        turns_s = (len(self.queues) + 1) / self.rate if self.rate > 0 else 0
        longest_s = max(turns_s, (self.held_until - self.now).total_seconds()) + 2 * TURN_KEPT.total_seconds()
        return 0 < (entry.until - self.now).total_seconds() <= longest_s

    def available(self, quota: Quota, wanted: int) -> int:
        """Return how many effects one claim may start, up to `wanted`."""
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

        The part of them that the rate had covered by the last grant is not subtracted, because that grant may have
        relied on it.
        """
        covered = max(0.0, (self.granted_at - since).total_seconds()) * self.rate
        return max(0.0, self.owed - max(0.0, count - covered))

    @property
    def _capacity(self) -> float:
        return capacity_of(self.rate, self.burst)


def _entries(stored: object, first: str, second: str) -> Iterator[tuple[str, str, datetime]]:
    """Yield the two named texts and the `until` of each intact entry of a stored list."""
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
    """The result of the read with which a claim under a limit begins."""

    limiters: Mapping[str, Limiter]
    """The limiters, by key."""
    permitted: Mapping[str, Mapping[str, Any]]
    """The effects that have permits of these limiters, by id."""
    due: Sequence[Mapping[str, Any]]
    """Some of the queue's due effects, in claim order."""
    is_complete: bool
    """Whether `due` has all the due effects, so that no further read is needed."""


class LimiterStore(Protocol):
    """The reads and writes of limiters, and of the effects that wait for them. Calls may raise TransientError.

    The effects that it returns have only ROW_FIELDS and, if they wait, `batch_limit`, `error_class` and `bytes`.
    """

    def read(self, key: str) -> Limiter:
        """Return a limiter with the server time. One that is not stored is empty."""

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        """Return the effects that have the limiter's permits, including writes that are not on a majority yet."""

    def survey(
        self, keys: Collection[str], queue: str, tenant_ids: Collection[str] | None, default_queue: str = ""
    ) -> Survey:
        """Read what a claim from a stored queue needs, in one command. `tenant_ids` is None for a shared limiter."""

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
        """Remove the permits of effects that were claimed under `claim_id`, but will not run under it."""

    def exempt(self, queue: str, tenant_id: str, effect_ids: Collection[str]) -> None:
        """Move those of the effects that are still pending in a limit's stored queue to the queue without the limit."""

    def controls(self) -> Controls:
        """Return all overrides, and the holds that have not ended."""

    def operated(self, key: str, transaction: Transaction) -> tuple[Override | None, Hold | None]:
        """Return the override and the hold that operators have given a limiter."""

    def operate(self, key: str, override: Override | None, hold: Hold | None, transaction: Transaction) -> None:
        """Replace the override and the hold that operators have given a limiter. This does not lock the limiter."""

    def release(self, keys: Collection[str]) -> None:
        """End the holds of these limiters, whoever made them."""

    def use(self, tenant_id: str | None) -> Sequence[QueueUse]:
        """Count the effects of each stored queue with a limit, up to MAX_COUNTED."""

    def starts(self, since: datetime) -> Mapping[str, int]:
        """Return each limiter's starts from `since`, which is the beginning of the previous minute."""
