"""Keep the backlogs that a hold or a slow rate has closed from costing a worker's polls any commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.effects.admission import is_closed
from outbox_core.effects.flow import broker_queue, limited_bot
from outbox_core.stores.mongo.polling import LimitReads

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from datetime import datetime

    from outbox_core.runtime import Runtime
    from outbox_core.stores.mongo.polling import Polled, Waiting

_CONTROLS_GAP_S = 0.5
_SEARCH_COST = 10
"""The time between searches is at least this multiple of their duration, which grows with the tenants."""


class ClosedQueues:
    """The stored `queues` in which some tenant's due effects cannot start. `now` estimates the server time.

    A poll searches them for their other tenants, unless they are closed to all.
    """

    def __init__(self, runtime: Runtime, now: Callable[[], datetime]) -> None:
        self._runtime = runtime
        self._now = now
        self._controls_at = 0.0
        self._search_at = 0.0
        self.queues: set[str] = set()

    def reads(self, consumed: Collection[str]) -> LimitReads:
        """Return what the next poll is to read."""
        at = self._runtime.clock.monotonic()
        self.queues = {queue for queue in self.queues if broker_queue(queue) in consumed}
        searched = []
        if at >= self._search_at:
            searched = [queue for queue in sorted(self.queues) if not is_closed(self._runtime, queue, "")]
        return LimitReads(closed=tuple(self.queues), searched=searched, controls=at >= self._controls_at)

    def note_polled(self, reads: LimitReads, polled: Polled, sent_at: float) -> bool:
        """Take a poll's controls. Returns whether an operator may have opened a limit, so that a poll should follow."""
        runtime = self._runtime
        if reads.searched:
            backlogs = filter(self._is_batched, {one.queue for one in polled.searched})
            self.queues -= set(reads.searched).difference(backlogs)  # `open_ones` adds those that are still closed.
            used_s = runtime.clock.monotonic() - sent_at
            self._search_at = sent_at + min(_SEARCH_COST * used_s, runtime.limits.sweep_tick.total_seconds())
        if polled.controls is None:
            return False
        self._controls_at = sent_at + _CONTROLS_GAP_S
        is_opened = runtime.controls.update(polled.controls, self._now())
        if is_opened:
            self._search_at = 0.0
        return is_opened

    def note_backlog(self, queue: str) -> None:
        """Search a batch's backlog within the next polls. Separate commands would outnumber those of its claims."""
        if self._is_batched(queue):
            self.queues.add(queue)

    def _is_batched(self, queue: str) -> bool:
        return self._runtime.flow(limited_bot(queue)).batch is not None

    def open_ones(self, waiting: Sequence[Waiting]) -> list[Waiting]:
        """Return the effects that may start soon, and note the queues of the others."""
        found = []
        for one in waiting:
            if is_closed(self._runtime, one.queue, one.tenant_id):
                self.queues.add(one.queue)
            else:
                found.append(one)
        return found
