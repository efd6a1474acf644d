"""Temporal, on its development server. Only the case `steps-temporal` runs it.

The server is the `temporal` command on PATH, which the benchmark does not install.
It listens only on the loopback interface, has no UI, and keeps its data in a SQLite file.
Its check for new versions is off, and a task queue has one partition.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.contestant import Facts, Unavailable
from benchmarks.peers.peer import Peer, versions
from outbox_core.dev.servers import HOST, START_WITHIN, EmbeddedServer, port_is_open

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.dev import Process

CAVEAT = "Temporal runs on its development server, one process with a SQLite file. That is not a production cluster."

_HOME = Path(__file__).parent
_SETTINGS = (
    "frontend.enableServerVersionCheck=false",
    # With several partitions, a task can wait in one that no worker is polling.
    "matching.numTaskqueueReadPartitions=1",
    "matching.numTaskqueueWritePartitions=1",
)


def find_temporal() -> str:
    """Return the path of the `temporal` command. Raises Unavailable if there is none."""
    if program := shutil.which("temporal"):
        return program
    raise Unavailable("the `temporal` command is not on PATH")


def _server_version() -> str:
    output = subprocess.check_output([find_temporal(), "--version"], text=True)
    found = re.search(r"Server (\d+(?:\.\d+)+)", output)
    return found[1] if found else output.strip()


class DevelopmentServer(EmbeddedServer):
    """A private `temporal server start-dev`."""

    name = "temporal"

    @property
    def url(self) -> str:
        """The address for a client."""
        return f"{HOST}:{self.port}"

    def _environment(self) -> Mapping[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TEMPORAL_")}
        return inherited | {"TEMPORAL_VERSION_CHECK_DISABLED": "1"}

    def _prepare(self) -> list[str]:
        options = ["--headless", "--ip", HOST, "--db-filename", str(self.folder / "temporal.db")]
        settings = [f"--dynamic-config-value={setting}" for setting in _SETTINGS]
        return [find_temporal(), "server", "start-dev", *options, *settings]

    def _await_ready(self, process: Process) -> None:
        process.await_ready(partial(port_is_open, self.port), START_WITHIN)


class Temporal(Peer):
    """Worker processes with default settings that take workflows from one task queue."""

    def __init__(self, name: str, *, local: bool) -> None:
        """A step is an activity, or a local activity if `local` is true."""
        super().__init__(name, _HOME)
        self._local = local

    def _facts(self) -> Facts:
        steps = "local activities, which are stored together" if self._local else "activities, each stored by itself"
        return Facts(
            version=f"{versions(_HOME, 'temporalio')}; Temporal development server {_server_version()}",
            durability="a SQLite file with the development server's default settings",
            batching=f"each workflow is started by its own request; steps are {steps}",
            notes=CAVEAT,
        )

    def _settings(self) -> Mapping[str, str]:
        return {"BENCH_LOCAL_ACTIVITIES": "1"} if self._local else {}

    def _server(self, folder: Path) -> DevelopmentServer:
        return DevelopmentServer(folder, None)

    def _workers(self, processes: int) -> Sequence[Sequence[str]]:
        return [(str(_HOME / "worker.py"),)] * processes


VARIANTS = (Temporal("temporal", local=False), Temporal("temporal-local", local=True))
