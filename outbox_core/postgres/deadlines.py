"""End a wait for a server that has gone silent.

`statement_timeout` needs a server that runs, and TCP's timeouts need a host that stops acknowledging. Neither driver
has a deadline of its own, so a thread shuts down the socket, which fails the waiting call.

It is a thread of the operating system even under gevent, because psycopg2 blocks every greenlet while it waits.
"""

from __future__ import annotations

import _socket
import importlib
import sys
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from outbox_core.common.process import PerProcess

if TYPE_CHECKING:
    from collections.abc import Iterator

_CHECK_S = 0.25


@dataclass(slots=True, eq=False)
class Wait:
    """A wait on a socket. It has a duplicate of the driver's, because the driver may close that at any time."""

    socket: _socket.socket
    until: float
    has_expired: bool = False


def _unpatched(module: str, name: str) -> Any:  # noqa: ANN401 - any function
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module, name) if monkey else getattr(importlib.import_module(module), name)


class _Watchdog:
    """Its thread ends when a check finds no wait."""

    def __init__(self) -> None:
        self._lock = _unpatched("_thread", "allocate_lock")()
        self._start_thread = _unpatched("_thread", "start_new_thread")
        self._sleep = _unpatched("time", "sleep")
        self._waits: set[Wait] = set()
        self._is_running = False

    def add(self, wait: Wait) -> None:
        with self._lock:
            self._waits.add(wait)
            if not self._is_running:
                with suppress(RuntimeError):  # The process is exiting, or has too many threads.
                    self._start_thread(self._run, ())
                    self._is_running = True

    def remove(self, wait: Wait) -> None:
        with self._lock:
            self._waits.discard(wait)

    def _run(self) -> None:
        pause_s = _CHECK_S
        while True:
            self._sleep(pause_s)
            with self._lock:
                if not self._waits:
                    self._is_running = False
                    return
                pause_s = min(map(_check, self._waits))


def _check(wait: Wait) -> float:
    """End a wait that has expired. Returns the seconds until its next check."""
    left_s = wait.until - time.monotonic()
    if left_s > 0:
        return min(left_s, _CHECK_S)
    wait.has_expired = True
    with suppress(OSError):
        wait.socket.shutdown(_socket.SHUT_RDWR)
    return _CHECK_S


_watchdog = PerProcess(_Watchdog)


@contextmanager
def shut_down_after(descriptor: int, seconds: float) -> Iterator[Wait]:
    """Shut down a socket if the block takes longer than this."""
    watchdog = _watchdog.get()
    with closing(_socket.socket(fileno=_socket.dup(descriptor))) as duplicate:
        wait = Wait(duplicate, time.monotonic() + seconds)
        try:
            watchdog.add(wait)
            yield wait
        finally:
            watchdog.remove(wait)
