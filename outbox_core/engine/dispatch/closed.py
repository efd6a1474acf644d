"""Keep the backlogs that cannot start, because of a hold or a slow rate, from adding commands to a worker's polls."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.pacing import SearchGap
from outbox_core.engine.limits.claiming.admission import WHOLE_QUEUE, is_closed
from outbox_core.engine.limits.quotas import limit_of
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run import timings
from outbox_core.engine.store.polling import LimitReads

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.limits.controls import Controls
    from outbox_core.engine.model.polled import Polled, Waiting
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Store

_MARKED_PER_POLL = 5_000


class ClosedQueues:
    """A worker's record of its closed queues: the stored queues in which some tenant's due effects cannot start.

    A poll omits these queues from its sample of due effects. It searches those of batches for other tenants instead,
    because the calls of a batch are never parked.
    """

    def __init__(self, store: Store, runtime: EngineRuntime) -> None:
        self._runtime = runtime
        self._store = store
        self._searches = SearchGap(runtime.clock, timings.SEARCH_COST, runtime.limits.sweep_tick.total_seconds())
        self.queues: set[str] = set()
        self._outdated = True
        """Whether lines may have been written under other limits than this worker now has."""

    def reads(self, consumed: Collection[str]) -> LimitReads:
        """Return what the next poll must read about limits, given the queues that the worker consumes."""
        self.queues = {queue for queue in self.queues if StoredQueue.parse(queue).name in consumed}
        searched = []
        if not self._searches.wait_s():
            searched = [queue for queue in sorted(self.queues) if not is_closed(self._runtime, queue, WHOLE_QUEUE)]
        batches = list(filter(self._is_batched, sorted(self.queues)))
        return LimitReads(closed=tuple(self.queues), searched=searched, batches=batches, controls=True)

    def note_polled(self, reads: LimitReads, polled: Polled, sent_at: float) -> bool:
        """Update the closed queues and this process's holds and overrides from the result of a poll.

        Returns whether an operator may have relaxed a limit, in which case another poll should follow.
        """
        runtime = self._runtime
        if reads.searched:
            backlogs = filter(self._is_batched, {one.queue for one in polled.searched})
            self.queues -= set(reads.searched).difference(backlogs)  # `note_waiting` adds those that are still closed.
            self._searches.note(sent_at)
        if polled.controls is None:
            return False
        controls = runtime.controls.stored
        if polled.controls != controls.version:
            controls = self._store.limiters.controls()
            self._mark_divided(controls)
        is_opened = runtime.controls.update(controls, self._store.maintenance.estimated_now())
        if is_opened:
            self._searches.end()
            self._outdated = True
        return is_opened

    def _mark_divided(self, controls: Controls) -> None:
        """Keep later polls from reading the tenants' overrides and holds that lack the field `limit`."""
        keys = [key for key in (*controls.overrides, *controls.holds) if limit_of(key) != key]
        if keys:
            self._store.limiters.mark_divided(keys[:_MARKED_PER_POLL])

    def due_lines(self, polled: Polled, consumed: Collection[str]) -> list[Waiting]:
        """Return a notice for each parked queue that has a line due soon, or whose limits may have changed."""
        is_outdated, self._outdated = self._outdated, False
        lines = [one for one in polled.lines if StoredQueue.parse(one.queue).name in consumed]
        if is_outdated:
            return [replace(one, delay_s=-math.inf) for one in lines]
        return [one for one in lines if one.delay_s <= timings.HORIZON_S]

    def note_backlog(self, queue: str) -> None:
        """Have the next polls search a batched queue's backlog. Separate searches would cost more than its claims."""
        if self._is_batched(queue):
            self.queues.add(queue)

    def _is_batched(self, queue: str) -> bool:
        return self._runtime.flow(StoredQueue.parse(queue).task).batch is not None

    def note_waiting(self, waiting: Sequence[Waiting]) -> list[Waiting]:
        """Note the queues that are closed to any of these effects, and return the effects that may start soon."""
        found = []
        is_closed_to = cache(partial(is_closed, self._runtime))
        for one in waiting:
            if not is_closed_to(one.queue, one.tenant_id):
                found.append(one)
                continue
            self.queues.add(one.queue)
            if one.delay_s > 0 and self._is_batched(one.queue):  # It may fill its batch.
                found.append(one)
        return found
