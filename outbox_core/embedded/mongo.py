"""An embedded mongod, run as a single-member replica set to support transactions."""

from __future__ import annotations

from datetime import timedelta
from types import MappingProxyType
from typing import TYPE_CHECKING

from outbox_core.adapters.mongo.replica_set import await_primary
from outbox_core.embedded.programs import DEFAULT_MONGODB, check_mongod, find_mongod, runnable
from outbox_core.embedded.server import HOST, START_WITHIN, EmbeddedServer, port_is_open

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from outbox_core.embedded.supervisor import Process, Supervisor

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
