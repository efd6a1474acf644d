"""Decide when an idle worker may skip polls, because other workers watch its queues."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from outbox_core.engine.run import timings
from outbox_core.engine.run.pool import Duties, Pool

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.dispatch.wakeups import Wakeups


class Standby:
    """The state in which an idle worker polls rarely, and otherwise only checks for overdue effects.

    Another worker wakes it when there is work, and the checks cover a lost wake-up. A topic's listener (see `peers.py`)
    never goes on standby. Nor does its backup, which is on another host if there is one.
    """

    def __init__(self, clock: Clock, pool: Pool, peers: Peers, wakeups: Wakeups) -> None:
        self._clock = clock
        self._pool = pool
        self._peers = peers
        self._wakeups = wakeups
        self._worked_at = clock.monotonic()
        self._duties = Duties()
        self._is_poll_requested = True
        self._is_polling = False
        self.is_active = False
        """Whether a poll has been skipped. The worker then claims nothing, because limits may have changed."""

    @property
    def needs_poll(self) -> bool:
        """Whether a poll must start before the worker can claim."""
        return self.is_active and not self._is_polling

    def request_poll(self) -> None:
        """Prevent the next poll from being skipped."""
        self._is_poll_requested = True

    def note_work(self) -> None:
        """Note that the worker has work, or has seen some that waits."""
        self._worked_at = self._clock.monotonic()

    def begin(self, polled_at: float) -> bool:
        """Return whether the poll that is due may be skipped. If so, begin or continue the standby."""
        is_recent = self._clock.monotonic() - polled_at < timings.STANDBY_S
        if self._is_poll_requested or not (self._is_allowed() and is_recent):
            return False
        self.is_active = True
        return True

    def end(self) -> None:
        """End the standby, because a poll has read the current limits."""
        self.is_active = False

    @contextmanager
    def polling(self) -> Iterator[None]:
        """Mark the block as a poll, which satisfies every earlier `request_poll`."""
        self._is_poll_requested = False
        self._is_polling = True
        try:
            yield
        finally:
            self._is_polling = False

    def _is_allowed(self) -> bool:
        earlier, self._duties = self._duties, self._pool.duties()
        if self._duties != earlier or not self._pool.is_idle():
            self.note_work()
        if self._clock.monotonic() - self._worked_at < timings.STANDBY_S or not self._wakeups.is_connected:
            return False
        topics = self._peers.own.topics
        can_listen = any(self._peers.queue_topic(queue) in topics for queue in self._duties.queues)
        return can_listen and not any(map(self._peers.is_responsible, topics))
