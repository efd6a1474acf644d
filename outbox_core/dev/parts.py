"""The parts of the development stack: its Celery processes, their arguments, and the lock on its folder.

Settings are passed in the environment, so secrets never appear in a process list.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import time
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Protocol

from outbox_core.dev import EmbeddedServerError, Process, Supervisor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path


READY_MADE = "tasks"

READY_WITHIN = timedelta(seconds=60)
PROGRAM_GRACE = timedelta(seconds=10)
QUIET = timedelta(seconds=4)
"""A shutdown that takes longer than this calls `on_long_stop`."""
_LOG_BYTES = 64 * 1024


def worker(processes: int, app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for a worker that consumes every queue."""
    return ("-A", app, "worker", "--loglevel=INFO", f"--concurrency={processes}")


def beat(app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for beat. Several instances may run at once."""
    return ("-A", app, "beat", "--loglevel=INFO")


def flower(address: str, port: int, app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for Flower."""
    return ("-A", app, "flower", f"--address={address}", f"--port={port}")


class Part(Protocol):
    """A server or a program of the stack."""

    name: str

    @property
    def log(self) -> Path: ...  # noqa: D102 - the log file

    @property
    def pid(self) -> int: ...  # noqa: D102 - of the program itself

    @property
    def running(self) -> bool: ...  # noqa: D102 - started and not yet exited

    def start(self) -> None: ...  # noqa: D102 - returns when ready, or raises EmbeddedServerError

    def stop(self) -> None: ...  # noqa: D102 - graceful and idempotent


@dataclass(slots=True)
class Program:
    """A Celery process in the stack. `is_ready` receives its log output since launch."""

    name: str
    argv: Sequence[str]
    log: Path
    env: Mapping[str, str]
    supervisor: Supervisor
    is_ready: Callable[[str], bool]
    grace: timedelta = PROGRAM_GRACE
    lock_fd: int = -1
    on_long_stop: Callable[[], None] | None = None
    _process: Process | None = None
    _log_offset: int = 0

    @property
    def pid(self) -> int:
        """The process id. Raises EmbeddedServerError if not started."""
        if self._process is None:
            raise EmbeddedServerError(f"{self.name} is not started")
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    def launch(self) -> None:
        """Start the process without waiting."""
        self._forget()
        self._log_offset = self.log.stat().st_size if self.log.exists() else 0
        self._process = self.supervisor.spawn(
            self.name,
            self.argv,
            log=self.log,
            env=self.env,
            stop_grace=self.grace,
            pass_fds=[self.lock_fd] if self.lock_fd >= 0 else [],
        )

    def await_ready(self) -> None:
        """Wait until ready. Raises EmbeddedServerError on exit or timeout."""
        if self._process is not None:
            self._process.await_ready(lambda: self.is_ready(self._read_log()), READY_WITHIN)

    def start(self) -> None:
        """Start the process and wait until it is ready."""
        self.launch()
        self.await_ready()

    def stop(self) -> None:
        """Send SIGTERM, then SIGKILL after the grace period."""
        if self._process is None:
            return
        # Send SIGTERM only once: a second would turn a warm shutdown into a cold one.
        self._process.signal(signal.SIGTERM)
        if not self._process.ended_within(min(QUIET, self.grace)):
            if self.on_long_stop is not None:
                self.on_long_stop()
            if not self._process.ended_within(self.grace):
                self._process.kill()
        self._forget()

    def _forget(self) -> None:
        if self._process is not None:
            self.supervisor.forget(self._process)
            self._process = None

    def _read_log(self) -> str:
        with contextlib.suppress(OSError), self.log.open("rb") as log:
            log.seek(self._log_offset)
            return log.read(_LOG_BYTES).decode("utf-8", "replace")
        return ""


def locked(path: Path, within: timedelta) -> int | None:
    """Lock a file and return its descriptor, or None if it is still locked after `within`."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    for _ in _attempts(within):
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return descriptor
    os.close(descriptor)
    return None


def _attempts(within: timedelta) -> Iterator[None]:
    deadline = time.monotonic() + within.total_seconds()
    yield
    while time.monotonic() < deadline:
        time.sleep(0.05)
        yield
