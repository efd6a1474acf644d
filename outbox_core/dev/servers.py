"""Embedded MongoDB, Redis-compatible and PostgreSQL servers."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
from datetime import timedelta
from types import MappingProxyType
from typing import TYPE_CHECKING

from outbox_core.dev.programs import DEFAULT_MONGODB, check_mongod, find_mongod, find_postgres, find_redis, runnable
from outbox_core.dev.server import HOST, START_WITHIN, EmbeddedServer, port_is_open
from outbox_core.dev.supervisor import EmbeddedServerError
from outbox_core.stores.mongo.replica_set import await_primary

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from outbox_core.dev.supervisor import Process, Supervisor


CACHE_GB = 0.25
"""Without a limit mongod takes half the machine's memory."""

OPLOG_MB = 64

# After a port change, mongod spends 30 s looking for itself on the old port if something there accepts connections but
# never responds.
_PRIMARY_WITHIN = timedelta(seconds=90)

_SERIES_BY_ENGINE = {"WiredTiger 10.0.": "6.0", "WiredTiger 11.2.": "7.0", "WiredTiger 11.3.": "8.0"}

_EXITS = {
    48: "its port is taken",
    62: "its data was written by another version of MongoDB; put that version on PATH, or remove mongod from PATH",
    100: "its folder is in use by another mongod, or contains unreadable data",
}

_PING_TIMEOUT_S = 0.3
_REPLY_BYTES = 16_384

_AS_USER = (
    "import os, sys; _, uid, gid, *argv = sys.argv; os.chdir('/'); "
    "os.setgroups([]); os.setgid(int(gid)); os.setuid(int(uid)); os.execv(argv[0], argv)"
)


class EmbeddedMongo(EmbeddedServer):
    """A single-member replica set stored in a folder."""

    name = "mongod"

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

    def _port_arguments(self, port: int) -> list[str]:
        return ["--port", str(port)]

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

    def _explain_exit(self, code: int) -> str | None:
        return _EXITS.get(code)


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

    def _port_arguments(self, port: int) -> list[str]:
        return ["--port", str(port)]

    def _await_ready(self, process: Process) -> None:
        process.await_ready(lambda: _is_ready(self.port, process.pid), START_WITHIN)


def _is_ready(port: int, pid: int) -> bool:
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
    """A PostgreSQL server in a folder.

    PostgreSQL refuses to run as root, so root runs it as `nobody`, who must be able to reach the folder.
    """

    name = "postgres"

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

    def stop(self) -> None:
        """Shut down cleanly, without waiting for clients to disconnect."""
        if self._process is not None:
            self._process.signal(signal.SIGINT)
        super().stop()

    def _prepare(self) -> list[str]:
        programs, as_user, owner = find_postgres().parent, [], (-1, -1)
        if os.geteuid() == 0:
            owner = pwd.getpwnam("nobody")[2:4]
            as_user = [sys.executable, "-I", "-c", _AS_USER, *map(str, owner)]
            self.folder.chmod(self.folder.stat().st_mode | 0o011)
        if not self._data.exists():
            # Rename it when complete, so that an interrupted initdb is repeated.
            new = self.folder / "new"
            shutil.rmtree(new, ignore_errors=True)
            new.mkdir()
            os.chown(new, *owner)
            options = ("--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
            result = subprocess.run(
                [*as_user, programs / "initdb", *options, new], capture_output=True, text=True, check=False
            )
            if result.returncode:
                raise EmbeddedServerError(f"initdb failed: {' '.join(result.stderr.split())[-300:]}")
            new.rename(self._data)
        settings = [f"--{name}={value}" for name, value in self._parameters.items()]
        return [*as_user, str(programs / "postgres"), "-D", str(self._data), *settings]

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
