"""Decide when an idle worker may leave its polls to the others."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.worker import timings
from outbox_core.worker.dispatch.peers import Peers, queue_topic
from outbox_core.worker.pool import Duties, Pool

if TYPE_CHECKING:
    from outbox_core.common.system import Clock
    from outbox_core.worker.dispatch.wakeups import Wakeups


class Standby:
    """On standby, a worker polls rarely. Meanwhile it only checks for overdue effects, in case a wake-up was lost.

    A topic's listener never goes on standby. Nor does its backup, which is on another host if there is one.
    """

    def __init__(self, clock: Clock, pool: Pool, peers: Peers, wakeups: Wakeups) -> None:
        self._clock = clock
        self._pool = pool
        self._peers = peers
        self._wakeups = wakeups
        self._worked_at = clock.monotonic()
        self._duties = Duties()

    def note_work(self) -> None:
        """Note that the worker has work, or has seen some that waits."""
        self._worked_at = self._clock.monotonic()

    def is_allowed(self) -> bool:
        """Return whether the worker may be on standby now."""
        earlier, self._duties = self._duties, self._pool.duties()
        if self._duties != earlier or not self._pool.is_idle():
            self.note_work()
        if self._clock.monotonic() - self._worked_at < timings.STANDBY_AFTER_S or not self._wakeups.is_connected:
            return False
        topics = self._peers.own.topics
        can_listen = any(queue_topic(queue) in topics for queue in self._duties.queues)
        return can_listen and not any(map(self._peers.is_responsible, topics))
