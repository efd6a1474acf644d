"""What a run needs to know about its worker."""

from __future__ import annotations

import mmap
import socket
from typing import TYPE_CHECKING, Any

from outbox_core.common.checks import Checks
from outbox_core.tasks.lifespan import Lifespan
from outbox_core.tasks.sql.uses import fail_run

if TYPE_CHECKING:
    from collections.abc import Callable


class WorkerState:
    """A worker sets `hostname`, its default `time_limits` and `has_other_workers`."""

    def __init__(self) -> None:
        self.hostname = socket.gethostname()
        self.time_limits: tuple[float | None, float | None] = (None, None)
        self.lifespan = Lifespan()
        self.checks = Checks()
        self.checks.fail_run = fail_run
        self.has_other_workers = False
        self.new_attempt: Callable[..., Any] | None = None
        """Replaces the class `Attempt` while the test kit injects faults."""
        self._leaving: mmap.mmap | None = None
        self._room: mmap.mmap | None = None

    def share_shutdown(self) -> None:
        """Let the processes that this one forks from now on see `note_shutdown` and `note_room`."""
        self._leaving = mmap.mmap(-1, 1)
        self._room = mmap.mmap(-1, 1)

    def note_shutdown(self) -> None:
        """Make running tasks leave the worker at their next step."""
        if self._leaving is not None:
            self._leaving[0] = 1

    def is_leaving(self) -> bool:
        """Return whether the worker is shutting down."""
        return self._leaving is not None and self._leaving[0] == 1

    def note_room(self, *, has_room: bool) -> None:
        """Tell running tasks whether the pool has a process for all the work that the worker knows of."""
        if self._room is not None:
            self._room[0] = has_room

    def has_room(self) -> bool:
        """Return whether no work waits for a process. It is False outside a worker, as in the test kit."""
        return self._room is not None and self._room[0] == 1 and not self.is_leaving()

    def is_crowded(self) -> bool:
        """Return whether work may be waiting for a process. It is False outside a worker."""
        return self._room is not None and self._room[0] == 0
