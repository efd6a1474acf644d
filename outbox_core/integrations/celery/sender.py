"""Send hints as Celery messages from a background thread, dropping them rather than blocking.

Hints only reduce latency; ticks guarantee progress. An append therefore never waits for the broker.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from outbox_core.adapters.system import call_after_fork
from outbox_core.domain.limits import MAX_SHARED_TENANTS
from outbox_core.domain.redaction import redact

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


CAPACITY = 1_000
PAUSE_S = 1.0
"""How long hints are dropped after a failure. A hung broker then blocks the thread for 0.5 s in every 1.5 s."""

FLUSH_S = 1.0

TURN, TASKS = "outbox.run_turn", "outbox.run_tasks"
MIN_WINDOW_S, MAX_WINDOW_S = 0.01, 0.08
"""The least time between two messages for new work; tenants that add some meanwhile share the next one.

The window doubles while appends keep arriving within it, and is reset when one passes without any.
"""

_logger = logging.getLogger("tasks.hints")


class Sender(Protocol):
    """A broker connection, used by a single thread."""

    def send(self, task: str, arguments: Mapping[str, object]) -> None:
        """Send within a bounded time, or raise."""
        ...

    def close(self) -> None:
        """Close the connection."""
        ...


class BackgroundSender:
    """A bounded queue with one sender thread. `offer` never blocks or raises.

    A failure drops the queued messages, and new ones for PAUSE_S. A forked child starts with an empty queue and its own
    connection; the parent sends what it had queued.
    """

    _changed: threading.Condition
    _queued: deque[tuple[str, Mapping[str, object]]]
    _tenants: dict[tuple[str, object, object], None]
    _next_turn_at: float
    _window_s: float
    _thread: threading.Thread | None
    _sending: bool
    _paused_until: float
    _failing: bool

    def __init__(self, connect: Callable[[], Sender], *, capacity: int = CAPACITY, pause_s: float = PAUSE_S) -> None:
        self._connect = connect
        self._capacity = capacity
        self._pause_s = pause_s
        self.dropped = 0
        self._reset()
        call_after_fork(self._reset)  # A fork loses the thread and may leave the lock held.

    def offer(self, task: str, arguments: Mapping[str, object], delay_s: float = 0.0) -> bool:
        """Queue a message. Returns False if it was dropped because the queue is full or the broker just failed.

        `delay_s` lets a message for new events wait that long, up to MAX_WINDOW_S.
        """
        shared = task in {TURN, TASKS} and arguments.get("token") is None
        key = task, arguments.get("queue"), arguments.get("tenant")
        with self._changed:
            if key in self._tenants if shared else (task, arguments) in self._queued:
                return True
            if self._backlog >= self._capacity or time.monotonic() < self._paused_until:
                self.dropped += 1
                return False
            if shared:
                self._add_tenant(key, delay_s)
                if 1 < len(self._tenants) < MAX_SHARED_TENANTS:
                    return True  # The thread is already waiting to send them.
            else:
                self._queued.append((task, arguments))
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="outbox-hints", daemon=True)
                self._thread.start()
            self._changed.notify_all()
            return True

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait up to `timeout_s` for every message to be sent or dropped. Returns False on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._backlog and not self._sending, timeout_s)

    @property
    def _backlog(self) -> int:
        return len(self._queued) + len(self._tenants)

    def _add_tenant(self, key: tuple[str, object, object], delay_s: float) -> None:
        if not self._tenants:
            now = time.monotonic()
            self._window_s = min(2 * self._window_s, MAX_WINDOW_S) if now < self._next_turn_at else MIN_WINDOW_S
            if delay_s:
                self._next_turn_at = now + min(delay_s, MAX_WINDOW_S)
        self._tenants[key] = None

    def _next(self) -> tuple[str, Mapping[str, object]]:
        """Wait for the next message to send. The caller holds the lock."""
        while True:
            remaining = self._next_turn_at - time.monotonic()
            if self._tenants and (remaining <= 0 or len(self._tenants) >= MAX_SHARED_TENANTS):
                self._next_turn_at = time.monotonic() + self._window_s
                self._queue_shared()
            if self._queued:
                return self._queued.popleft()
            self._changed.wait(remaining if self._tenants else None)

    def _queue_shared(self) -> None:
        """Queue one message per task and queue for the first MAX_SHARED_TENANTS waiting tenants."""
        groups: dict[tuple[str, object], list[object]] = {}
        for task, queue, tenant in list(self._tenants)[:MAX_SHARED_TENANTS]:
            del self._tenants[task, queue, tenant]
            groups.setdefault((task, queue), []).append(tenant)
        for (task, queue), (first, *others) in groups.items():
            # Workers of release 0.1.0 ignore `others`, whose events then wait for a tick.
            optional = {name: value for name, value in (("others", others), ("queue", queue)) if value}
            self._queued.append((task, {"tenant": first, "token": None, **optional}))

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._queued = deque()
        self._tenants = {}
        self._next_turn_at = 0.0
        self._window_s = MIN_WINDOW_S
        self._thread = None
        self._sending = False
        self._paused_until = 0.0
        self._failing = False

    def _run(self) -> None:
        sender: Sender | None = None
        while True:
            with self._changed:
                self._sending = False
                self._changed.notify_all()
                task, arguments = self._next()
                self._sending = True
            try:
                sender = sender or self._connect()
                sender.send(task, arguments)
            except Exception as error:  # noqa: BLE001 - ticks cover any lost hint
                close_quietly(sender)
                sender = None
                self._pause(error)
            else:
                self._resumed()

    def _pause(self, error: Exception) -> None:
        with self._changed:
            self.dropped += 1 + self._backlog
            self._tenants.clear()
            self._queued.clear()
            self._paused_until = time.monotonic() + self._pause_s
            first, self._failing = not self._failing, True
        if first:
            cause = redact(f"{type(error).__name__}: {error}")
            _logger.warning("hints are paused, so work waits for ticks: the broker failed with %s", cause)

    def _resumed(self) -> None:
        if self._failing:
            self._failing = False
            _logger.info("hints resumed")


def close_quietly(sender: Sender | None) -> None:
    """Close a connection that may be broken."""
    if sender is not None:
        with suppress(Exception):
            sender.close()
