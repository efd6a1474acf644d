"""Model the limiter: the stored state of one limit, from which all workers get permits before they claim.

A permit is the right to claim one effect, and needs no release. It counts against the concurrency while its claim can
still be written, and then while the effect is claimed under that claim. If worker A dies during `export`, its permit
thus ends when the effect is reclaimed, and worker B's next request removes it from the limiter.

The rate uses the generic cell rate algorithm, and is paid afterwards: a call starts when the limiter owes no more than
its burst allows, and then adds its whole cost. If the cost had to fit, cheap calls would starve costly ones. If a
permit's effect never begins, its cost is refunded.

The stored queues that share a limit take turns. A queue that waits has a permit reserved, which only the queues that
were served longer ago can use. Rate that would otherwise be lost is not reserved.

Permits are granted by one atomic update, because a killed worker's transaction would lock the limit for a minute.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import starmap, takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.common.payload import is_number
from outbox_core.engine.limits.lasting import LASTING_PERMIT, read_lasting_permit
from outbox_core.engine.limits.quotas import capacity_of
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored_queues import StoredQueue

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from outbox_core.engine.limits.controls import Hold
    from outbox_core.engine.limits.quotas import Quota


LIMITER_TTL = timedelta(days=400)
RESERVED_FOR = CLAIM_ARRIVAL + CLAIM_WRITE_TIME
"""How long a permit counts before its effect is claimed."""
TURN_KEPT = timedelta(seconds=2.5)
"""How long a queue keeps its turn after it could have started. Its workers' polls extend this time."""

NOT_WAITING = EPOCH
"""The `until` of a queue that keeps its place in the order of turns, but has no permit reserved."""

ROW_FIELDS = ("_id", "tenant_id", "state", "not_before", "claim_id", "runs_alone", "attempts")

UNDO_STATE = "undo_state"
"""The field that a read adds to a call with a lasting permit, if it was undone. It has the state of its undo."""

_LASTING = "#lasting:"
_LASTING_FOR = timedelta(days=36_500)

TENANT_LIMIT = "#slots"
MAX_COUNTED = 100_000

IDLE_AFTER = timedelta(seconds=15)
"""How long the limiter of a tenant or key is kept after its rate has covered its last start."""

LONGEST_WAIT_S = LIMITER_TTL.total_seconds()
ROUNDING = 1e-9
"""The tolerance in comparing sums of costs."""

_NUMBERS = ("owed", "debt", "last_cost", "rate", "burst")
_TEXTS = ("last_tenant", "queue", "limits")


class Permit(NamedTuple):
    """The right to claim an effect under `claim_id` before `until`."""

    effect_id: str
    claim_id: str
    until: datetime

    def lasting(self) -> Permit:
        """Return the form for a limit with `until="finished"`, which outlasts its claim."""
        return Permit(self.effect_id, _LASTING + self.claim_id, self.until + _LASTING_FOR)

    def is_claimed(self, row: Mapping[str, Any]) -> bool:
        """Return whether its claim has been written to `row`, which is its effect."""
        if not self.claim_id.startswith(_LASTING):
            return row.get("claim_id") == self.claim_id
        recorded = read_lasting_permit(row)
        return recorded is not None and _LASTING + recorded.claim_id == self.claim_id

    def has_ended(self, row: Mapping[str, Any] | None, now: datetime) -> bool:
        """Return whether the permit has stopped counting. `row` is its effect, and must be read after `now`."""
        if row is not None and self.claim_id.startswith(_LASTING):
            return self._has_finished(row, now)
        if row is None or row.get("state") == State.DONE:
            return True
        if not self.is_claimed(row):
            return now > self.until
        return row.get("state") != State.CLAIMED

    def _has_finished(self, row: Mapping[str, Any], now: datetime) -> bool:
        if row.get(UNDO_STATE, row.get("state")) not in UNFINISHED:
            return True
        if not self.is_claimed(row):
            was_restarted = row.get(LASTING_PERMIT) == self.claim_id.removeprefix(_LASTING)
            return was_restarted or now + _LASTING_FOR > self.until
        # It has got another key, so it waits for another permit.
        return StoredQueue.parse(str(row.get("queue"))).is_entry


class Offer(NamedTuple):
    """A permit that a claim asks for, and what it adds to the limiter's debt."""

    permit: Permit
    cost: float = 1.0


class Unused(NamedTuple):
    """Permits that a limiter has granted at or after `since`, and whose effects will not begin under them."""

    key: str
    claim_id: str
    effect_ids: Collection[str]
    """The effects whose permits are removed. The others end by themselves."""
    cost: float
    """The cost to refund."""
    since: datetime


class Ticket(NamedTuple):
    """A reservation of several limiters at once; see `choice.py`."""

    holder: str
    """A stored queue in a whole limit's limiter, and an effect in any other."""
    since: datetime
    """When the holder began to wait. Older tickets come first."""
    start: datetime
    """From when the limiter refuses others."""
    until: datetime
    read_at: datetime
    """When its writer saw that the holder was waiting."""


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
    offers: Sequence[Offer]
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
    """The cost that the rate had not yet covered at `granted_at`. It is not a time, so a new rate applies at once."""
    debt: float = 0.0
    """The part of that cost beyond the burst. Unlike `owed`, it is not reduced when the burst is lowered."""
    last_cost: float = 1.0
    """The cost of the last start, as an estimate of how much of the rate a waiting queue needs."""
    rate: float = 0.0
    burst: float = 1
    permits: tuple[Permit, ...] = ()
    queues: tuple[WaitingQueue, ...] = ()
    """The order of turns, beginning with the queue that was served longest ago. It is stored as `places`."""
    ahead: tuple[WaitingQueue, ...] = ()
    """The waiting queues whose turns come first. Only `seen_from` sets this."""
    tickets: tuple[Ticket, ...] = ()
    """The tickets that have not expired."""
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
        fields: dict[str, Any] = {name: str(stored[name]) for name in _TEXTS if name in stored}
        if isinstance(at, datetime):
            fields |= {name: stored[name] for name in _NUMBERS if name in stored and _is_amount(stored[name])}
        else:
            at = now
        if isinstance(held_until, datetime):
            fields["held_until"] = held_until
        if permits := stored.get("permits"):
            fields["permits"] = tuple(starmap(Permit, _entries(permits, "effect_id", "claim_id")))
        if places := stored.get("places"):
            fields["queues"] = tuple(starmap(WaitingQueue, _entries(places, "queue", "tenant")))
        if tickets := stored.get("tickets"):
            fields["tickets"] = tuple(
                one for one in _tickets(tickets) if 0 < _seconds(one.until, now) <= LONGEST_WAIT_S
            )
        return cls(now=now, granted_at=at, **fields)

    def current(self, quota: Quota, hold: Hold, ended: Sequence[Permit] = ()) -> Limiter:
        """Apply the limit and the hold that are in force, and drop the permits that have ended."""
        rate, burst, limits = quota.rate, quota.burst or 1, quota.text()
        is_same_limit = rate == self.rate and burst == self.burst and limits == self.limits
        if is_same_limit and hold.until <= self.held_until and not ended:
            return self  # A skim meets thousands of these, and a copy would be much of their cost.
        permits = tuple(one for one in self.permits if one not in ended)
        held_until = max(self.held_until, hold.until)
        return replace(self, rate=rate, burst=burst, limits=limits, held_until=held_until, permits=permits)

    def without(self, unused: Unused) -> Limiter:
        """Return the state after permits that have just been granted are given back."""
        permits = tuple(permit for permit in self.permits if permit.effect_id not in unused.effect_ids)
        owed = max(0.0, self.owed_now - unused.cost)
        return replace(self, permits=permits, owed=0.0, debt=owed, granted_at=self.now)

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
        cost = (len(self.queues) + 1) * max(1.0, self.last_cost) + self.debt
        turns_s = cost / self.rate if self.rate > 0 else 0
        longest_s = max(turns_s, (self.held_until - self.now).total_seconds()) + 2 * TURN_KEPT.total_seconds()
        return 0 < (entry.until - self.now).total_seconds() <= longest_s

    def free_slots(self, quota: Quota) -> float:
        """Return how many more effects may run, apart from those that other queues have reserved."""
        return quota.concurrency - len(self.permits) - len(self.ahead) if quota.concurrency else math.inf

    def allows(self, quota: Quota, earlier: Sequence[Offer] = ()) -> bool:
        """Return whether an effect may start now, after the `earlier` ones of the same claim."""
        has_rate_left = not self.rate or self.owed_now + sum(one.cost for one in earlier) <= self._tolerated + ROUNDING
        return has_rate_left and self.free_slots(quota) > len(earlier) and self.held_until <= self.now

    @property
    def wait_s(self) -> float:
        """The time until the hold and the rate allow another start."""
        held_s = min(_seconds(self.held_until, self.now), LONGEST_WAIT_S)
        return max(self.rate_wait_s, held_s + 0.001 if held_s > 0 else 0.0)

    @property
    def rate_wait_s(self) -> float:
        """The time until the rate allows another start, rounded up to the server's milliseconds."""
        missing = self.owed_now - self._tolerated
        if self.rate <= 0 or missing <= ROUNDING:
            return 0.0
        return math.ceil(min(missing / self.rate, LONGEST_WAIT_S) * 1000 + 1) / 1000

    @property
    def owed_now(self) -> float:
        """The cost that the rate has not covered by `now`."""
        elapsed = max(0.0, _seconds(self.now, self.granted_at))
        return max(0.0, min(self.owed, self._capacity) + self.debt - elapsed * self.rate)

    @property
    def _tolerated(self) -> float:
        """The most that may be owed before a start. Each queue that is ahead keeps enough for one of its own."""
        return max(0.0, self._capacity - 1 - len(self.ahead) * max(1.0, self.last_cost))

    @property
    def _capacity(self) -> float:
        return capacity_of(self.rate, self.burst)


def _seconds(later: datetime, earlier: datetime) -> float:
    return (later - earlier).total_seconds()


def _is_amount(value: Any) -> bool:  # noqa: ANN401 - a stored value
    return is_number(value) and 0 <= value < math.inf


def _tickets(stored: object) -> Iterator[Ticket]:
    for one in stored if isinstance(stored, list) else ():
        if isinstance(one, dict) and all(isinstance(one.get(name), datetime) for name in Ticket._fields[1:]):
            yield Ticket(str(one.get("holder")), *(one[name] for name in Ticket._fields[1:]))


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
