"""Tell a worker's pool processes to finish the current effect and release the others."""

from __future__ import annotations

import mmap
import signal
from contextlib import contextmanager
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Any

from billiard.reduction import DupFd

if TYPE_CHECKING:
    from collections.abc import Iterator


class StopFlag:
    """One byte that a pool's parent shares with its children, because only the parent may receive the SIGTERM."""

    def __init__(self) -> None:
        self._byte = mmap.mmap(-1, 1)
        self._file: IO[bytes] | None = None
        self._this_task = False
        self.in_pool_process = False

    def export(self) -> object:
        """Return a handle for a spawned child. The byte moves to a temporary file, which forking does not need."""
        if self._file is None:
            self._file = TemporaryFile(buffering=0)  # noqa: SIM115 - open for the life of the worker
            self._file.write(self._byte[:])
            self._byte = mmap.mmap(self._file.fileno(), 1)
        return DupFd(self._file.fileno())

    def adopt(self, exported: Any) -> None:
        """Use the parent's byte in a spawned child."""
        self._byte = mmap.mmap(exported.detach(), 1)

    def set(self) -> None:
        """Record that the worker is shutting down."""
        self._byte[0] = 1

    def set_for_this_task(self) -> None:
        """Record that this process received a SIGTERM of its own."""
        self._this_task = True

    def start_task(self) -> None:
        """Forget an earlier task's SIGTERM: the worker is still giving work to this process."""
        self._this_task = False

    def is_set(self) -> bool:
        """Return whether to stop after the current effect."""
        return self._this_task or self._byte[0] == 1

    @contextmanager
    def deferring_sigterm(self) -> Iterator[None]:
        """During a task, turn a SIGTERM to a pool process into a request to stop. Between tasks it exits at once."""
        if not self.in_pool_process:
            yield
            return
        self.start_task()
        previous = signal.signal(signal.SIGTERM, lambda *_: self.set_for_this_task())
        try:
            yield
        finally:
            signal.signal(signal.SIGTERM, previous)
