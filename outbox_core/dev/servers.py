"""Embedded MongoDB, Redis-compatible and PostgreSQL servers."""

from __future__ import annotations

import contextlib
import os
import pwd
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from abc import ABC, abstractmethod
from datetime import timedelta
from types import MappingProxyType
from typing import TYPE_CHECKING, ClassVar, Self

from outbox_core.dev.programs import (
    DEFAULT_MONGODB,
    check_mongod,
    find_mongod,
    find_postgres,
    find_redis,
    mongod_environment,
    runnable,
)
from outbox_core.dev.supervisor import EmbeddedServerError, Process, Supervisor, lock_file
from outbox_core.errors import OutboxError
from outbox_core.operations.health.store.deployment import await_primary

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path


HOST = "127.0.0.1"
START_WITHIN = timedelta(seconds=60)
STOP_GRACE = timedelta(seconds=20)

_FOLDER_FREE_WITHIN = timedelta(seconds=10)
"""How long to wait for a server to exit after its parent was killed."""

_PORT_ATTEMPTS = 5

# Below the ephemeral range, so an outgoing connection cannot take the port between restarts.
_LOWEST_PORT = 20_000
_PORTS = 12_000

CACHE_GB = 0.25
"""Without a limit mongod takes half the machine's memory."""

OPLOG_MB = 64

# After a port change, mongod spends 30 s looking for itself on the old port if something there accepts connections but
# never responds.
_PRIMARY_WITHIN = timedelta(seconds=90)

_SERIES_BY_ENGINE = {"WiredTiger 10.0.": "6.0", "WiredTiger 11.2.": "7.0", "WiredTiger 11.3.": "8.0"}
"""The MongoDB release series for each storage engine version that a data folder can record."""


_PING_TIMEOUT_S = 0.3
_REPLY_BYTES = 16_384

_ERROR_TAIL_CHARS = 300

# A Python script that runs a command as another user. That user may be unable to reach the data folder, as under /root,
# so on Linux the command finds it through an open descriptor.
_AS_USER = """
import os, sys
_, uid, gid, data, *argv = sys.argv
descriptor = os.open(data, os.O_RDONLY)
os.set_inheritable(descriptor, True)
reachable = f"/proc/self/fd/{descriptor}" if sys.platform == "linux" else data
os.chdir("/")
os.setgroups([])
os.setgid(int(gid))
os.setuid(int(uid))
os.execv(argv[0], [reachable if word == data else word for word in argv])
"""


class EmbeddedServer(ABC):
    """An embedded server. Use it as a context manager, or call `start` and `stop`.

    The folder keeps its data, port, lock and log across restarts. The server process holds the lock, so it is released
    exactly when the server exits.
    """

    name: str
    _stop_signal = signal.SIGTERM
    _exit_meanings: ClassVar[Mapping[int, str]] = {}

    def __init__(self, folder: Path, supervisor: Supervisor | None) -> None:
        self.folder = folder.absolute()
        self._supervisor = supervisor or Supervisor()
        self._owns_supervisor = supervisor is None
        self._process: Process | None = None
        self._port: int | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc: object) -> None:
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

    def _environment(self) -> Mapping[str, str]:
        return os.environ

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
        """Shut down cleanly, or send SIGKILL after the grace period. Keeps the data. Idempotent."""
        self._end(kill=False)

    def kill(self) -> None:
        """Send SIGKILL to simulate a crash. `start` reuses the port and data."""
        self._end(kill=True)

    @abstractmethod
    def _prepare(self) -> list[str]:
        """Prepare the folder and return the command line without the port."""

    @abstractmethod
    def _await_ready(self, process: Process) -> None:
        """Wait until the server is ready, or raise EmbeddedServerError."""

    def _port_arguments(self, port: int) -> list[str]:
        return ["--port", str(port)]

    def _started(self, argv: list[str]) -> bool:
        """Start the server. Return False if another process bound the chosen port first."""
        lock_fd = lock_file(self.folder / "lock", _FOLDER_FREE_WITHIN)
        if lock_fd is None:
            raise EmbeddedServerError(f"{self.folder} is in use by another running server")
        try:
            # Choose under the lock, when the folder's previous server has released its port.
            self._port = self._choose_port()
            self._process = self._supervisor.spawn(
                self.name,
                [*argv, *self._port_arguments(self._port)],
                env=self._environment(),
                log=self.log,
                stop_grace=STOP_GRACE,
                stop_signal=self._stop_signal,
                pass_fds=(lock_fd,),
            )
        finally:
            os.close(lock_fd)  # The server's inherited descriptor keeps the lock held.
        try:
            self._await_ready(self._process)
        except OutboxError as error:
            code = self._process.poll()
            taken = code is not None and not _is_free(self.port)
            self.kill()
            if taken:
                return False
            meaning = None if code is None else self._exit_meanings.get(code)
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


class EmbeddedMongo(EmbeddedServer):
    """A single-member replica set stored in a folder."""

    name = "mongod"
    _exit_meanings: ClassVar[Mapping[int, str]] = {
        48: "its port is taken",
        62: "its data was written by another version of MongoDB; put that version on PATH, or remove mongod from PATH",
        100: "its folder is in use by another mongod, or contains unreadable data",
    }

    def __init__(
        self,
        folder: Path,
        *,
        replica_set: str = "outbox",
        extra_parameters: Mapping[str, str] = MappingProxyType({}),
        oplog_mb: int = OPLOG_MB,
        supervisor: Supervisor | None = None,
    ) -> None:
        """Configure the server without starting it.

        Args:
            folder: directory for data and logs; created if missing.
            replica_set: replica set name; cannot change once the folder contains data.
            extra_parameters: server parameters, as `--setParameter name=value`.
            oplog_mb: the size of the oplog.
            supervisor: runs the process; None creates a new supervisor.
        """
        super().__init__(folder, supervisor)
        self.replica_set = replica_set
        self.extra_parameters = dict(extra_parameters)
        self.oplog_mb = oplog_mb

    @property
    def url(self) -> str:
        """The connection string, with the replica set's name."""
        return f"mongodb://{HOST}:{self.port}/?replicaSet={self.replica_set}"

    def _environment(self) -> Mapping[str, str]:
        return mongod_environment()

    def _prepare(self) -> list[str]:
        data = self.folder / "data"
        program = runnable(find_mongod(_series_of(data)), self.folder)
        check_mongod(program)
        data.mkdir(exist_ok=True)
        parameters = {"diagnosticDataCollectionEnabled": "false", **self.extra_parameters}
        return [
            str(program),
            *("--dbpath", str(data)),
            *("--replSet", self.replica_set),
            *("--bind_ip", HOST),
            "--nounixsocket",
            *("--wiredTigerCacheSizeGB", str(CACHE_GB)),
            *("--oplogSize", str(self.oplog_mb)),
            *(word for name, value in parameters.items() for word in ("--setParameter", f"{name}={value}")),
        ]

    def _await_ready(self, process: Process) -> None:
        # Wait for the port first: the driver takes 0.5 s to retry a refused connection.
        process.await_ready(lambda: port_is_open(self.port), START_WITHIN)
        await_primary(
            HOST,
            self.port,
            replica_set=self.replica_set,
            within=_PRIMARY_WITHIN,
            pid=process.pid,
            alive=lambda: process.poll() is None,
        )


def _series_of(data: Path) -> str:
    """Return the MongoDB release series that created a data folder: 8.0 cannot open the files of 6.0."""
    try:
        engine = (data / "WiredTiger").read_text("ascii", "replace")
    except FileNotFoundError:
        return DEFAULT_MONGODB
    return next((series for name, series in _SERIES_BY_ENGINE.items() if name in engine), DEFAULT_MONGODB)


class EmbeddedRedis(EmbeddedServer):
    """A valkey-server or redis-server in a folder."""

    name = "redis"

    def __init__(self, folder: Path, *, persistence: bool = False, supervisor: Supervisor | None = None) -> None:
        """Configure the server without starting it.

        Args:
            folder: directory for data and logs; created if missing.
            persistence: keep the data across restarts, in an append-only file.
            supervisor: runs the process; None creates a new supervisor.
        """
        super().__init__(folder, supervisor)
        self.persistence = persistence

    @property
    def url(self) -> str:
        """The connection string of database 0."""
        return f"redis://{HOST}:{self.port}/0"

    def restart(self) -> None:
        """Restart on the same port. Without persistence, all data is lost."""
        self.stop()
        self.start()

    def _prepare(self) -> list[str]:
        data = self.folder / "data"
        data.mkdir(exist_ok=True)
        return [
            str(runnable(find_redis(), self.folder)),
            *("--bind", HOST),
            *("--dir", str(data)),
            *("--save", ""),
            *("--appendonly", "yes" if self.persistence else "no"),
            *("--daemonize", "no"),
        ]

    def _await_ready(self, process: Process) -> None:
        process.await_ready(lambda: _redis_is_ready(self.port, process.pid), START_WITHIN)


def _redis_is_ready(port: int, pid: int) -> bool:
    """Return whether the server on `port` has process id `pid` and has loaded its data."""
    try:
        with socket.create_connection((HOST, port), timeout=_PING_TIMEOUT_S) as connection:
            connection.sendall(b"PING\r\n")
            if not connection.recv(_REPLY_BYTES).startswith(b"+PONG"):
                return False  # The response is -LOADING during startup.
            connection.sendall(b"INFO server\r\n")
            # A partial read only causes another poll.
            return f"process_id:{pid}\r\n".encode("ascii") in connection.recv(_REPLY_BYTES)
    except OSError:
        return False


class EmbeddedPostgres(EmbeddedServer):
    """A PostgreSQL server in a folder. It refuses to run as root, so root runs it as `nobody`."""

    name = "postgres"
    _stop_signal = signal.SIGINT  # After SIGTERM, it would wait for its clients to disconnect.

    def __init__(
        self, folder: Path, *, extra_parameters: Mapping[str, str] | None = None, supervisor: Supervisor | None = None
    ) -> None:
        super().__init__(folder, supervisor)
        self._parameters = {"listen_addresses": HOST, "unix_socket_directories": "", **(extra_parameters or {})}
        self._data = self.folder / "data"

    @property
    def url(self) -> str:
        """The superuser's connection string."""
        return f"postgresql://postgres@{HOST}:{self.port}/postgres"

    @contextlib.contextmanager
    def temporary_database(self) -> Iterator[str]:
        """Create an empty database and yield its URL. Afterwards, drop it, even if clients are still connected."""
        programs = find_postgres().parent
        name = f"test_{secrets.token_hex(8)}"
        _run("createdb", [programs / "createdb", f"--maintenance-db={self.url}", name])
        try:
            yield f"{self.url.removesuffix('postgres')}{name}"
        finally:
            _run("dropdb", [programs / "dropdb", f"--maintenance-db={self.url}", "--force", name])

    def _prepare(self) -> list[str]:
        programs = find_postgres().parent
        if not self._data.exists():
            # Rename it when complete, so that an interrupted initdb is repeated.
            new = self.folder / "new"
            shutil.rmtree(new, ignore_errors=True)
            new.mkdir()
            letters = "--lc-ctype=en_US.UTF-8" if sys.platform == "darwin" else "--lc-ctype=C.UTF-8"
            options = ("--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", letters, "--no-sync")
            _run("initdb", [*_without_root(new), programs / "initdb", *options, new])
            new.rename(self._data)
        settings = [f"--{name}={value}" for name, value in self._parameters.items()]
        return [*_without_root(self._data), str(programs / "postgres"), "-D", str(self._data), *settings]

    def _port_arguments(self, port: int) -> list[str]:
        return ["-p", str(port)]

    def _await_ready(self, process: Process) -> None:
        def is_ready() -> bool:
            try:
                words = (self._data / "postmaster.pid").read_text("utf-8").split()
            except FileNotFoundError:
                return False
            return words[:1] == [str(process.pid)] and words[-1] == "ready"

        process.await_ready(is_ready, START_WITHIN)


def _without_root(data: Path) -> list[str]:
    """As root, give a data folder to `nobody`, and return the words that run a command as that user."""
    if os.geteuid() != 0:
        return []
    nobody = pwd.getpwnam("nobody")
    os.chown(data, nobody.pw_uid, nobody.pw_gid)
    return [sys.executable, "-I", "-c", _AS_USER, str(nobody.pw_uid), str(nobody.pw_gid), str(data)]


def _run(name: str, argv: Sequence[str | Path]) -> None:
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if result.returncode:
        raise EmbeddedServerError(f"{name} failed: {' '.join(result.stderr.split())[-_ERROR_TAIL_CHARS:]}")
