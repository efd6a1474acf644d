"""The thread of a worker's main process that runs the relay."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.errors import AccessDeniedError
from outbox_core.tasks.relay import Relay
from outbox_core.worker.beat import TICKS_SUFFIX
from outbox_core.worker.loop import POLL_S, Loop, Spacing
from outbox_core.worker.members import RELAY

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.worker.api import WorkerMethods
    from outbox_core.worker.dispatcher import Dispatcher
    from outbox_core.worker.feeder import PoolFeeder

_BLOCKED_S = 5.0

_log = logging.getLogger("outbox.relay")


class Relaying:
    """Notifications wake the first of the workers that relay. They are only hints: every worker also polls."""

    def __init__(self, outbox: WorkerMethods, pool: PoolFeeder, dispatcher: Dispatcher) -> None:
        self._outbox = outbox
        self._pool = pool
        self._relay = Relay(outbox.postgres.calls, outbox.store, dispatcher.inserting_runtime)
        self._members = dispatcher.members
        self._spacing = Spacing()
        self._stop_listening: Callable[[], None] | None = None
        self._usable = False
        self._is_listening = False
        self._reported: object = None
        self.loop = Loop("relaying calls from PostgreSQL", self._step)
        self._members.offer(lambda: [RELAY] if self._is_listening else [])

    def _note_notified(self) -> None:
        if self._members.is_first(RELAY):
            self.loop.wake()

    def _step(self) -> float:
        if self._pool.is_stopping():
            return POLL_S
        outbox = self._outbox
        if not (self._usable or self._check_table()):
            return _BLOCKED_S
        self._usable = False  # After an error, check again.
        if self._stop_listening is None and outbox.settings.postgres_notify:
            self._stop_listening = outbox.postgres.watch_calls(self._note_notified)
        self._spacing.wait()
        queues = sorted(name for name in self._pool.duties().queues if not name.endswith(TICKS_SUFFIX))
        try:
            moved = self._relay.move(queues[0] if queues else "")
        except Exception:
            self._is_listening = False
            raise
        self._is_listening = self._stop_listening is not None
        self._usable = True
        self._spacing.note(moved)
        return 0.0 if moved else POLL_S

    def _check_table(self) -> bool:
        """Return whether the table can be used. Each obstacle is logged once, because consumers alone need no relay."""
        calls = self._outbox.postgres.calls
        obstacle = calls.obstacle("worker")
        if obstacle and self._reported is None:
            with suppress(AccessDeniedError):
                self._outbox.require_postgres_schema()
            obstacle = calls.obstacle("worker")
        if obstacle and obstacle != self._reported:
            _log.warning("this worker cannot relay calls from SQL transactions: %s; %s", obstacle.text, obstacle.fix)
        self._reported = obstacle
        return obstacle is None

    def stop_listening(self) -> None:
        """Call this once the loop has stopped."""
        stop, self._stop_listening = self._stop_listening, None
        if stop is not None:
            stop()
