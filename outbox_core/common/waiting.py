"""Retry transient errors until a deadline, and renew leases from a background thread."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Self, TypeVar

from outbox_core.errors import AccessDeniedError, TransientError

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.system import Clock


_T = TypeVar("_T")

_INITIAL_BACKOFF_S = 0.02
_MAX_BACKOFF_S = 1.0

MAX_WAIT_S = 0.5
"""The clock is read at least this often, because it also advances while the machine is suspended."""


def retry_transient(clock: Clock, deadline: float, call: Callable[[], _T], *, retry_denied: bool = False) -> _T:
    """Retry `call` on TransientError with exponential backoff, and raise the last error at `deadline`.

    `deadline` is in monotonic time, and `call` must be safe to repeat. AccessDeniedError is raised immediately unless
    `retry_denied` is set, which is for writes whose loss would repeat finished work.
    """
    backoff = _INITIAL_BACKOFF_S
    while True:
        try:
            return call()
        except TransientError as error:
            if clock.monotonic() + backoff >= deadline or (isinstance(error, AccessDeniedError) and not retry_denied):
                raise
        clock.sleep(backoff)
        backoff = min(2 * backoff, _MAX_BACKOFF_S)


class Heartbeat(ABC):
    """A context manager that runs `_beat` in a thread until its block ends."""

    def __init__(self, thread_name: str) -> None:
        self._stop = threading.Event()
        # The copied context gives the thread's log records the same tenant and claim.
        self._thread = threading.Thread(target=partial(copy_context().run, self._beat), name=thread_name, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stop.set()
        self._thread.join()

    def _stopped_within(self, seconds: float) -> bool:
        """Wait for at most `seconds`, and return whether the block has ended."""
        return self._stop.wait(min(max(0.0, seconds), MAX_WAIT_S))

    @abstractmethod
    def _beat(self) -> None:
        """Renew until `_stopped_within` returns True."""
