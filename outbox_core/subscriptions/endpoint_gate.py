"""Keep one webhook endpoint from filling a worker's pool, and from delaying the deliveries to others.

A URL may use half of the processes that the deliveries to others leave, and at least one. All slow URLs together may
use half of the pool. Further deliveries, and those to a URL that is held, move to a stored queue of that URL, which
other claims do not read.

`Overtaking` lets other URLs pass the deliveries that have not moved yet. A delivery moves to its endpoint's stored
queue only when it is claimed, and never leaves the queue of its sender's limit. So a worker that claims old deliveries
from such a queue counts those of each subscription, and gives some an earlier due time. If `crm` has 500 deliveries
waiting and `shop` gets one, that one is claimed next.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from itertools import chain, islice
from typing import TYPE_CHECKING, cast

from outbox_core.engine.dispatch.pacing import SearchGap
from outbox_core.engine.extending import Gate
from outbox_core.engine.limits.controls import Hold
from outbox_core.engine.model.flow import Placement
from outbox_core.engine.model.job import Result
from outbox_core.engine.model.outcomes import Failed, Rerouted
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run import timings
from outbox_core.events.store.model import Backlog
from outbox_core.subscriptions.endpoints import endpoint_key
from outbox_core.subscriptions.launching import EventJob, bot_of
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.webhooks import postpone_delivery

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.store import Stores
    from outbox_core.subscriptions.runtime import Runtime

_SLOW_S = 4.0
"""An endpoint is slow if its last delivery took this long. That is less than the timeout of a connection."""
_SLOW_FAILURE_S = 0.5
"""It is also slow if that delivery failed after this long."""

_MAX_SLOW = 20_000
_TURN_KEPT_S = 5.0
"""A slow endpoint loses its turn if no poll finds its deliveries for this long, as when another worker takes them."""
_LIMITED_DELAY = timedelta(seconds=2)

_OLD = timedelta(seconds=0.5)
"""A delivery that has been due for this long is taken as the start of a backlog."""
_GAP_S = 0.25
_LONGEST_GAP_S = 2.0
_MAX_ADVANCED = 100


class SlowEndpoints:
    """The stored queues of the URLs that answer slowly or not at all. They take turns for the processes they share."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._slow: set[object] = set()
        """The queues, and the tenant and id of each subscription that delivers to one."""
        self._asked_at: dict[str, float] = {}
        """When each waiting queue last asked for a process, in the order in which they began to wait."""

    def __contains__(self, queue_or_subscription: object) -> bool:
        return queue_or_subscription in self._slow

    def note_ended(self, queue: str, subscription: tuple[str, str], *, is_slow: bool) -> None:
        """Note whether a delivery was slow. Unlike the other methods, any thread may call this."""
        if not is_slow:
            self._slow.difference_update((queue, subscription))
            return
        if len(self._slow) >= _MAX_SLOW:
            self._slow.clear()
        self._slow.update((queue, subscription))

    def count_ahead(self, queue: str) -> int:
        """Note that a queue waits for a process, and return how many others have waited longer."""
        now = self._clock.monotonic()
        self._asked_at[queue] = now
        self._asked_at = {one: at for one, at in self._asked_at.items() if now - at < _TURN_KEPT_S}
        return list(self._asked_at).index(queue)

    def note_started(self, queue: str) -> None:
        """End a queue's turn."""
        self._asked_at.pop(queue, None)


class Endpoints(Gate):
    """Limits the deliveries to each URL. It counts the held jobs, so a job that ends in any way frees its place."""

    def __init__(self, stores: Stores, runtime: Runtime, held: HeldJobs, pool: Pool) -> None:
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self.slow = SlowEndpoints(runtime.clock)
        self._overtaking = Overtaking(stores, runtime)

    def queue_of(self, job: Job) -> str:
        """Return the stored queue of a delivery's URL, or "" for any other job."""
        bot = bot_of(self._runtime, job) if isinstance(job, EventJob) else None
        if bot is None or not bot.sends_webhooks:
            return ""
        url = cast("EventJob", job).subscription.vars.get("url")
        return str(StoredQueue(job.effect.queue.name or self._runtime.default_queue, key=endpoint_key(url)))

    def room(self, queue: str, wanted: int) -> int:
        """Return how many more deliveries of a URL's stored queue may start. Other queues have no limit here."""
        if not StoredQueue.parse(queue).endpoint:
            self._overtaking.advance_some(self.slow)
            return wanted
        return min(wanted, self._room(self._deliveries(), queue))

    def note_ended(self, job: Job, outcome: Outcome | None, duration_s: float) -> str:
        """Return the stored queue of a delivery's URL, so that its next delivery is claimed."""
        queue = self.queue_of(job)
        if queue:
            is_slow = duration_s >= (_SLOW_FAILURE_S if isinstance(outcome, Failed) else _SLOW_S)
            self.slow.note_ended(queue, (job.effect.tenant_id, job.effect.sub_id), is_slow=is_slow)
        return queue

    def _room(self, deliveries: set[Job], queue: str) -> int:
        own = sum(self.queue_of(job) == queue for job in deliveries)
        left_by_others = self._pool.share() - (len(deliveries) - own)
        room = max(1, left_by_others // 2) - own
        if queue not in self.slow:
            return room
        slow = sum(self.queue_of(job) in self.slow for job in deliveries)
        free = max(1, self._pool.share() // 2) - slow
        return min(room, free - self.slow.count_ahead(queue)) if room > 0 else room

    def _deliveries(self) -> set[Job]:
        return set(filter(self.queue_of, (*self._held.waiting(), *self._held.running())))

    def admit(self, jobs: list[Job]) -> list[Job]:
        """Return the newly held jobs that may start, and finish the others without using an attempt."""
        new = list(filter(self.queue_of, jobs))
        if not new:
            return jobs
        deliveries = self._deliveries().difference(new)
        for job in new:
            self._overtaking.note_claimed(job)
            if not self._remaining_hold(job) and self._room(deliveries, self.queue_of(job)) > 0:
                deliveries.add(job)
                self.slow.note_started(self.queue_of(job))
            else:
                self._held.skip(job, Result(self._deferral(job)))
        return list(filter(self._held.is_waiting, jobs))

    def _remaining_hold(self, job: Job) -> timedelta:
        hold = self._runtime.controls.stored.holds.get(StoredQueue.parse(self.queue_of(job)).key, Hold())
        return max(hold.until - job.now(), timedelta(0))

    def _deferral(self, job: Job) -> Outcome:
        queue = job.effect.queue
        if queue.endpoint or not self._runtime.quotas(queue.key):
            moved = replace(StoredQueue.parse(self.queue_of(job)), name=queue.name)
            return Rerouted(Placement(str(moved), job.effect.rank))
        # It must stay in the stored queue of its bot's limit.
        if remaining := self._remaining_hold(job):
            return postpone_delivery(job, remaining, "its endpoint has asked for a pause")
        return postpone_delivery(job, _LIMITED_DELAY, "its URL has too many deliveries in progress")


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
