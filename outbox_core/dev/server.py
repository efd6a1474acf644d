"""Base class for embedded servers: folder locking, port selection, start and stop."""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import socket
from abc import ABC, abstractmethod
from datetime import timedelta
from typing import TYPE_CHECKING, Self

from outbox_core.dev.supervisor import EmbeddedServerError, Process, Supervisor, wait_for
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from pathlib import Path
    from types import TracebackType

HOST = "127.0.0.1"
START_WITHIN = timedelta(seconds=60)
STOP_GRACE = timedelta(seconds=20)

_FOLDER_FREE_WITHIN = timedelta(seconds=10)
"""How long to wait for a server to exit after its parent was killed."""

_PORT_ATTEMPTS = 5

# Below the ephemeral range, so an outgoing connection cannot take the port between restarts.
_LOWEST_PORT = 20_000
_PORTS = 12_000


class EmbeddedServer(ABC):
    """An embedded server. Use it as a context manager, or call `start` and `stop`.

    The folder keeps its data, port, lock and log across restarts. The server process holds the lock, so it is released
    exactly when the server exits.
    """

    name: str

    def __init__(self, folder: Path, supervisor: Supervisor | None) -> None:
        self.folder = folder.absolute()
        self._supervisor = supervisor or Supervisor()
        self._owns_supervisor = supervisor is None
        self._process: Process | None = None
        self._port: int | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    @property
    @abstractmethod
    def url(self) -> str:
        """The connection URL. Raises EmbeddedServerError before the first start."""

    @property
    def port(self) -> int:
        """The TCP port on 127.0.0.1. Raises EmbeddedServerError before the first start."""
        if self._port is None:
            raise EmbeddedServerError(f"{self.name} was not started")
        return self._port

    @property
    def pid(self) -> int:
        """The server's process id. Raises EmbeddedServerError while it is not started."""
        if self._process is None:
            raise EmbeddedServerError(f"{self.name} is not started")
        return self._process.pid

    @property
    def log(self) -> Path:
        """The log file, appended to across restarts."""
        return self.folder / f"{self.name}.log"

    @property
    def running(self) -> bool:
        """Whether the server is running."""
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the server, unless it is running, and wait until it is ready.

        Raises:
            EmbeddedServerError: the program is missing, the folder is in use or not writable, or startup failed.
                No process is left running.
        """
        if self.running:
            return
        self.kill()  # Clean up after a server that exited unexpectedly.
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            argv = self._prepare()
            for _ in range(_PORT_ATTEMPTS):
                if self._started(argv):
                    return
        except OSError as error:
            self.kill()
            raise EmbeddedServerError(f"{self.name} cannot use {self.folder}: {error}") from error
        except BaseException:
            self.kill()
            raise
        raise EmbeddedServerError(f"{self.name} found no free port in {_PORT_ATTEMPTS} attempts")

    def stop(self) -> None:
        """Send SIGTERM, then SIGKILL after the grace period. Keeps the data. Idempotent."""
        self._end(kill=False)

    def kill(self) -> None:
        """Send SIGKILL to simulate a crash. `start` reuses the port and data."""
        self._end(kill=True)

    @abstractmethod
    def _prepare(self) -> list[str]:
        """Prepare the folder and return the command line without the port."""

    @abstractmethod
    def _port_arguments(self, port: int) -> list[str]:
        """Return the arguments that set the port."""

    @abstractmethod
    def _await_ready(self, process: Process) -> None:
        """Wait until the server is ready, or raise EmbeddedServerError."""

    def _explain_exit(self, code: int) -> str | None:
        """Return the meaning of an exit code, or None if unknown."""
        del code
        return None

    def _started(self, argv: list[str]) -> bool:
        """Start the server. Return False if another process bound the chosen port first."""
        with _FolderLock(self.folder) as lock_fd:
            # Choose under the lock, when the folder's previous server has released its port.
            self._port = self._choose_port()
            self._process = self._supervisor.spawn(
                self.name,
                [*argv, *self._port_arguments(self._port)],
                log=self.log,
                stop_grace=STOP_GRACE,
                pass_fds=(lock_fd,),
            )
        try:
            self._await_ready(self._process)
        except OutboxError as error:
            code = self._process.poll()
            taken = code is not None and not _is_free(self.port)
            self.kill()
            if taken:
                return False
            meaning = None if code is None else self._explain_exit(code)
            if meaning is not None:
                raise EmbeddedServerError(f"{self.name} exited with code {code}: {meaning}; see {self.log}") from error
            raise EmbeddedServerError(str(error)) from error
        return True

    def _end(self, *, kill: bool) -> None:
        process = self._process
        if process is not None:
            if kill:
                process.kill()
            else:
                process.stop()
            self._supervisor.forget(process)
            self._process = None
        if self._owns_supervisor:
            self._supervisor.stop_all()

    def _choose_port(self) -> int:
        """Return the previous port if it is free; otherwise pick and save a new one."""
        port_file = self.folder / "port"
        with contextlib.suppress(OSError, ValueError):
            port = int(port_file.read_text("ascii"))
            if 0 < port < 2**16 and _is_free(port):
                return port
        port = _LOWEST_PORT + secrets.randbelow(_PORTS)
        while not _is_free(port):
            port = _LOWEST_PORT + secrets.randbelow(_PORTS)
        port_file.write_text(f"{port}\n", "ascii")
        return port


class _FolderLock:
    """Lock the folder and yield the descriptor for the server to inherit."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._fd = -1

    def __enter__(self) -> int:
        self._fd = os.open(self._folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        if not wait_for(self._try_lock, _FOLDER_FREE_WITHIN):
            os.close(self._fd)
            raise EmbeddedServerError(f"{self._folder} is in use by another running server")
        return self._fd

    def __exit__(self, *_: object) -> None:
        # The server's inherited descriptor keeps the lock held.
        os.close(self._fd)

    def _try_lock(self) -> bool:
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


def port_is_open(port: int) -> bool:
    """Return whether the port accepts connections. Cheaper than connecting with a driver."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((HOST, port)) == 0


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        # Ignore connections in TIME_WAIT, as the servers do.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True
