"""Publish a worker's events and its replies to remote control without waiting for RabbitMQ."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from concurrent.futures import wait
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.background import in_background

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

_logger = logging.getLogger("outbox.dispatcher")

_STALLED_S = 5.0
_MAX_QUEUED = 10_000


class Publisher:
    """Makes calls in order, in a thread that exists only while there are some. Any thread may call it."""

    def __init__(self, what: str, stalled_s: float = _STALLED_S) -> None:
        self._what = what
        self._stalled_s = stalled_s
        self._queued: deque[Callable[[], object]] = deque(maxlen=_MAX_QUEUED)
        self._running: Future[None] | None = None
        self._called_at = 0.0
        self._is_dropping = False
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.

    def submit(self, call: Callable[..., object], *args: Any, **options: Any) -> None:
        """Queue a call, or drop it if an earlier one has been waiting for the broker for `stalled_s`."""
        is_stalled = self._running is not None and time.monotonic() - self._called_at > self._stalled_s
        if is_stalled and not self._is_dropping:
            _logger.warning("the broker does not answer; durable tasks continue, and %s are dropped", self._what)
        self._is_dropping = is_stalled
        if not is_stalled:
            self._queue(partial(call, *args, **options))

    def finish(self, close: Callable[[], object]) -> None:
        """Queue the last call, and wait a few seconds for all of them."""
        wait([self._queue(close)], _STALLED_S)

    def _queue(self, call: Callable[[], object]) -> Future[None]:
        with self._lock:
            self._queued.append(call)
            if self._running is None:
                self._called_at = time.monotonic()
                self._running = in_background(f"publishing {self._what}", self._run)
            return self._running

    def _run(self) -> None:
        while call := self._take():
            try:
                call()
            except Exception:
                _logger.exception("%s could not be published", self._what)

    def _take(self) -> Callable[[], object] | None:
        with self._lock:
            self._called_at = time.monotonic()
            if self._queued:
                return self._queued.popleft()
            self._running = None
            return None
