"""Keep one webhook endpoint from filling a worker's pool.

A URL may use half of the processes that the deliveries to others leave, and at least one. Its further
deliveries move to a stored queue of its own, which other claims do not read.
"""

from __future__ import annotations

from datetime import timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, cast

from outbox_core.effects.flow import Placement, broker_queue, limited_bot, limited_queue
from outbox_core.effects.job import Result
from outbox_core.effects.outcomes import Postponed, Rerouted
from outbox_core.events.launching import EventJob, bot_of

if TYPE_CHECKING:
    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.job import Job
    from outbox_core.effects.outcomes import Outcome
    from outbox_core.runtime import Runtime
    from outbox_core.worker.pool import Pool

_ENDPOINT = "#endpoint:"
_LIMITED_DELAY = timedelta(seconds=2)


def endpoint_of(queue: str) -> str:
    """Return the digest of the URL whose deliveries wait in a stored queue, or ""."""
    return limited_bot(queue).partition(_ENDPOINT)[2]


class Endpoints:
    """It counts the held jobs each time, so a job that ends in any way frees its place."""

    def __init__(self, runtime: Runtime, held: HeldJobs, pool: Pool) -> None:
        self._runtime = runtime
        self._held = held
        self._pool = pool

    def queue_of(self, job: Job) -> str:
        """Return the stored queue of a delivery's URL, or "" for any other job."""
        bot = bot_of(self._runtime, job) if isinstance(job, EventJob) else None
        if bot is None or not bot.shares_pool:
            return ""
        url = str(cast("EventJob", job).subscription.vars.get("url"))
        return limited_queue(broker_queue(job.effect.queue), _ENDPOINT + sha256(url.encode()).hexdigest()[:16])

    def room(self, queue: str) -> int:
        """Return how many more deliveries of a stored queue may start."""
        return self._room(self._deliveries(), queue)

    def _room(self, deliveries: set[Job], queue: str) -> int:
        own = sum(self.queue_of(job) == queue for job in deliveries)
        left_by_others = self._pool.share() - (len(deliveries) - own)
        return max(1, left_by_others // 2) - own

    def _deliveries(self) -> set[Job]:
        return set(filter(self.queue_of, (*self._held.waiting(), *self._held.running())))

    def admit(self, jobs: list[Job]) -> list[Job]:
        """Return the newly held jobs that may start, and finish the others without using an attempt."""
        new = list(filter(self.queue_of, jobs))
        if not new:
            return jobs
        deliveries = self._deliveries().difference(new)
        for job in new:
            if self._room(deliveries, self.queue_of(job)) > 0:
                deliveries.add(job)
            else:
                self._held.skip(job, Result(self._deferral(job)))
        return list(filter(self._held.is_waiting, jobs))

    def _deferral(self, job: Job) -> Outcome:
        if self._runtime.quota(limited_bot(job.effect.queue)):  # It must stay in the stored queue of its bot's limit.
            return Postponed(_LIMITED_DELAY, "its URL has too many deliveries in progress")
        return Rerouted(Placement(self.queue_of(job), job.effect.rank))
