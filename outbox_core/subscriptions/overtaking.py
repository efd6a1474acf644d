"""Let the deliveries to other endpoints pass a backlog that has not been divided by endpoint.

A delivery moves to its endpoint's stored queue only when it is claimed, and never leaves the queue of its sender's
limit. So a worker that claims old deliveries from such a queue counts those of each subscription, and gives some an
earlier due time. If `crm` has 500 deliveries waiting and `shop` gets one, that one is claimed next.
"""

from __future__ import annotations

from datetime import timedelta
from itertools import chain, islice
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.pacing import SearchGap
from outbox_core.engine.run import timings
from outbox_core.events.store.model import Backlog
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.store.store import Stores
    from outbox_core.subscriptions.runtime import Runtime

_OLD = timedelta(seconds=0.5)
"""A delivery that has been due for this long is taken as the start of a backlog."""
_GAP_S = 0.25
_LONGEST_GAP_S = 2.0
_MAX_ADVANCED = 100


class Overtaking:
    """Searches the backlogs that claims have met, one at a time. Only the claimer uses it."""

    def __init__(self, stores: Stores, runtime: Runtime) -> None:
        self._stores = stores
        self._runtime = runtime
        self._searches = SearchGap(runtime.clock, timings.SEARCH_COST, _LONGEST_GAP_S)
        self._search_at = 0.0
        self._fronts: dict[tuple[str, Backlog], datetime] = {}
        """For each tenant's backlog, the due time of the delivery that was last claimed from it."""

    def note_claimed(self, job: Job) -> None:
        """Plan a search if a delivery has waited in a queue with those of other endpoints."""
        effect = job.effect
        if not effect.queue.endpoint and job.claimed_at - effect.due_at >= _OLD:
            backlog = Backlog(str(effect.queue), effect.rank)
            self._fronts[effect.tenant_id, backlog] = effect.due_at

    def advance_some(self, slow: Container[tuple[str, str]]) -> None:
        """Search the next backlog if it is time. `slow` has pairs of tenant and subscription. Raises TransientError."""
        started_at = self._runtime.clock.monotonic()
        if not self._fronts or started_at < self._search_at or self._searches.wait_s():
            return
        self._search_at = started_at + _GAP_S
        tenant_id, backlog = next(iter(self._fronts))
        front = self._fronts.pop((tenant_id, backlog))
        bots = self._runtime.bots
        senders = [name for name in bots.ids() if (bot := bots.get(name)) and bot.sends_webhooks]
        subscriptions = self._stores(tenant_id).part(MongoSubscriptions)
        try:
            waiting = subscriptions.due_deliveries(backlog, senders)
            if chosen := _overtakers(waiting, {sub_id for sub_id in waiting if (tenant_id, sub_id) in slow}):
                subscriptions.advance_deliveries(chosen, front)
        finally:
            self._searches.note(started_at)


def _overtakers(waiting: Mapping[str, Sequence[str]], slow: set[str]) -> list[str]:
    """Return the deliveries that go first, starting with those of the subscription that has the fewest.

    A subscription passes the slow ones, and any that has at least twice as many deliveries.
    """
    longest = max(map(len, waiting.values()), default=0)
    passing = [ids for sub_id, ids in waiting.items() if sub_id not in slow and (slow or 2 * len(ids) <= longest)]
    passing.sort(key=len)
    return list(islice(chain.from_iterable(passing), _MAX_ADVANCED))
