"""The thread in which a process reads events and calls its handlers."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from typing import TYPE_CHECKING

from outbox_core.common.background import OutboxThread
from outbox_core.common.django_threads import closing_connections

if TYPE_CHECKING:
    from collections.abc import Callable

_SLOW_S = 0.1
_LAST_READ_S = 0.25

_log = logging.getLogger("outbox.follow")


def start_thread(target: Callable[[], None], name: str) -> None:
    """Start a daemon thread that inherits neither the caller's tenant nor its transaction."""
    OutboxThread(target=target, name=name, daemon=True).start()


class SharedThread:
    """Calls functions in turn. A slow one keeps the thread until it returns, and a new thread takes the others."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._waiting: dict[Callable[[], None], None] = {}
        """An ordered set."""
        self._running: set[Callable[[], None]] = set()
        self._generation = 0
        """Identifies the current thread. Any other ends when its function returns."""
        self._busy_since = math.inf
        self._pid = os.getpid()

    def start(self) -> None:
        """Start a thread in place of the current one."""
        with self._changed:
            generation = self._generation + 1
            start_thread(lambda: self._run(generation), "outbox-follow")
            self._generation = generation
            self._busy_since = math.inf

    def stop(self) -> None:
        """Discard the waiting functions, and let the thread end."""
        with self._changed:
            self._generation += 1
            self._busy_since = math.inf
            self._waiting.clear()
            self._changed.notify_all()

    def wait_briefly(self) -> None:
        """Let a read end, so that it does not connect again after the caller has closed the outbox."""
        with self._changed:
            self._changed.wait_for(lambda: not self._running, _LAST_READ_S)

    def submit(self, function: Callable[[], None]) -> None:
        """Call a function soon, unless it is already waiting. Two calls of one function never overlap."""
        with self._changed:
            self._waiting[function] = None
            self._changed.notify_all()

    def replace_if_slow(self) -> None:
        """Start a new thread if a slow function keeps others waiting."""
        with self._changed:
            if time.monotonic() - self._busy_since >= _SLOW_S and self._waiting.keys() - self._running:
                self.start()

    def _run(self, generation: int) -> None:
        while function := self._next(generation):
            try:
                closing_connections(function)
            except Exception:  # noqa: BLE001 - other functions need this thread
                _log.exception("following events failed, and will continue")
            finally:
                with self._changed:
                    self._running.remove(function)
                    self._changed.notify_all()

    def _next(self, generation: int) -> Callable[[], None] | None:
        with self._changed:
            while generation == self._generation and os.getpid() == self._pid:  # A greenlet survives a fork.
                function = next((one for one in self._waiting if one not in self._running), None)
                if function is not None:
                    del self._waiting[function]
                    self._running.add(function)
                    self._busy_since = time.monotonic()
                    return function
                self._busy_since = math.inf
                self._changed.wait()
            return None
