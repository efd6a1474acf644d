"""One limiter as one stored queue sees it: what it allows now, and whose turn is next. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.engine.limits.limiters import (
    NOT_WAITING,
    RESERVED_FOR,
    TENANT_LIMIT,
    TURN_KEPT,
    Limiter,
    Permit,
    PermitRequest,
    Survey,
    WaitingQueue,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.limits.controls import Controls
    from outbox_core.engine.limits.quotas import Quota


@dataclass(frozen=True, slots=True)
class NextTurn:
    """Another stored queue of the limit may claim in `wait_s`. With `is_timed`, its own workers know that time."""

    queue: str
    wait_s: float
    is_timed: bool


class QueueLimit:
    """A limiter during one claim. If all tenants share it, `tenant_id` is any of them.

    Afterwards, `more` says whether another claim may succeed at once, and `wait_s` is the time until the hold, the rate
    and the batch allow a start. That start `is_reserved` if other queues must leave it to this one. Otherwise
    `next_turn` may name the queue that is to have it.
    """

    def __init__(self, quota: Quota, queue: str, tenant_id: str, survey: Survey, controls: Controls) -> None:
        self.quota = quota = controls.applied(quota, tenant_id)
        self.queue = queue
        self.tenant_id = tenant_id
        self.key = quota.limiter_key(tenant_id)
        self._is_slots = quota.key == TENANT_LIMIT
        stored = survey.limiters[self.key]
        rows = survey.permitted
        self._ended = [permit for permit in stored.permits if permit.has_ended(rows.get(permit.effect_id), stored.now)]
        self.was_full = 0 < (quota.concurrency or 0) <= len(stored.permits)
        self.offers: Sequence[Mapping[str, Any]] = ()
        self.count = 0
        self.more = False
        self.note(stored.current(quota, controls.hold(quota, tenant_id), self._ended))
        self.is_claiming = any(rows[one.effect_id].get("claim_id") != one.claim_id for one in self.limiter.permits)

    def note(self, limiter: Limiter) -> None:
        """Take the latest state of the limiter."""
        self.limiter = limiter = limiter.seen_from(self.queue)
        self.wait_s = limiter.wait_s
        self.is_reserved = not limiter.ahead and limiter.queue != self.queue
        self.next_turn = self._turn_of(limiter.ahead[0], limiter) if limiter.ahead else None

    @property
    def may_have_refused(self) -> bool:
        """Whether an earlier claim may have been refused: the concurrency was used up, or another queue waits."""
        return self.was_full or self.limiter.first_other(self.queue) is not None

    def available(self, wanted: int) -> int:
        """Return how many of these starts the limiter allows."""
        return self.limiter.available(self.quota, wanted)

    def _turn_of(self, other: WaitingQueue, limiter: Limiter) -> NextTurn | None:
        """If the concurrency is used up, the end of a run passes the turn on instead."""
        concurrency = self.quota.concurrency
        if concurrency and len(limiter.permits) >= concurrency:
            return None
        return NextTurn(other.queue, limiter.seen_from(other.queue).wait_s, is_timed=not concurrency)

    def reserve_until(self) -> datetime | None:
        """After a refusal, return until when to have a permit reserved, if other queues use the limit too."""
        limiter = self.limiter
        is_unused = not (limiter.queue or limiter.queues)
        is_alone = (is_unused or limiter.queue == self.queue) and not limiter.first_other(self.queue)
        until = limiter.now + timedelta(seconds=limiter.wait_s) + TURN_KEPT
        own = limiter.find_queue(self.queue)
        is_recent = own is not None and limiter.is_waiting(own) and own.until > until - TURN_KEPT / 2
        return until if not is_alone and not is_recent else None

    def pass_turn(self) -> bool:
        """Pass on a turn for which the queue has nothing to claim. Returns whether it has a reservation to give up."""
        limiter = self.limiter
        other = limiter.first_other(self.queue)
        if other is None:
            return False
        self.next_turn = self._turn_of(other, replace(limiter, queues=(other,)))
        own = limiter.find_queue(self.queue)
        return own is not None and own.until > limiter.now

    def request(self, claim_id: str, wanted: int, *, is_batch: bool) -> PermitRequest:
        """Return the request for `count` of the `offers`."""
        now = self.limiter.now
        interval = timedelta(seconds=1 / self.quota.rate if self.quota.rate else 0)
        waits = min(wanted, len(self.offers)) > self.count
        return PermitRequest(
            quota=self.quota,
            tenant_id=self.offers[self.count - 1]["tenant_id"],
            queue=self.queue,
            count=self.count,
            offers=[Permit(row["_id"], claim_id, now + RESERVED_FOR) for row in self.offers],
            ended=self._ended,
            waits_until=now + interval + TURN_KEPT if waits else NOT_WAITING,
            most_permits=len(self.limiter.permits) + self.count if is_batch and not self._is_slots else 0,
        )
