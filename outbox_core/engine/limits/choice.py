"""Decide, without I/O, which waiting calls all their limiters allow to start, and what the others reserve in them.

A queue reserves its turn in the one limiter that refuses it; see `turns.py`. That is not enough for a call with several
limits. Suppose that `ask` needs both `requests` and `tokens`, and that two other tasks each keep one of them full. The
two may then never be open at the same moment. The call therefore leaves a ticket in both. From the time at which it
could start, they refuse all who have waited less.

A call takes tickets in whole limits only once its tenant and keys allow it, so a full key delays no other.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.limits.limiters import NOT_WAITING, TURN_KEPT, Limiter, Offer, Ticket, WaitingQueue

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.limits.lines import Row
    from outbox_core.engine.limits.turns import QueueLimit

TICKET_WAIT_S = 0.2
"""The shortest wait of a call that an older ticket has refused. It applies once that ticket's holder can start."""

_LONGEST_TICKET_WAIT_S = 1.0
"""The longest such wait, because a refund can let the holder start earlier than its ticket says."""

_LAST = datetime.max.replace(tzinfo=UTC)

_LONGEST_IDLE_S = 10.0
"""How long a ticket may keep one limiter unused while it waits for another, unless a rate has longer gaps."""


@dataclass(eq=False, slots=True, kw_only=True)
class Candidate:
    """A waiting call or batch, with its limiters."""

    row: Row
    """The effect that needs the permits. That of a batch is the one that MongoDB claims last."""
    rows: Sequence[Row]
    """The effects that are claimed under these permits."""
    limits: Sequence[QueueLimit]
    costs: Mapping[str, float]
    """Its cost, by the key of each limiter."""
    line: str = ""
    """The key of the limiter in whose line it is parked, or ""."""
    behind: QueueLimit | None = None
    """A limiter whose line has earlier calls that this claim has not read."""
    unread_lines: Sequence[QueueLimit] = ()
    """If it is parked for a lasting limit, the other limiters whose lines may have such calls."""

    @property
    def effect_id(self) -> str:
        """The id in its permits."""
        return str(self.row["_id"])

    @property
    def tenant_id(self) -> str:
        """Its tenant."""
        return str(self.row["tenant_id"])

    def offer(self, limit: QueueLimit, claim_id: str, now: datetime) -> Offer:
        """Return its offer to one of its limiters."""
        return Offer(limit.permit(self.effect_id, claim_id, now), self.costs[limit.key])

    def holder(self, limit: QueueLimit) -> str:
        """Return who would hold its ticket in a limiter. In a whole limit, any call of the queue may use the ticket."""
        return self.effect_id if limit.quota.is_divided else limit.queue

    def ticket(self, limit: QueueLimit) -> Ticket | None:
        """Return its ticket in a limiter, if it has one."""
        holder = self.holder(limit)
        return next((ticket for ticket in limit.limiter.tickets if ticket.holder == holder), None)

    def waits_since(self, limit: QueueLimit) -> datetime:
        """Return its place among the tickets of a limiter. It is the same in all whole, or all other, limiters."""
        if limit.quota.is_divided:
            due_at: datetime = self.row["not_before"]
            return due_at
        tickets = (self.ticket(one) for one in self.limits if not one.quota.is_divided)
        return min((ticket.since for ticket in tickets if ticket), default=_LAST)

    def is_allowed_by(self, limit: QueueLimit, earlier: Sequence[Offer] = ()) -> bool:
        """Return whether one of its limiters allows it to start, after the `earlier` calls of the same claim."""
        if not earlier and not limit.limiter.tickets:
            return limit.is_open
        limiter = self._view(limit)
        older = len(self._older_tickets(limit))
        if older and limit.quota.rate:
            return False
        unreserved_slots = limiter.free_slots(limit.quota) + len(limiter.ahead) - older
        return unreserved_slots > len(earlier) and limiter.allows(limit.quota, earlier)

    def refusing(self) -> list[QueueLimit]:
        """Return the limiters that do not allow it to start."""
        return [limit for limit in self.limits if not self.is_allowed_by(limit)]

    @property
    def can_start(self) -> bool:
        """Whether nothing keeps it from starting."""
        return self.behind is None and not self.refusing()

    @property
    def has_open_keys(self) -> bool:
        """Whether it waits at most for whole limits."""
        return self.behind is None and not any(limit.quota.is_divided for limit in self.refusing())

    @property
    def has_full_key(self) -> bool:
        """Whether it waits for a key's limiter or line, and not only for its tenant or for whole limits."""
        keyed = (limit for limit in self.limits if limit.quota.per_key)
        return any(limit is self.behind or not self.is_allowed_by(limit) for limit in keyed)

    @property
    def has_permit(self) -> bool:
        """Whether its first limiter has granted a permit for it, to this claim or to a concurrent one."""
        return any(permit.effect_id == self.effect_id for permit in self.limits[0].limiter.permits)

    def blocker(self) -> QueueLimit | None:
        """Return the limiter that it waits for: a lasting one, a tenant's or key's, or else a whole limit's.

        Of several of one kind, it is the one that opens last.
        """

        def importance(limit: QueueLimit) -> tuple[bool, bool, float, bool]:
            return limit.quota.is_lasting, limit.quota.is_divided, self.wait_in(limit), limit.key == self.line

        return max(self.refusing(), key=importance, default=None)

    def wait_in(self, limit: QueueLimit) -> float:
        """Return the seconds until a limiter's hold, rate and tickets allow it to start."""
        if not limit.limiter.tickets:
            return limit.wait_s
        own_s = self._view(limit).wait_s
        older = self._older_tickets(limit) if limit.quota.rate and not limit.is_full else ()
        if not older:
            return own_s
        holder_starts_at = min(ticket.until for ticket in older) - TURN_KEPT
        holder_s = (holder_starts_at - limit.limiter.now).total_seconds()
        return max(own_s, TICKET_WAIT_S, min(holder_s, _LONGEST_TICKET_WAIT_S))

    @property
    def wait_s(self) -> float:
        """The seconds until all holds, rates and tickets allow it to start."""
        return max(map(self.wait_in, self.limits))

    def _view(self, limit: QueueLimit) -> Limiter:
        """A ticket comes before the turns of other queues."""
        return replace(limit.limiter, ahead=()) if self.ticket(limit) else limit.limiter

    def _older_tickets(self, limit: QueueLimit) -> list[Ticket]:
        limiter = limit.limiter
        if not limiter.tickets:
            return []
        own = (self.waits_since(limit), self.holder(limit))
        others = [one for one in limiter.tickets if one.holder != self.holder(limit) and one.start <= limiter.now]
        return [ticket for ticket in others if (ticket.since, ticket.holder) < own]


class Choice(NamedTuple):
    """The calls for which a claim requests permits."""

    chosen: Sequence[Candidate]
    spares: Sequence[Candidate]
    """The calls that get the permits if other claims have taken some of the chosen. Concurrent claims choose alike."""


def alternating(by_tenant: Iterable[Sequence[Candidate]]) -> list[Candidate]:
    """Return each tenant's first call, then each one's second, and so on.

    A tenant's calls with a full key come last, or other tenants would overtake the calls behind them.
    """
    open_first = (sorted(calls, key=lambda call: call.has_full_key) for calls in by_tenant)
    return [call for calls in zip_longest(*open_first) for call in calls if call]


def choose(calls: Sequence[Candidate], wanted: int) -> Choice:
    """Choose up to `wanted` calls in order. Any spare may replace a chosen call that has the same first limiter."""
    calls = [call for call in calls if call.can_start]
    if alone := next((call for call in calls if call.row.get("runs_alone")), None):  # It is claimed by itself.
        calls = [call for call in calls if call.limits[0] is alone.limits[0]]
        wanted = 1
    taken: dict[str, list[Offer]] = defaultdict(list)
    chosen: list[Candidate] = []
    for call in calls:
        if len(chosen) < wanted and _take(call, call.limits, taken):
            chosen.append(call)
    asked = {call.limits[0].key for call in chosen if call.limits[0].has_permits}
    others = [call for call in calls if call not in chosen and call.limits[0].key in asked]
    return Choice(chosen, [call for call in others if _take(call, call.limits[1:], taken)])


def _take(call: Candidate, limits: Sequence[QueueLimit], taken: dict[str, list[Offer]]) -> bool:
    """Plan a permit in each of these limiters if all of them allow it, and return whether they do."""
    if not all(call.is_allowed_by(limit, taken[limit.key]) for limit in limits):
        return False
    for limit in limits:
        taken[limit.key].append(call.offer(limit, "", limit.limiter.now))
    return True


def reserved_turns(waiting: Sequence[Candidate], unneeded: Iterable[QueueLimit]) -> dict[str, WaitingQueue]:
    """Return the queue's new entries in the order of turns. It gives up its turn in the `unneeded` limiters."""
    untils = {limit: NOT_WAITING for limit in unneeded if limit.pass_turn()}
    for limit in dict.fromkeys(call.blocker() for call in waiting):
        if limit and not limit.was_asked and (until := limit.reserve_until()):
            untils[limit] = until
    return {one.key: WaitingQueue(one.queue, one.limiter.last_tenant, until) for one, until in untils.items()}


def new_tickets(waiting: Sequence[Candidate], started: Sequence[Candidate]) -> dict[str, Ticket]:
    """Return the tickets to write, by the keys of their limiters. Only a limiter's oldest call gets one.

    A claim that has lost its calls to a concurrent one writes none. It would renew the tickets that the other claim has
    just used, and that claim writes the next ones.
    """
    if not started and any(call.has_permit for call in waiting):
        return {}
    tickets: dict[str, Ticket] = {}
    seen: set[str] = set()
    for call in sorted(waiting, key=lambda call: call.row["not_before"]):
        for group in _groups_to_reserve(call, started):
            keys = {limit.key for limit in group}
            if seen.isdisjoint(keys):
                tickets |= _tickets_in(call, group)
            seen |= keys
    return tickets


def _groups_to_reserve(call: Candidate, started: Sequence[Candidate]) -> list[list[QueueLimit]]:
    """Return the limiters in which others overtake a call: those of its tenant and keys, the whole ones, or both."""
    limits = [limit for limit in call.limits if limit.has_permits and not limit.is_slots]
    blocker = call.blocker()
    is_held = any(limit.limiter.held_until > limit.limiter.now for limit in limits)
    if len(limits) <= 1 or blocker is None or is_held or call.behind:
        return []
    if blocker in call.unread_lines:  # It is about to join that line, and a ticket would take it to the front.
        return []
    if blocker.quota.is_lasting:  # Its tickets would keep the calls in progress from resuming, and so from finishing.
        return []
    divided = [limit for limit in limits if limit.quota.is_divided]
    whole = [limit for limit in limits if not limit.quota.is_divided]
    has_ticket = any(map(call.ticket, divided))
    if blocker.quota.is_divided:
        return [divided] if has_ticket or blocker.is_contested or _loses_turn(call, started) else []
    groups = [divided] if has_ticket else []
    if len(whole) > 1 and any(limit.is_contested or limit.limiter.tickets for limit in whole):
        groups.append(whole)
    return groups


def _loses_turn(call: Candidate, started: Sequence[Candidate]) -> bool:
    """Return whether a call waits for one key while other calls of its queue can use, or have used, another."""
    refusing = [limit for limit in call.refusing() if limit.quota.is_divided]
    if call.line:
        return any(limit.key != call.line for limit in refusing)
    later = (other for other in started if other.row["not_before"] >= call.row["not_before"])
    return len(refusing) > 1 and any(limit in refusing for other in later for limit in other.limits)


def _tickets_in(call: Candidate, group: Sequence[QueueLimit]) -> dict[str, Ticket]:
    now = group[0].limiter.now
    opens_at = now + timedelta(seconds=call.wait_s)
    since = min(call.waits_since(group[0]), now)
    longest_idle_s = max(_LONGEST_IDLE_S, *(1 / limit.quota.rate if limit.quota.rate else 0 for limit in call.limits))
    earliest = min([opens_at, *(ticket.start for ticket in filter(None, map(call.ticket, group)))])
    start = max(now, earliest) if call.wait_s <= longest_idle_s else opens_at  # Others must not keep postponing it.
    if any(limit.is_full for limit in call.limits):  # Nobody knows when a run ends, so no rate is left unused for it.
        group = [limit for limit in group if limit.is_full or not limit.quota.rate]
    tickets = {}
    for limit in group:
        old = call.ticket(limit)
        is_recent = old and old.until > opens_at + TURN_KEPT / 2 and (old.start <= now) == (start <= now)
        if not is_recent:
            tickets[limit.key] = Ticket(call.holder(limit), since, start, opens_at + TURN_KEPT, limit.limiter.now)
    return tickets
