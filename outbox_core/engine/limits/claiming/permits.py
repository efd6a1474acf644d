"""Take all the permits that the chosen calls need, or none for a call.

The first limiter of each call decides between concurrent claims, because it grants a permit for an effect only once.
The other limiters are asked next, together. If one of them has filled up meanwhile, the call's other permits are given
back. A worker that dies in between wastes some rate, but exceeds no limit.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.limits.limiters import Unused
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.choice import Candidate, Choice
    from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
    from outbox_core.engine.limits.turns import QueueLimit


class Permits:
    """The permits of one claim. `now` is when its limiters were read."""

    def __init__(self, store: MongoLimiters, claim_id: str, now: datetime, *, is_batch: bool) -> None:
        self._store = store
        self._claim_id = claim_id
        self._now = now
        self._is_batch = is_batch
        self._granted: dict[QueueLimit, list[Candidate]] = {}

    def take(self, choice: Choice, wanted: int) -> list[Candidate]:
        """Request the permits, and return the calls that have received all of theirs. May raise TransientError."""
        offered = [*choice.chosen, *choice.spares]
        first: dict[QueueLimit, list[Candidate]] = defaultdict(list)
        for call in offered:
            first[call.limits[0]].append(call)
        self._request(first, Counter(call.limits[0] for call in choice.chosen), wanted)
        winners = [call for call in offered if self._is_granted(call, call.limits[0])]
        others: dict[QueueLimit, list[Candidate]] = defaultdict(list)
        for call in winners:
            for limit in call.limits[1:]:
                others[limit].append(call)
        self._request(others, {limit: len(calls) for limit, calls in others.items()}, wanted)
        return [call for call in winners if all(self._is_granted(call, limit) for limit in call.limits)]

    def _is_granted(self, call: Candidate, limit: QueueLimit) -> bool:
        return not limit.has_permits or call in self._granted[limit]

    def _request(
        self, offered: Mapping[QueueLimit, Sequence[Candidate]], counts: Mapping[QueueLimit, int], wanted: int
    ) -> None:
        offered = {limit: calls for limit, calls in offered.items() if limit.has_permits}
        if not offered:
            return
        requests = {}
        for limit, calls in offered.items():
            count = counts[limit]
            offers = [call.offer(limit, self._claim_id, self._now) for call in calls]
            request = limit.request(offers, count, calls[count - 1].tenant_id, waits=min(wanted, len(calls)) > count)
            if self._is_batch and not limit.is_slots:
                request = replace(request, most_permits=len(limit.limiter.permits) + count)
            requests[limit.key] = request
        limiters = self._store.grant(requests)
        for limit, calls in offered.items():
            limit.note_answer(limiters[limit.key])
            claim_id = self._id_in(limit)
            permitted = {permit.effect_id for permit in limit.limiter.permits if permit.claim_id == claim_id}
            self._granted[limit] = [call for call in calls if call.effect_id in permitted]

    def _id_in(self, limit: QueueLimit) -> str:
        """Return the claim's id as a limiter's permits have it."""
        return limit.permit("", self._claim_id, self._now).claim_id

    def give_back_unused(self, used: Collection[Candidate]) -> list[QueueLimit]:
        """Give back the permits of all other calls, and return their limiters. A failure only delays other calls."""
        unused = {}
        for limit, granted in self._granted.items():
            if calls := [call for call in granted if call not in used]:
                cost = sum(call.costs[limit.key] for call in calls) if limit.quota.rate else 0.0
                effect_ids = [call.effect_id for call in calls]
                unused[limit] = Unused(limit.key, self._id_in(limit), effect_ids, cost, self._now)
        if not unused:
            return []
        try:
            self._store.give_back(list(unused.values()))
        except TransientError:
            return []
        for limit, one in unused.items():
            limit.note(limit.limiter.without(one))
        return list(unused)
