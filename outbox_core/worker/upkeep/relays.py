"""The threads of a worker's main process that complete work after its transaction has committed.

One runs the relay, and the other completes staged work.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.engine.dispatch.pacing import Spacing
from outbox_core.engine.dispatch.peers import EVENTS, RELAY
from outbox_core.engine.model.stored_queues import TICKS_SUFFIX
from outbox_core.engine.run.loop import IDLE, POLL_S, Loop
from outbox_core.errors import AccessDeniedError, ContentionError, OutboxError
from outbox_core.tasks.sending.staged_calls import relay_staged
from outbox_core.tasks.sql.relay import Relay

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.dispatch.dispatcher import Dispatcher
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.upkeep.api import WorkerMethods
    from outbox_core.subscriptions.runtime import Runtime

_BLOCKED_S = 5.0
_LOOK_S = 0.03
_LOOK_SHARE = 0.1
"""Looking takes at most this share of the time, as when an old snapshot keeps deleted rows in the table."""

_log = logging.getLogger("outbox.relay")

_LEFT_TO_LISTENER_S = 0.25
"""Events that were not announced to this worker wait this long, because two workers that move them waste numbers."""

_FIRST_BACKOFF_S = 0.02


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


class StagedRelay:
    """Keys share their commands. One that has failed or has a backlog is served alone, and delays no other."""

    def __init__(self, store: Store, runtime: Runtime, pool: Pool, peers: Peers) -> None:
        self._store = store
        self._runtime = runtime
        self._pool = pool
        self._peers = peers
        self._spacing = Spacing(runtime)
        self._lock = threading.Lock()
        self._due_at: dict[StagedKey, float] = {}
        self._backoff_s: dict[StagedKey, float] = {}
        """The keys that are served alone, each with its wait after the last try."""
        self.loop = Loop("relaying committed calls and events", self._step, on_demand=True)

    def announce(self, key: StagedKey) -> None:
        """Note new work that was announced to this worker."""
        self._add(key, 0.0)

    def note_found(self, key: StagedKey) -> None:
        """Note work that another worker may be about to complete."""
        has_listener = not key.unique_key and bool(self._peers.others(EVENTS))
        self._add(key, _LEFT_TO_LISTENER_S if has_listener else 0.0)

    def _add(self, key: StagedKey, delay_s: float) -> None:
        due_at = self._runtime.clock.monotonic() + delay_s
        with self._lock:
            if key not in self._due_at:
                self._due_at[key] = due_at
            elif key not in self._backoff_s:
                self._due_at[key] = min(due_at, self._due_at[key])
        self.loop.wake()

    def _step(self) -> float:
        if self._pool.is_stopping():
            return POLL_S
        self._spacing.wait()
        clock = self._runtime.clock
        with self._lock:
            due = [key for key, due_at in self._due_at.items() if due_at <= clock.monotonic()]
            groups = self._next_groups(due)
            for group in groups:
                for key in group:
                    del self._due_at[key]
        for group in groups:
            self._relay(group)
        self._spacing.note(sum(map(len, groups)))
        with self._lock:
            return min(self._due_at.values(), default=IDLE) - clock.monotonic()

    def _next_groups(self, due: Sequence[StagedKey]) -> list[list[StagedKey]]:
        """Return a group of events, a group of calls and one key that is served alone."""
        alone = [key for key in due if key in self._backoff_s]
        shared = [key for key in due if key not in self._backoff_s]
        events = [key for key in shared if not key.unique_key]
        calls = [key for key in shared if key.unique_key]
        return [group for group in (events[:MAX_SHARED_TENANTS], calls[:MAX_SHARED_TENANTS], alone[:1]) if group]

    def _relay(self, keys: Sequence[StagedKey]) -> None:
        try:
            more = relay_staged(self._store, self._runtime, keys, is_retry=keys[0] in self._backoff_s)
        except OutboxError as error:
            self._report(keys[0], error)
            for key in keys:
                self._serve_alone(key, min(POLL_S, max(_FIRST_BACKOFF_S, 2 * self._backoff_s.get(key, 0.0))))
            return
        for key in keys:
            if key in more:
                self._serve_alone(key, 0.0)
            else:
                self._backoff_s.pop(key, None)

    def _serve_alone(self, key: StagedKey, backoff_s: float) -> None:
        runtime = self._runtime
        with self._lock:
            self._backoff_s[key] = backoff_s
            self._due_at[key] = runtime.clock.monotonic() + backoff_s * runtime.entropy.jitter()

    def _report(self, key: StagedKey, error: OutboxError) -> None:
        """A conflict is usual, unless it lasts."""
        if isinstance(error, ContentionError) and self._backoff_s.get(key, 0.0) < POLL_S:
            return
        runtime = self._runtime
        if runtime.log_throttle.is_time(f"staged {type(error).__name__}", runtime.clock.monotonic()):
            _log.warning(
                "tenant %s: committed work could not be relayed, and will be retried: %s", key.tenant_id, error
            )
