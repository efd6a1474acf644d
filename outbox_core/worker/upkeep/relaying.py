"""The thread of a worker's main process that runs the relay."""

from __future__ import annotations

import logging
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.pacing import Spacing
from outbox_core.engine.dispatch.peers import RELAY
from outbox_core.engine.model.stored_queues import TICKS_SUFFIX
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.errors import AccessDeniedError
from outbox_core.tasks.sql.relay import Relay

if TYPE_CHECKING:
    from outbox_core.engine.dispatch.dispatcher import Dispatcher
    from outbox_core.engine.run.pool import Pool
    from outbox_core.operations.upkeep.api import WorkerMethods

_BLOCKED_S = 5.0
_LOOK_S = 0.03
_LOOK_SHARE = 0.1
"""Looking takes at most this share of the time, as when an old snapshot keeps deleted rows in the table."""

_log = logging.getLogger("outbox.relay")


class Relaying:
    """The first of the workers that relay looks for rows many times a second, and the others once a second.

    A sender does not notify, because its commit would then wait for those of all other senders.
    """

    def __init__(self, outbox: WorkerMethods, pool: Pool, dispatcher: Dispatcher) -> None:
        self._outbox = outbox
        self._pool = pool
        self._relay = Relay(outbox.postgres.calls, outbox.store, replace(outbox.runtime, hints=dispatcher.insert_hints))
        self._peers = dispatcher.peers
        self._poller = dispatcher.poller
        self._spacing = Spacing(outbox.runtime)
        self._usable = False
        self._is_prompt = False
        self._look_s: deque[float] = deque([0.0], maxlen=3)
        self._reported: object = None
        self.loop = Loop("relaying calls from PostgreSQL", self._step)
        self._peers.offer(lambda: [RELAY] if self._is_prompt else [])

    def _step(self) -> float:
        if self._pool.is_stopping():
            return POLL_S
        if not (self._usable or self._check_table()):
            return _BLOCKED_S
        try:
            moved = self._move() if self._has_rows() else 0
        except Exception:
            self._usable = False
            self._is_prompt = False
            raise
        self._usable = True
        self._is_prompt = self._outbox.settings.postgres_notify
        if moved:
            return 0.0
        if not (self._is_prompt and self._peers.is_first(RELAY)):
            return POLL_S
        return min(max(_LOOK_S, min(self._look_s) / _LOOK_SHARE), POLL_S)

    def _has_rows(self) -> bool:
        started = time.monotonic()
        has_rows = self._outbox.postgres.calls.has_rows()
        self._look_s.append(time.monotonic() - started)
        return has_rows

    def _move(self) -> int:
        self._spacing.wait()
        if not self._usable or self._poller.unanswered_s > POLL_S:
            self._outbox.store.maintenance.now()  # A worker that has lost MongoDB fails here, without the lock.
        queues = sorted(name for name in self._pool.duties().queues if not name.endswith(TICKS_SUFFIX))
        moved = self._relay.move(queues[0] if queues else "")
        self._spacing.note(moved)
        return moved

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
