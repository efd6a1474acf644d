"""Run child processes and stop them in reverse order, however the parent exits."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Self

from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from types import FrameType


STOP_GRACE = timedelta(seconds=10)
"""Default time between SIGTERM and SIGKILL."""


_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_POLL_S = 0.02
_TAIL_LINES = 5
_TAIL_BYTES = 8_192

_WATCHDOG = Path(__file__).with_name("watchdog.py")
# Isolated mode without site-packages starts in milliseconds, whatever is installed.
_WATCHDOG_ARGV = (sys.executable, "-I", "-S", str(_WATCHDOG))


class EmbeddedServerError(OutboxError):
    """A program is missing, failed to start or exited unexpectedly."""


class Process:
    """A child process in its own session, so Ctrl-C in the terminal does not reach it.

    Created by `Supervisor.spawn`. Thread-safe.
    """

    def __init__(
        self,
        name: str,
        popen: subprocess.Popen[bytes],
        log: Path,
        stop_grace: timedelta,
        stop_signal: signal.Signals = signal.SIGTERM,
    ) -> None:
        self.name = name
        self.log = log
        """The file that receives stdout and stderr."""
        self.stop_grace = stop_grace
        self._stop_signal = stop_signal
        self._popen = popen
        self._group_killed = False

    @property
    def pid(self) -> int:
        """The process id of the program itself, not of a wrapper."""
        return self._popen.pid

    def poll(self) -> int | None:
        """Return the exit code, -N if signal N ended it, or None while it runs."""
        code = self._popen.poll()
        if code is not None and not self._group_killed:
            self._group_killed = True
            self._kill_group()
        return code

    def ended_within(self, within: timedelta) -> bool:
        """Wait for the process to exit and return whether it did in time."""
        return wait_for(lambda: self.poll() is not None, within)

    def await_ready(self, ready: Callable[[], bool], within: timedelta) -> None:
        """Wait until `ready` returns true.

        Raises:
            EmbeddedServerError: the program exited or `within` elapsed. The message includes
                the last lines of the log. The program is not stopped.
        """
        if not wait_for(lambda: self.poll() is not None or ready(), within):
            raise EmbeddedServerError(
                f"{self.name} was not ready within {within.total_seconds():g} s; "
                f"its log {self.log} ends: {self.log_tail()}"
            )
        code = self.poll()
        if code is not None:
            raise EmbeddedServerError(
                f"{self.name} exited with code {code} before it was ready; its log {self.log} ends: {self.log_tail()}"
            )

    def log_tail(self) -> str:
        """Return the end of the log as one line."""
        with contextlib.suppress(OSError), self.log.open("rb") as log:
            log.seek(0, os.SEEK_END)
            log.seek(max(0, log.tell() - _TAIL_BYTES))
            lines = log.read().decode("utf-8", "replace").splitlines()
            return " | ".join(lines[-_TAIL_LINES:]) or "(empty)"
        return "(unreadable)"

    def signal(self, number: signal.Signals) -> None:
        """Signal the process but not its group. Does nothing if it has exited."""
        self._popen.send_signal(number)

    def stop(self) -> int:
        """Send the stop signal, then SIGKILL after `stop_grace`, and return the exit code. Idempotent."""
        self.signal(self._stop_signal)
        if not self.ended_within(self.stop_grace):
            return self.kill()
        return self._exit_code()

    def kill(self) -> int:
        """Send SIGKILL to the process group and return the exit code."""
        if self.poll() is None:
            self._kill_group()
        return self._exit_code()

    def _exit_code(self) -> int:
        self._popen.wait()
        code = self.poll()
        if code is None:
            raise EmbeddedServerError(f"{self.name} ({self.pid}) cannot be stopped")
        return code

    def _kill_group(self) -> None:
        # Descendants, such as a killed worker's pool, can outlive the process.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)


class Supervisor:
    """A context manager that stops its child processes on exit.

    A watchdog process, started with the first child, stops them if the parent is killed. Do not share a supervisor
    across a fork: the inherited pipe would keep the watchdog waiting.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._processes: list[Process] = []
        self._watchdog: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop_all()

    @property
    def processes(self) -> tuple[Process, ...]:
        """The tracked children in start order, including any that crashed."""
        return tuple(self._processes)

    def dead(self) -> tuple[Process, ...]:
        """Return the children that exited unexpectedly, in start order."""
        return tuple(process for process in self.processes if process.poll() is not None)

    def spawn(  # noqa: PLR0913 - keyword options
        self,
        name: str,
        argv: Sequence[str | Path],
        *,
        log: Path,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        stop_grace: timedelta = STOP_GRACE,
        stop_signal: signal.Signals = signal.SIGTERM,
        pass_fds: Sequence[int] = (),
    ) -> Process:
        """Start a program without waiting. Use `Process.await_ready` to wait for it.

        Args:
            name: the name used in messages.
            argv: the program, by path or by a name on PATH, and its arguments.
            log: stdout and stderr are appended here; its folder must exist.
            env: the complete environment; None inherits it.
            cwd: the working directory; None inherits it.
            stop_grace: time between `stop_signal` and SIGKILL.
            stop_signal: the signal that asks the program to exit.
            pass_fds: file descriptors to inherit.

        Raises:
            EmbeddedServerError: the program does not exist, or the log cannot be written.
        """
        path = (env if env is not None else os.environ).get("PATH")
        if shutil.which(str(argv[0]), path=path) is None:
            raise EmbeddedServerError(f"{name} cannot be started: no program {argv[0]}")
        with self._lock:
            stream_fd = self._watchdog_stream()
            grace_ms = str(round(stop_grace / timedelta(milliseconds=1)))
            try:
                with log.open("ab") as output:
                    popen = subprocess.Popen(  # Reaped by `Process.stop`.
                        [*_WATCHDOG_ARGV, "run", str(stream_fd), grace_ms, str(stop_signal.value), *map(str, argv)],
                        stdin=subprocess.DEVNULL,
                        stdout=output,
                        stderr=subprocess.STDOUT,
                        env=env,
                        cwd=cwd,
                        start_new_session=True,
                        pass_fds=(stream_fd, *pass_fds),
                    )
            except OSError as error:
                raise EmbeddedServerError(f"{name} cannot be started: {error}") from error
            process = Process(name, popen, log, stop_grace, stop_signal)
            self._processes.append(process)
            return process

    def forget(self, process: Process) -> None:
        """Stop tracking a child that has exited. Idempotent.

        Raises:
            EmbeddedServerError: the child is still running.
        """
        if process.poll() is None:
            raise EmbeddedServerError(f"{process.name} is still running")
        with self._lock:
            if process not in self._processes:
                return
            self._processes.remove(process)
            if self._watchdog is not None and self._watchdog.stdin is not None:
                # The next spawn detects a killed watchdog.
                with contextlib.suppress(BrokenPipeError):
                    os.write(self._watchdog.stdin.fileno(), f"gone {process.pid}\n".encode("ascii"))

    def stop_all(self) -> None:
        """Stop the children in reverse order, then the watchdog. Idempotent.

        If interrupted, the remaining children are left to `kill_all`, or to the watchdog when this process exits.
        """
        for process in reversed(self.processes):
            process.stop()
            self.forget(process)
        with self._lock:
            if self._watchdog is not None:
                if self._watchdog.stdin is not None:
                    self._watchdog.stdin.close()
                self._watchdog.wait()
                self._watchdog = None

    def kill_all(self) -> None:
        """Send SIGKILL to every child. Idempotent."""
        for process in reversed(self.processes):
            process.kill()
            self.forget(process)

    def _watchdog_stream(self) -> int:
        """Return the pipe on which children register, starting the watchdog if needed."""
        if self._watchdog is not None and self._watchdog.poll() is not None:
            raise EmbeddedServerError("the watchdog was killed: stop all processes and restart")
        if self._watchdog is None:
            self._watchdog = subprocess.Popen(
                [*_WATCHDOG_ARGV, "watch"],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",  # Do not keep a removable directory in use.
                start_new_session=True,
            )
        if self._watchdog.stdin is None:
            raise EmbeddedServerError("the watchdog has no input pipe")
        return self._watchdog.stdin.fileno()


def wait_for(condition: Callable[[], bool], within: timedelta) -> bool:
    """Poll until the condition is true. Return False on timeout."""
    deadline = time.monotonic() + within.total_seconds()
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True


def lock_file(path: Path, within: timedelta) -> int | None:
    """Lock a file and return its descriptor, or None if it is still locked after `within`."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)

    def try_lock() -> bool:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    if wait_for(try_lock, within):
        return descriptor
    os.close(descriptor)
    return None


class StopRequested(BaseException):
    """A stop signal was received. Not an Exception, so error handlers do not catch it."""


@contextlib.contextmanager
def stop_signals() -> Iterator[None]:
    """Raise StopRequested on each signal: the first starts a shutdown and the next interrupts it."""

    def on_signal(_number: int, _frame: object) -> None:
        raise StopRequested

    with _handled_by(on_signal):
        yield


@contextlib.contextmanager
def undisturbed() -> Iterator[None]:
    """Ignore stop signals during a short critical section."""
    with _handled_by(signal.SIG_IGN):
        yield


@contextlib.contextmanager
def _handled_by(handler: Callable[[int, FrameType | None], object] | signal.Handlers) -> Iterator[None]:
    previous = {number: signal.signal(number, handler) for number in _SIGNALS}
    try:
        yield
    finally:
        for number, original in previous.items():
            signal.signal(number, original)
