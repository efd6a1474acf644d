"""Components of the development stack: servers and Celery processes."""

from __future__ import annotations

import contextlib
import signal
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Protocol

from outbox_core.embedded import EmbeddedServerError, Process, Supervisor

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

READY_WITHIN = timedelta(seconds=60)
PROGRAM_GRACE = timedelta(seconds=10)
QUIET = timedelta(seconds=4)
"""A shutdown that takes longer than this calls `on_long_stop`."""
_LOG_BYTES = 64 * 1024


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
