"""Give the calls to a broker or a result backend a deadline, and wait only once for a server that is silent.

A server is silent when no byte has moved for the deadline, however long the whole call takes. A call's bytes are
therefore followed, to tell a slow server from a silent one.

Each call runs in a thread of its own, because socket timeouts bound neither a name lookup nor a search through
Sentinel. After its caller has stopped waiting, the thread may finish opening a connection, but it sends no message.
"""

from __future__ import annotations

import logging
import socket
import time
from concurrent.futures import wait
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from kombu.exceptions import OperationalError

from outbox_core.common.background import in_background, result_within
from outbox_core.common.process import new_lock
from outbox_core.common.wait_budget import allowed_broker_wait, counted_wait

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future
    from datetime import timedelta

_T = TypeVar("_T")
_logger = logging.getLogger("outbox.run")

_DEADLINE_S = 3.0
_PROBE_S = 0.25
_UNUSED_S = 60.0
"""Probing ends once no call has been refused for this long. The next call then tries the server itself."""

_REPLIES_TO_CONNECT = 12
"""The most replies that Celery's clients wait for while they open a connection and subscribe to a result."""

_SLICE_S = 0.25
_PIECE_BYTES = 65_536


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


class NotTakenError(OperationalError):
    """A server has refused a request, or the caller had no time left for it."""

    may_have_arrived = False
    """Whether the request was sent and got no answer, so that the server may still carry it out."""


class NoAnswerError(NotTakenError):
    """A server is silent, or cannot be connected to."""


def reason_of(error: BaseException) -> str:
    """Return the text of a client's error. Redis-py begins it with the command, which contains a task's data."""
    return str(error).rpartition("of pipeline caused error: ")[2] or type(error).__name__


class Wait:
    """One caller's wait for a call that runs in another thread.

    The caller leaves when no byte has moved for `silence_s`. It also leaves after `total_s`, unless the request has
    been sent, because leaving then could deliver a message twice.
    """

    def __init__(self, silence_s: float, total_s: float) -> None:
        self.is_sending = False
        """Whether the call has begun to send its request."""
        self.is_answered = False
        """Whether the server has sent something since the call last did."""
        self._silence_s = silence_s
        self._quiet_left_s = silence_s
        self._total_left_s = total_s
        self._has_left = False
        self._lock = new_lock()

    @property
    def is_silent(self) -> bool:
        """Whether no byte has moved for the whole time that is allowed."""
        return self._quiet_left_s <= 0

    def until_done(self, future: Future[_T]) -> bool:
        """Wait for the call, and return whether it has ended.

        This counts short waits instead of elapsed time, so that a process that was busy or stopped blames no server.
        """
        try:
            while not wait([future], _SLICE_S).done:
                with self._lock:
                    self._quiet_left_s -= _SLICE_S
                    self._total_left_s -= _SLICE_S
                    is_too_slow = self._total_left_s <= 0 and not self.is_sending
                    if self.is_silent or is_too_slow:
                        self._has_left = True
                        return False
            return True
        finally:
            self._has_left = True  # A soft time limit can end the wait too.

    def run(self, function: Callable[[Wait], _T]) -> _T:
        """Call a function in this thread, whose watched sockets then report to this wait."""
        _current.set(self)
        return function(self)

    def begin_sending(self) -> bool:
        """Return whether the call may send its request, which it must not do if the caller has left."""
        with self._lock:
            self.is_sending = not self._has_left
            return self.is_sending

    def has_caller(self) -> bool:
        """Return whether the caller still waits."""
        return not self._has_left

    def allow_quiet(self, seconds: float) -> None:
        """Allow more time without traffic for the rest of the call, such as the time in which it collects replies."""
        with self._lock:
            self._silence_s += seconds
            self._quiet_left_s += seconds

    def note_traffic(self, *, is_answer: bool) -> None:
        """Start the time without traffic again."""
        with self._lock:
            if not self._has_left:
                self._quiet_left_s = self._silence_s
                self.is_answered = is_answer

    def check_sending(self, *, is_partly_sent: bool) -> None:
        """Raise NotTakenError if no more of the request may be sent. A server ignores one that is incomplete."""
        is_too_slow = is_partly_sent and self._total_left_s <= 0
        if self.is_sending and (self._has_left or is_too_slow):
            raise NotTakenError("the request takes too long to send")


_current: ContextVar[Wait | None] = ContextVar("outbox_wait", default=None)


class WatchedSocket:
    """Wraps a connected socket, and reports its traffic to the `Wait` of the thread that uses it, if there is one.

    It sends in pieces, because Python applies a socket's timeout to the whole of a `sendall`.
    """

    def __init__(self, connected: Any) -> None:
        self._socket = connected
        self._note_traffic(is_answer=False)
        with suppress(AttributeError, OSError):  # Without this, the kernel accepts megabytes, and sends them unseen.
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _PIECE_BYTES)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def sendall(self, data: Any) -> None:
        """Send all bytes. Raises NotTakenError if the caller has left."""
        current = _current.get()
        view = memoryview(data)
        sent = 0
        while sent < len(view):
            if current is not None:
                current.check_sending(is_partly_sent=sent > 0)
            piece = view[sent : sent + _PIECE_BYTES]
            self._socket.sendall(piece)
            sent += len(piece)
            self._note_traffic(is_answer=False)

    def recv(self, *args: Any) -> Any:
        """Receive some bytes."""
        data = self._socket.recv(*args)
        if data:
            self._note_traffic(is_answer=True)
        return data

    def recv_into(self, *args: Any) -> Any:
        """Receive some bytes into a buffer, as hiredis does."""
        size = self._socket.recv_into(*args)
        if size:
            self._note_traffic(is_answer=True)
        return size

    def _note_traffic(self, *, is_answer: bool) -> None:
        self.moved_at = time.monotonic()
        if (current := _current.get()) is not None:
            current.note_traffic(is_answer=is_answer)
