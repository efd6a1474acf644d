"""The background thread that claims and consumers use to renew their leases."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from contextvars import copy_context
from functools import partial
from typing import Self

MAX_WAIT_S = 0.5
"""The clock is read at least this often, because it also advances while the machine is suspended."""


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
