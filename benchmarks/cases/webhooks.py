"""How quickly one worker sends a backlog to one quick endpoint on loopback, and with how many MongoDB commands."""

from __future__ import annotations

import base64
import json
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.figures import number
from benchmarks.outbox_stage import SUBSCRIPTION, OutboxStage, outbox_stage, tenant_names
from outbox_core.common.handlers import load_bots

_SETTINGS = {
    "bots": "outbox_core.webhook",
    "webhook_allow_private": "127.0.0.1",
    "webhook_secrets": json.dumps({"bench": "whsec_" + base64.b64encode(bytes(32)).decode()}),
}
_TIMEOUT_S = 60


def _measure(stage: OutboxStage, processes: int, count: int) -> dict[str, float]:
    arrived = threading.Semaphore(0)

    class Endpoint(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response_only(HTTPStatus.NO_CONTENT)
            self.end_headers()
            arrived.release()

    def await_deliveries(wanted: int) -> None:
        if not all(arrived.acquire(timeout=_TIMEOUT_S) for _ in range(wanted)):
            raise TimeoutError(f"no delivery arrived for {_TIMEOUT_S} s")

    with ThreadingHTTPServer(("127.0.0.1", 0), Endpoint) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            given = {"url": f"http://127.0.0.1:{server.server_port}", "secret": "bench"}
            stage.outbox.subscribe(tenant_names(1)[0], SUBSCRIPTION, "webhook", vars=given)
            stage.append(0, count + 1)
            stage.start_worker(processes)
            await_deliveries(1)
            before = stage.observer.counts()
            began = time.monotonic()
            await_deliveries(count)
            seconds = time.monotonic() - began
            commands = stage.observer.counts().since(before).commands.total()
        finally:
            server.shutdown()
    return {"rate": count / seconds, "commands": commands / count}


def run(bench: Bench) -> Outcome:
    """Measure from the first delivery to the last. An endpoint gets at most half of the worker's processes."""
    load_bots([_SETTINGS["bots"]])
    figures = {}
    for processes in (2, 8):
        with bench.folder("webhooks") as folder, outbox_stage(folder, **_SETTINGS) as stage:
            figures[str(processes)] = _measure(stage, processes, bench.size(2_000, 300))
    columns = ("processes", "deliveries/s", "commands for each")
    rows = [[processes, *map(number, one.values())] for processes, one in figures.items()]
    return Outcome(figures, [Table("A backlog of webhooks for one endpoint", columns, rows)])


CASES = (Case("webhooks", "A backlog of webhooks", run),)
