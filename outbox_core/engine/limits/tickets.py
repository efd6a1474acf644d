"""Decide, without I/O, what the calls that a claim could not start reserve in their limiters.

A queue reserves its turn in the one limiter that refuses it; see `turns.py`. That is not enough for a call with several
limits. Suppose that `ask` needs both `requests` and `tokens`, and that two other tasks each keep one of them full. The
two may then never be open at the same moment. The call therefore leaves a ticket in both. From the time at which it
could start, they refuse all who have waited less.

A call takes tickets in whole limits only once its tenant and keys allow it, so a full key delays no other.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.limits.limiters import NOT_WAITING, TURN_KEPT, Ticket, WaitingQueue

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.limits.choice import Candidate
    from outbox_core.engine.limits.turns import QueueLimit

_LONGEST_IDLE_S = 10.0
"""How long a ticket may keep one limiter unused while it waits for another, unless a rate has longer gaps."""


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
