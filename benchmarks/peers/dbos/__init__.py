"""DBOS, on PostgreSQL. Its job is a workflow of steps, so only the case `steps-dbos` runs it.

Without a Conductor key, an enterprise feature or an OTLP endpoint, it connects only to its database.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.contestant import Facts
from benchmarks.peers.inside import CHUNK
from benchmarks.peers.peer import Peer, versions
from benchmarks.peers.postgres import DURABILITY, Postgres, postgres_version

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_HOME = Path(__file__).parent


class Dbos(Peer):
    """Worker processes that take workflows from one queue and run them in threads."""

    def __init__(self, name: str, processes: int = 0, connections: int | None = None, **queue: float) -> None:
        """`processes` overrides the case's number. `queue` has the options of `DBOS.register_queue`."""
        super().__init__(name, _HOME)
        self._processes = processes
        self._connections = connections
        self._queue = queue

    def _facts(self) -> Facts:
        return Facts(
            version=f"{versions(_HOME, 'dbos', 'psycopg')}; PostgreSQL {postgres_version()}",
            durability=DURABILITY,
            batching=f"enqueued by {CHUNK:,} in a transaction; each step is written by itself",
            notes=f"queue options: {self._queue or 'the defaults'}",
        )

    def _settings(self) -> Mapping[str, str]:
        return {"BENCH_QUEUE": json.dumps(self._queue), "BENCH_CONNECTIONS": json.dumps(self._connections)}

    def _server(self, folder: Path) -> Postgres:
        return Postgres(folder)

    def _announcements(self, processes: int) -> int:
        return self._processes or processes

    def _workers(self, processes: int) -> Sequence[Sequence[str]]:
        return [(str(_HOME / "worker.py"),)] * self._announcements(processes)


VARIANTS = (
    Dbos("dbos"),
    Dbos("dbos-tuned", processes=1, connections=12, polling_interval_sec=0.02, worker_concurrency=48),
)
"""The second has the fastest settings that were found for two cores."""
