"""Give the calls to a broker or a result backend a deadline, and wait only once for a server that is silent.

Each call runs in a thread, because socket options do not bound every client in every pool.
"""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import wait
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from kombu.exceptions import OperationalError

from outbox_core.common.background import in_background
from outbox_core.common.process import new_lock

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future
    from datetime import timedelta

_T = TypeVar("_T")
_logger = logging.getLogger("outbox.run")

_DEADLINE_S = 3.0
_BYTES_PER_S = 2_000_000
_SLICE_S = 0.25
_PROBE_S = 0.25
_UNUSED_S = 60.0
"""Probing ends once no call has been refused for this long. The next call then tries the server itself."""


class NoAnswerError(OperationalError):
    """A server has not answered in time. It may still carry out the request."""


def deadline_s(op_timeout: timedelta, socket_timeout: float | None = None) -> float:
    """Return how long to wait for a server. An application's longer socket timeout extends that."""
    return min(max(_DEADLINE_S, socket_timeout or 0), op_timeout.total_seconds())


def transfer_s(size: int) -> float:
    """Return the further time that a request of this many bytes is given."""
    return size / _BYTES_PER_S


class Deadline:
    """One process's waits for one server. After a timeout, calls fail at once until `probe` returns.

    `silences` counts those timeouts. A `twin` is for another use of the same server, which then need not wait either.
    """

    def __init__(self, server: str, seconds: float, probe: Callable[[], object]) -> None:
        self.is_silent = False
        self.silences = 0
        self.twin: Deadline | None = None
        self._server = server
        self._seconds = seconds
        self._probe = probe
        self._refused_at = 0.0
        self._is_closed = False
        self._lock = new_lock()

    def call(self, function: Callable[[Callable[[], None]], _T], extra_s: float = 0.0) -> _T:
        """Return what a function returns. Raises its error or NoAnswerError.

        Before each write, the function must call its argument, which raises if the caller no longer waits.
        """
        if not self.is_silent:
            abandoned = threading.Event()
            try:
                future = in_background(self._server, partial(function, partial(self._require_caller, abandoned)))
                _wait_for(future, self._seconds + extra_s)
            finally:
                abandoned.set()
            if future.done() and not isinstance(future.exception(), NoAnswerError):
                return future.result()
        self._note_silence()
        raise NoAnswerError(f"{self._server} does not answer")

    def close(self) -> None:
        """Stop probing."""
        self._is_closed = True

    def _require_caller(self, abandoned: threading.Event) -> None:
        if abandoned.is_set():
            raise NoAnswerError(f"{self._server} has answered too late")

    def _note_silence(self) -> None:
        with self._lock:
            self._refused_at = time.monotonic()
            if self.is_silent:
                return
            self.is_silent = True
            self.silences += 1
        _logger.warning("%s has not answered in time; further calls to it fail at once until it answers", self._server)
        in_background(f"probing {self._server}", self._await_answer)
        if self.twin is not None:
            self.twin._note_silence()  # noqa: SLF001 - the same class

    def _await_answer(self) -> None:
        while not self._is_closed and time.monotonic() - self._refused_at < _UNUSED_S:
            try:
                self._probe()
            except Exception:  # noqa: BLE001 - each client has its own errors
                time.sleep(_PROBE_S)
            else:
                break
        self.is_silent = False


def _wait_for(future: Future[_T], seconds: float) -> None:
    """Count short waits instead of elapsed time, so that a process that was busy or stopped blames no server."""
    while seconds > 0 and not future.done():
        wait([future], min(seconds, _SLICE_S))
        seconds -= _SLICE_S
