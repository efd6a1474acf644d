"""Give the calls to a broker or a result backend a deadline, and wait only once for a server that is silent.

A server is silent when no byte has moved for the deadline, however long the whole call takes. Each call runs in a
thread, because socket timeouts bound neither a name lookup nor a search through Sentinel.
"""

from __future__ import annotations

import logging
import time
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.background import in_background, result_within
from outbox_core.common.process import new_lock
from outbox_core.common.wait_budget import allowed_broker_wait, counted_wait
from outbox_core.tasks.waits import NoAnswerError, NotTakenError, Wait

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

_T = TypeVar("_T")
_logger = logging.getLogger("outbox.run")

_DEADLINE_S = 3.0
_PROBE_S = 0.25
_UNUSED_S = 60.0
"""Probing ends once no call has been refused for this long. The next call then tries the server itself."""

_REPLIES_TO_CONNECT = 12
"""The most replies that Celery's clients wait for while they open a connection and subscribe to a result."""


def deadline_s(op_timeout: timedelta, socket_timeout: float | None = None) -> float:
    """Return how long a server may be silent. An application's longer socket timeout extends that."""
    return min(max(_DEADLINE_S, socket_timeout or 0), op_timeout.total_seconds())


class Deadline:
    """One process's waits for one server. After a timeout, calls fail at once until `probe` returns."""

    def __init__(self, server: str, seconds: float, probe: Callable[[], object]) -> None:
        self.is_silent = False
        self.silences = 0
        """The number of silences so far."""
        self.twin: Deadline | None = None
        """The deadline of another use of the same server, which need not wait for a silence either."""
        self.seconds = seconds
        self._server = server
        self._probe = probe
        self._cause = ""
        self._refused_at = 0.0
        self._is_closed = False
        self._lock = new_lock()

    def call(self, function: Callable[[Wait], _T]) -> _T:
        """Call a function in another thread, and return its result. Raises its error or NotTakenError.

        The function must use watched sockets, and call `Wait.begin_sending` before a write.
        """
        if self.is_silent:
            raise self._silence(self._cause)
        total_s = allowed_broker_wait(self.seconds)
        if total_s <= 0:
            raise NotTakenError(f"the call has no time left to wait for {self._server}")
        wait = Wait(self.seconds, total_s)
        with counted_wait():
            future = in_background(self._server, partial(wait.run, function))
            has_ended = wait.until_done(future)
        if has_ended and not isinstance(future.exception(), NoAnswerError):
            return future.result()
        if not has_ended and not wait.is_silent:
            raise NotTakenError(f"{self._server} answers too slowly")
        error = self._silence(str(future.exception()) if has_ended else "")
        error.may_have_arrived = wait.is_sending
        raise error

    def close(self) -> None:
        """Stop probing."""
        self._is_closed = True

    def _silence(self, cause: str) -> NoAnswerError:
        """Record a failed call, and return its error."""
        self._note_silence(cause)
        return NoAnswerError(self._describe(cause))

    def _describe(self, cause: str) -> str:
        return f"{self._server} is unavailable ({cause})" if cause else f"{self._server} does not answer"

    def _note_silence(self, cause: str) -> None:
        with self._lock:
            self._refused_at = time.monotonic()
            if self.is_silent:
                return
            self._cause = cause
            self.is_silent = True
            self.silences += 1
        _logger.warning("%s; further calls to it fail at once until it answers", self._describe(cause))
        in_background(f"probing {self._server}", self._await_answer)
        if self.twin is not None:
            self.twin._note_silence(cause)  # noqa: SLF001 - the same class

    def _await_answer(self) -> None:
        """Probe until the server answers. A probe that outlasts the slowest connection attempt is left behind."""
        while not self._is_closed and time.monotonic() - self._refused_at < _UNUSED_S:
            try:
                result_within(_REPLIES_TO_CONNECT * self.seconds, f"probing {self._server}", self._probe)
            except Exception as error:  # noqa: BLE001 - each client has its own errors
                self._cause = str(error)
                time.sleep(_PROBE_S)
            else:
                break
        self.is_silent = False


def call_unwatched(wait: Wait, ping: Callable[[], object], function: Callable[[], _T]) -> _T:
    """Call a function that uses Celery's own connections, once the server has answered `ping`.

    The traffic on those connections cannot be seen, so the function gets more time if the ping was slow.
    """
    started_at = time.monotonic()
    ping()
    wait.allow_quiet(_REPLIES_TO_CONNECT * (time.monotonic() - started_at))
    if not wait.has_caller():
        raise NotTakenError("the server has answered too late")
    return function()
