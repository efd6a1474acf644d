"""Tell the other listeners about effects that were announced to this worker, but that it cannot take."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.effects.flow import broker_queue
from outbox_core.errors import OutboxError
from outbox_core.worker.members import queue_topic

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.system import Clock
    from outbox_core.stores.mongo.announcing import Announcing
    from outbox_core.worker.due import DueWork
    from outbox_core.worker.members import Members

_QUICK_JOB_S = 0.2
_QUICK_WAIT_S = 0.1
"""While jobs are quick, an effect first waits this long for one of the worker's own processes."""

_WAIT_S = 0.02
_GAP_S = 0.2
_MAX_IN_A_ROW = 6
"""After this many announcements without catching up, the other workers' polls have found the backlog."""


class Overflow:
    """Each announcement makes every listener poll, so they are limited to a few a second."""

    def __init__(self, clock: Clock, announcing: Announcing, members: Members, due: DueWork) -> None:
        self._clock = clock
        self._announcing = announcing
        self._members = members
        self._due = due
        self._unserved_since: dict[str, float] = {}
        self._announced_at = -math.inf
        self._in_a_row = 0

    def note(self, queue: str) -> None:
        """Note that only this worker knows of a due effect in a stored queue. Any thread may call this."""
        self._unserved_since.setdefault(queue, self._clock.monotonic())

    def note_caught_up(self) -> None:
        """Note that the worker has claimed everything that it knows of."""
        self._in_a_row = 0
        for queue in list(self._unserved_since):
            if not self._due.newest(queue):
                del self._unserved_since[queue]

    def announce(self, job_s: float) -> float:
        """Announce the queues that have waited long enough, and return the seconds until that is to be done again."""
        if not self._unserved_since or self._in_a_row >= _MAX_IN_A_ROW:
            return math.inf
        now = self._clock.monotonic()
        patience_s = _QUICK_WAIT_S if job_s < _QUICK_JOB_S else _WAIT_S
        waiting = dict(self._unserved_since)
        wait_s = max(min(waiting.values()) + patience_s, self._announced_at + _GAP_S) - now
        if wait_s > 0:
            return wait_s
        self._announced_at = now
        self._in_a_row += 1
        for queue in waiting:
            del self._unserved_since[queue]
            tenant_ids = self._due.newest(queue)
            if tenant_ids and self._members.others(queue_topic(broker_queue(queue))):
                self.tell_listeners(queue, tenant_ids)
        return 0.0

    def tell_listeners(self, queue: str, tenant_ids: Sequence[str]) -> None:
        """Make a stored queue's listeners poll, if these tenants, or without them any, have a due effect in it."""
        with suppress(OutboxError):  # The other workers' polls find the effects.
            self._announcing.announce_overflow(queue, tenant_ids)
