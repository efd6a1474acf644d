"""Follow the bytes that a call exchanges with a broker or a result backend, to tell a slow server from a silent one.

The call runs in a thread of its own, and its caller stops waiting when no byte has moved for some time. After that,
the thread may finish opening a connection, but it sends no message.
"""

from __future__ import annotations

import socket
import time
from concurrent.futures import wait
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar

from kombu.exceptions import OperationalError

from outbox_core.common.process import new_lock

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

_T = TypeVar("_T")

_SLICE_S = 0.25
_PIECE_BYTES = 65_536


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
