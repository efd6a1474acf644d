"""The journal of a chaos run for `run_once`."""

import threading
from enum import StrEnum, auto
from typing import NamedTuple

from tests.chaos.journal import read_lines

JOURNAL = "payments"


class Phase(StrEnum):
    STARTED = auto()
    IN_FUNCTION = auto()
    UNCOMMITTED = auto()
    COMMITTED = auto()
    RETURNING = auto()
    CALLED = auto()
    """The task that the function called is running."""


class Entry(NamedTuple):
    """`payment` identifies a task, and `token` is the random result of its function."""

    payment: str
    run_id: str
    phase: str
    token: str | None
    pid: int
    at: float


class History:
    """Reads the journal as it grows."""

    def __init__(self, folder):
        self._path = folder / JOURNAL
        self._offset = 0
        self._latest = {}
        self._lock = threading.Lock()

    def entries(self):
        lines, _ = read_lines(self._path, 0)
        return [Entry(*line) for line in lines]

    def latest(self, pid):
        """Return the last entry of a process, or None."""
        with self._lock:
            lines, self._offset = read_lines(self._path, self._offset)
            for line in lines:
                entry = Entry(*line)
                self._latest[entry.pid] = entry
            return self._latest.get(pid)
