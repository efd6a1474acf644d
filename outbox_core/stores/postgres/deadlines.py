"""End a wait for a server that has gone silent.

`statement_timeout` needs a server that runs, and TCP's timeouts need a host that stops acknowledging. Neither driver
has a deadline of its own, so a thread shuts down the socket, which fails the waiting call.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.common.process import PerProcess

if TYPE_CHECKING:
    from collections.abc import Iterator

_CHECK_S = 0.25


@dataclass(slots=True, eq=False)
class Wait:
    """A wait on a socket. It owns `descriptor`, because the driver may close its own at any time."""

    descriptor: int
    until: float
    has_expired: bool = False


class _Watchdog:
    """Its thread ends when a check finds no wait."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waits: set[Wait] = set()
        self._is_running = False

    def add(self, wait: Wait) -> None:
        with self._lock:
            self._waits.add(wait)
            if not self._is_running:
                with suppress(RuntimeError):  # The process is exiting, or has too many threads.
                    threading.Thread(target=self._run, name="outbox: deadlines", daemon=True).start()
                    self._is_running = True

    def remove(self, wait: Wait) -> None:
        with self._lock:
            self._waits.discard(wait)

    def _run(self) -> None:
        while True:
            time.sleep(_CHECK_S)
            with self._lock:
                if not self._waits:
                    self._is_running = False
                    return
                for wait in self._waits:
                    if time.monotonic() >= wait.until:
                        wait.has_expired = True
                        _shut_down(wait.descriptor)


def _shut_down(descriptor: int) -> None:
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)


_watchdog = PerProcess(_Watchdog)


@contextmanager
def shut_down_after(descriptor: int, seconds: float) -> Iterator[Wait]:
    """Shut down a socket if the block takes longer than this."""
    watchdog = _watchdog.get()
    wait = Wait(os.dup(descriptor), time.monotonic() + seconds)
    try:
        watchdog.add(wait)
        yield wait
    finally:
        watchdog.remove(wait)
        os.close(wait.descriptor)
