"""Decide, without I/O, what a limiter allows one stored queue, and which of the limit's queues has the next turn."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.limits.limiters import (
    LONGEST_WAIT_S,
    NOT_WAITING,
    RESERVED_FOR,
    TENANT_LIMIT,
    TURN_KEPT,
    Limiter,
    Offer,
    Permit,
    PermitRequest,
    WaitingQueue,
)
from outbox_core.engine.limits.quotas import HoldOnly

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.limits.survey import Survey


_LASTING_RECHECK_S = 30.0
"""The first time for which the line of a full limiter with lasting permits is not read. It then doubles."""


class LimiterRef(NamedTuple):
    """A limit as the code has it, with the tenant and the digest that choose one of its limiters."""

    quota: Quota
    tenant_id: str
    digest: str = ""

    @property
    def key(self) -> str:
        """The key of the limiter."""
        return self.quota.limiter_key(self.tenant_id, self.digest)


@dataclass(frozen=True, slots=True)
class NextTurn:
    """The turn of another stored queue of the limit, which may claim in `wait_s`."""

    queue: str
    wait_s: float
    is_timed: bool
    """Whether that queue's workers can compute the time themselves, and so need not be told."""


class InForce(NamedTuple):
    """A limiter after its overrides and holds are applied, and the permits that have `ended` are dropped."""

    quota: Quota
    limiter: Limiter
    ended: Sequence[Permit]

    @classmethod
    def of(cls, ref: LimiterRef, survey: Survey) -> InForce:
        """Return the state of a limiter that a survey has read."""
        quota = survey.controls.applied(*ref)
        stored = survey.limiters[ref.key]
        if isinstance(quota, HoldOnly):
            stored = Limiter(now=stored.now, granted_at=stored.now, held_until=stored.held_until)
        rows = survey.permitted
        ended = [permit for permit in stored.permits if permit.has_ended(rows.get(permit.effect_id), stored.now)]
        return cls(quota, stored.current(quota, survey.controls.hold(*ref), ended), ended)

    @property
    def has_room(self) -> bool:
        """Whether it allows a start, apart from the turns of other queues and any tickets."""
        return self.limiter.allows(self.quota)


class QueueLimit:
    """One limiter, as one stored queue sees it during one claim. If all tenants share it, `tenant_id` is any one."""

    def __init__(self, ref: LimiterRef, queue: str, survey: Survey) -> None:
        self.ref = ref
        quota, limiter, self._ended = InForce.of(ref, survey)
        self.quota = quota
        self.queue = queue
        self.tenant_id = ref.tenant_id
        self.key = ref.key
        self.is_slots = quota.key == TENANT_LIMIT
        self.has_permits = not isinstance(quota, HoldOnly)
        """Whether the queue's calls take permits from it. Otherwise its turns and tickets do not concern them."""
        self.was_asked = False
        """Whether this claim has requested permits."""
        self.is_held_for_all = survey.controls.hold(quota).until > limiter.now
        """Whether a hold applies to the whole limit."""
        self.note(limiter)
        self.is_claiming = not all(one.is_claimed(survey.permitted[one.effect_id]) for one in limiter.permits)
        """Whether another claim has a permit, but has not claimed its effect yet."""

    def note(self, limiter: Limiter) -> None:
        """Update what this queue knows from the latest state of the limiter.

        `wait_s` becomes the time until the hold and the rate allow a start. That start `is_reserved` if no other queue
        may use it. Otherwise `next_turn` may name the queue that gets it.
        """
        self.limiter = limiter = limiter.seen_from(self.queue)
        self.wait_s = limiter.wait_s
        self.is_open = limiter.allows(self.quota)
        """Whether the limiter allows a start, apart from any tickets."""
        self.is_reserved = not limiter.ahead and limiter.queue != self.queue
        self.next_turn = self._turn_of(limiter.ahead[0], limiter) if limiter.ahead else None

    def note_answer(self, limiter: Limiter) -> None:
        """Note the state of the limiter after this claim's request for permits."""
        self.was_asked = True
        self.note(limiter)

    def most_starts(self, wanted: int) -> int:
        """Estimate how many starts the limiter allows, up to `wanted`."""
        offers = [Offer(Permit("", "", NOT_WAITING), self.limiter.last_cost)] * wanted
        return sum(self.limiter.allows(self.quota, offers[:count]) for count in range(wanted))

    @property
    def is_full(self) -> bool:
        """Whether nothing can start until a run ends."""
        return 0 < (self.quota.concurrency or 0) <= len(self.limiter.permits)

    @property
    def recheck_s(self) -> float:
        """How long its line need not be read, or 0 if that is unknown.

        Any number of keys can be full of lasting permits for days, so their lines wait until an ending wakes them. The
        sweep makes up for a wake-up that a crash has lost. A permit whose claim is lost ends without one.
        """
        if not (self.quota.is_lasting and self.is_full) or self.is_claiming:
            return self.wait_s
        full_for_s = (self.limiter.now - self.limiter.granted_at).total_seconds()
        return max(self.wait_s, _LASTING_RECHECK_S, full_for_s)

    @property
    def is_contested(self) -> bool:
        """Whether another stored queue has used the limiter last, or has its next turn."""
        return self.limiter.queue not in {"", self.queue} or bool(self.limiter.ahead)

    def _turn_of(self, other: WaitingQueue, limiter: Limiter) -> NextTurn | None:
        """Return another queue's turn, or None if the concurrency is used up. The end of a run then wakes it."""
        concurrency = self.quota.concurrency
        if concurrency and len(limiter.permits) >= concurrency:
            return None
        return NextTurn(other.queue, limiter.seen_from(other.queue).wait_s, is_timed=not concurrency)

    def reserve_until(self) -> datetime | None:
        """Return until when to reserve a permit for this queue after a refusal.

        Returns None if no other queue uses the limit, or if this one has reserved a permit recently.
        """
        limiter = self.limiter
        is_unused = not (limiter.queue or limiter.queues)
        is_alone = (is_unused or limiter.queue == self.queue) and not limiter.first_other(self.queue)
        until = limiter.now + timedelta(seconds=limiter.wait_s) + TURN_KEPT
        own = limiter.find_queue(self.queue)
        is_recent = own is not None and limiter.is_waiting(own) and own.until > until - TURN_KEPT / 2
        return until if not is_alone and not is_recent else None

    def pass_turn(self) -> bool:
        """Give the turn to the next waiting queue, if any. Returns whether this one has a reservation to cancel."""
        limiter = self.limiter
        other = limiter.first_other(self.queue)
        if other is None:
            return False
        self.next_turn = self._turn_of(other, replace(limiter, queues=(other,)))
        own = limiter.find_queue(self.queue)
        return own is not None and own.until > limiter.now

    def permit(self, effect_id: str, claim_id: str, now: datetime) -> Permit:
        """Return the permit that a claim asks for."""
        permit = Permit(effect_id, claim_id, now + RESERVED_FOR)
        return permit.lasting() if self.quota.is_lasting else permit

    def request(self, offers: Sequence[Offer], count: int, tenant_id: str, *, waits: bool) -> PermitRequest:
        """Return the request for `count` of the offers. If the queue `waits` for more, it keeps a permit reserved."""
        cost = max(1.0, offers[count - 1].cost)
        interval = timedelta(seconds=min(cost / self.quota.rate, LONGEST_WAIT_S) if self.quota.rate else 0)
        return PermitRequest(
            quota=self.quota,
            tenant_id=tenant_id,
            queue=self.queue,
            count=count,
            offers=offers,
            ended=self._ended,
            waits_until=self.limiter.now + interval + TURN_KEPT if waits else NOT_WAITING,
        )
