"""An embedded Redis-compatible broker, without persistence by default."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

from outbox_core.embedded.programs import find_redis, runnable
from outbox_core.embedded.server import HOST, START_WITHIN, EmbeddedServer

if TYPE_CHECKING:
    from pathlib import Path

    from outbox_core.embedded.supervisor import Process, Supervisor

_PING_TIMEOUT_S = 0.3
_REPLY_BYTES = 16_384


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
