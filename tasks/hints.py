"""Send hints as Celery messages from a background thread, dropping them rather than blocking.

Hints only reduce latency; ticks guarantee progress. An append therefore never waits for the broker.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import weakref
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.domain.redaction import redact
from outbox_core.ports.slots import Lane
from tasks.queues import waiting_in

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from celery import Celery

CAPACITY = 1_000
PAUSE_S = 1.0
"""How long hints are dropped after a failure. A hung broker then blocks the thread for 0.5 s in every 1.5 s."""

FLUSH_S = 1.0
_SOCKET_S = 0.25
_TASKS = {Lane.DRAIN: "outbox.drain_tenant", Lane.SLICE: "outbox.run_slice"}

_logger = logging.getLogger(__name__)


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
        _register_fork_reset(self)

    def offer(self, task: str, arguments: Mapping[str, object]) -> bool:
        """Queue a message. Returns False if it was dropped because the queue is full or the broker just failed."""
        with self._changed:
            if (task, arguments) in self._queued:
                return True
            if len(self._queued) >= self._capacity or time.monotonic() < self._paused_until:
                self.dropped += 1
                return False
            self._queued.append((task, arguments))
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="outbox-hints", daemon=True)
                self._thread.start()
            self._changed.notify_all()
            return True

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait up to `timeout_s` for every message to be sent or dropped. Returns False on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._queued and not self._sending, timeout_s)

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._queued = deque()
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
                self._changed.wait_for(lambda: self._queued)
                task, arguments = self._queued.popleft()
                self._sending = True
            try:
                sender = sender or self._connect()
                sender.send(task, arguments)
            except Exception as error:  # noqa: BLE001 - ticks cover any lost hint
                _close(sender)
                sender = None
                self._pause(error)
            else:
                self._resumed()

    def _pause(self, error: Exception) -> None:
        with self._changed:
            self.dropped += 1 + len(self._queued)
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


def _close(sender: Sender | None) -> None:
    if sender is not None:
        with suppress(Exception):
            sender.close()


def _register_fork_reset(sender: BackgroundSender) -> None:
    """Reset the sender after a fork, which loses its thread and may leave its lock held."""
    reference = weakref.ref(sender)

    def reset() -> None:
        if (instance := reference()) is not None:
            instance._reset()  # noqa: SLF001 - this module's own class

    os.register_at_fork(after_in_child=reset)


class CeleryHints:
    """Implements ports.hints.Hints with Celery messages that carry only ids."""

    def __init__(self, app: Celery, expires_s: float) -> None:
        self._app = app
        self._expires_s = expires_s
        self._background = BackgroundSender(lambda: _Producer(app, expires_s))
        atexit.register(self._background.flush)

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """See the port."""
        return self._background.offer(_TASKS[Lane.DRAIN], {"tenant": tenant_id, "token": token})

    def turn(self, tenant_id: str, token: str | None = None) -> bool:
        """See the port."""
        return self._background.offer("outbox.run_turn", {"tenant": tenant_id, "token": token})

    def slice(self, tenant_id: str, token: str) -> bool:
        """See the port."""
        return self._background.offer(_TASKS[Lane.SLICE], {"tenant": tenant_id, "token": token})

    def waiting(self, lane: Lane) -> int:
        """See the port. Uses a temporary connection, because it is called only once per tick."""
        producer = _Producer(self._app, self._expires_s)
        try:
            return producer.waiting(_TASKS[lane])
        except Exception as error:  # noqa: BLE001 - the dispatch that follows handles broker errors
            _logger.info("could not read the broker's queue length: %s", type(error).__name__)
            return 0
        finally:
            _close(producer)

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """See the port."""
        return self._background.offer("outbox.poll_consumer", {"tenant": tenant_id, "consumer": consumer_id})

    def wake(self, tenant_id: str) -> bool:
        """See the port."""
        return self._background.offer("outbox.wake_consumers", {"tenant": tenant_id})

    def prune(self) -> None:
        """Request pruning of the lifecycle streams. It runs only when due, however many workers ask."""
        self._background.offer("outbox.prune", {})

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait for every hint to be sent or dropped before the process exits. Best effort."""
        return self._background.flush(timeout_s)


class _Producer:
    """A dedicated connection with short timeouts, because the application's may block for minutes."""

    def __init__(self, app: Celery, expires_s: float) -> None:
        options = {"socket_timeout": _SOCKET_S, "socket_connect_timeout": _SOCKET_S, "max_retries": 1}
        self._app = app
        self._expires_s = expires_s
        self._connection: Any = app.connection_for_write(transport_options=options)
        self._producer: Any = app.amqp.Producer(self._connection, auto_declare=False)

    def send(self, task: str, arguments: Mapping[str, object]) -> None:
        """See Sender. Nothing is declared: the queue is addressed by its name, which survives an emptied broker."""
        self._app.send_task(task, kwargs=dict(arguments), producer=self._producer, declare=[], expires=self._expires_s)

    def waiting(self, task: str) -> int:
        """Return how many messages wait in the queue of this task, within a bounded time, or raise."""
        return waiting_in(self._producer, self._app.amqp.router.route({}, task)["queue"].name)

    def close(self) -> None:
        """See Sender."""
        self._connection.release()
