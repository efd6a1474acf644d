"""What a distant server costs. A proxy delays each response, of MongoDB for the outbox and of Valkey for Celery.

- `distance-trips` delays responses by 100 ms, and divides each operation's median time by that. The result is the
  number of round trips that it waits for.
- `distance-commands` counts the commands that the worker sends from one `step.call` to the next, except `getMore`.
  Responses take 10 ms, so that few intervals include a periodic command. The result is the median of 20 intervals.
- `distance-idle` counts the round trips of calls to four workers that have been idle for 15 s.
- `distance-busy` gives 32 processes a backlog of 500 ms jobs, and measures the share of their time that is used.
  Responses take 10 ms, and 40 ms more after a majority write. That models a cluster across zones with jobs of 100 ms,
  slowed five times so that two cores do not limit it. Only the worker is distant.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import TYPE_CHECKING

from benchmarks.bench import Case, Outcome, Table
from benchmarks.outbox_stage import outbox_stage
from outbox_core.dev import Supervisor

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from benchmarks.bench import Bench

_APP = "benchmarks.distance_app"
_DELAYS_S = {"trips": (0.1, 0.0), "commands": (0.01, 0.0), "idle": (0.1, 0.0), "busy": (0.01, 0.04)}
_TITLES = {
    "trips": "Round trips that it waits for",
    "commands": "MongoDB commands",
    "idle": "Round trips with four idle workers",
    "busy": "Share of capacity used",
}
_PROCESSES = {"trips": (2,), "commands": (2,), "idle": (2, 2, 2, 2), "busy": (32,)}
_QUICK = (
    "Call to start",
    "The same with an ordering key",
    "Next task",
    "Last member",
    "One step.call",
    "Event to a subscribed task",
    "Tasks",
)
"""The prefixes of the figures that a quick run measures."""


class _Connection(BaseRequestHandler):
    """Forwards requests at once, and responses after a delay."""

    server: _Proxy  # type: ignore[mutable-override]
    _extra_s = 0.0

    def handle(self) -> None:
        self._responses: SimpleQueue[tuple[float, bytes] | None] = SimpleQueue()
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target)) as self._target:
            for end in (self.request, self._target):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for forward in (self._receive, self._respond):
                threading.Thread(target=forward, daemon=True).start()
            while data := self.request.recv(2**20):
                if b"writeConcern" in data:
                    self._extra_s = self.server.majority_s
                self._target.sendall(data)

    def _receive(self) -> None:
        with suppress(OSError):
            while data := self._target.recv(2**20):
                self._responses.put((time.monotonic() + self.server.trip_s + self._extra_s, data))
                self._extra_s = 0.0
        self._responses.put(None)

    def _respond(self) -> None:
        with suppress(OSError):
            while response := self._responses.get():
                time.sleep(max(0.0, response[0] - time.monotonic()))
                self.request.sendall(response[1])


class _Proxy(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 256

    def __init__(self, target: int, trip_s: float, majority_s: float) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.target = target
        self.trip_s = trip_s
        self.majority_s = majority_s


@contextmanager
def _distant(port: int, kind: str) -> Iterator[str]:
    with _Proxy(port, *_DELAYS_S[kind]) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


def measure(bench: Bench, kind: str, prefixes: Sequence[str], *, plain: bool) -> dict[str, float]:
    """Return the figures whose names have these prefixes or, without any, all figures."""
    with (
        bench.folder("distance") as folder,
        outbox_stage(folder) as stage,
        _distant(stage.broker.port if plain else stage.mongo.port, kind) as address,
        Supervisor() as supervisor,
    ):
        near = {**stage.environment, "OUTBOX_BOTS": "", **({"BENCH_PLAIN": "1"} if plain else {})}
        if kind == "commands":
            near["BENCH_LOG_COMMANDS"] = "1"
        far = {**near, "OUTBOX_MONGO_URL": f"mongodb://{address}/?directConnection=true"}
        if plain:
            far = {**near, "OUTBOX_BROKER_URL": f"redis://{address}/0"}
        for index, processes in enumerate(_PROCESSES[kind]):
            name = f"worker-{index}"
            worker = [sys.executable, "-m", "celery", "-A", _APP, "worker", f"-c{processes}", "-n", name]
            supervisor.spawn(name, worker, log=folder / f"{name}.log", env=far)
        sender = [sys.executable, "-m", _APP, kind, *prefixes]
        output = subprocess.check_output(sender, env=near if kind == "busy" else far, text=True)
        supervisor.kill_all()
    unit = 1 if kind in {"commands", "busy"} else _DELAYS_S[kind][0]
    return {name: value / unit for line in output.splitlines() for name, value in json.loads(line).items()}


def _run(kind: str, bench: Bench) -> Outcome:
    prefixes = bench.size((), _QUICK)
    ours = measure(bench, kind, prefixes, plain=False)
    theirs = {} if kind == "commands" else measure(bench, kind, prefixes, plain=True)
    text = "{:.0f}".format if kind in {"trips", "commands"} else "{:.2f}".format
    rows = [[name, text(value), text(theirs[name]) if name in theirs else ""] for name, value in ours.items()]
    return Outcome(
        {"outbox": ours, "celery": theirs}, [Table(_TITLES[kind], ("Work", "effect-outbox", "Celery"), rows)]
    )


CASES = tuple(Case(f"distance-{kind}", title, partial(_run, kind), "distance") for kind, title in _TITLES.items())
