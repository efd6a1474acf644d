"""Flower: the cost of task events, and page loads over a million effects."""

from __future__ import annotations

import socket
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import httpx
from celery import Celery

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.cases.durable import WORKLOADS
from benchmarks.cases.everyday import rate
from benchmarks.everyday_pool import pool
from benchmarks.figures import Spread, number, ratios
from benchmarks.outbox_stage import outbox_stage
from outbox_core.cli import programs

if TYPE_CHECKING:
    from benchmarks.bench import Bench
    from benchmarks.outbox_stage import OutboxStage

TENANTS = 100
STATES = ["done"] * 5 + ["pending"] * 3 + ["failed", "paused"]
PAGES = (
    "", "/effects", "/effects?state=done", "/effects?state=paused", "/effects?state=failed&tenant=tenant-7",
    "/effects?state=done&bot=absent", "/effects?id=7", "/effect?id=tenant-7|%23task|7", "/dead", "/dead?bot=absent",
    "/action?do=replay-all", "/subscriptions", "/consumers", "/pauses",
)  # fmt: skip


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def task_events(bench: Bench) -> Outcome:
    """Switch one deployment's events on and off, with Flower receiving them on the same machine."""
    with (
        bench.folder("events") as folder,
        pool("durable", folder, (2,)) as system,
        Celery(broker=system.broker_url, set_as_current=False) as app,
    ):
        port = _free_port()
        system.add_program("flower", "--address=127.0.0.1", f"--port={port}", "--enable-events=false")
        rate(system, WORKLOADS[3])

        def measure(switch: str) -> float:
            app.control.broadcast(f"{switch}_events", reply=True, timeout=2)
            return rate(system, WORKLOADS[3])

        found = interleaved(bench, [(switch, partial(measure, switch)) for switch in ("enable", "disable")])
        (worker,) = httpx.get(f"http://127.0.0.1:{port}/workers?json=1").json()["data"]
    spreads = [*map(Spread.of, found.values()), ratios(*found.values())]
    columns = ("events on", "off", "ratio", "successes that Flower saw")
    table = Table(WORKLOADS[3].title, columns, [[*(one.text() for one in spreads), str(worker["task-succeeded"])]])
    return Outcome({"ratio": spreads[-1].document()}, [table])


def pages(bench: Bench) -> Outcome:
    rows, times = bench.size(1_000_000, 10_000), list[dict[str, list[float]]]()
    for count in (1_000, rows):
        with bench.folder("pages") as folder, outbox_stage(folder) as stage:
            _fill(stage, count)
            port = _free_port()
            stage.start_program("flower", programs.flower("127.0.0.1", port), "Connected to")
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60) as client:
                times.append(interleaved(bench, [(page, partial(_load_ms, client, page)) for page in PAGES]))
    small, large = times
    lines = [
        [f"`/outbox{page}`", Spread.of(large[page]).text(), number(ratios(large[page], small[page]).median)]
        for page in PAGES
    ]
    table = Table(f"{rows:,} effects of {TENANTS} tenants", ("page", "ms", "against 1,000 effects"), lines)
    return Outcome({"slowest": max(map(max, large.values()))}, [table])


def _load_ms(client: httpx.Client, page: str) -> float:
    """Time one response, then wait for any count that it started."""
    response = client.get(f"/outbox{page}").raise_for_status()
    elapsed = response.elapsed.total_seconds()
    while "Counting…" in response.text:
        time.sleep(0.2)
        response = client.get(f"/outbox{page}").raise_for_status()
    return 1_000 * elapsed


def _fill(stage: OutboxStage, count: int) -> None:
    """Generate task rows on the server, with a subscription and a consumer for each tenant."""
    stage.subscribe(TENANTS)
    for index in range(TENANTS):
        stage.outbox.consumers(f"tenant-{index}").register("cache", start="beginning")
    tenant = {"$concat": ["tenant-", {"$toString": {"$mod": ["$n", TENANTS]}}]}
    row = {
        "_id": {"$concat": [tenant, "|#task|", {"$toString": "$n"}]},
        "tenant_id": tenant,
        "event_id": {"$toString": "$n"},
        "state": {"$arrayElemAt": [STATES, {"$mod": [{"$floor": {"$divide": ["$n", TENANTS]}}, len(STATES)]}]},
        "bot_id": {"$concat": ["task-", {"$toString": {"$mod": ["$n", 7]}}]},
        **dict.fromkeys(("not_before", "created_at", "updated_at", "done_at"), {"$subtract": ["$$NOW", "$n"]}),  # noqa: RUF024 - never changed
    }
    fixed = {"kind": "task", "sub_id": "#task", "error_class": "OSError", "message": f'{{"args": ["{"x" * 200}"]}}'}
    pipeline: list[dict[str, Any]] = [
        {"$documents": [{"n": start} for start in range(0, count, 1_000)]},
        {"$set": {"n": {"$range": ["$n", {"$add": ["$n", 1_000]}]}}},
        {"$unwind": "$n"},
        {"$replaceWith": {**row, **fixed}},
        {"$out": "trigger_effects"},
    ]
    stage.observer.database.aggregate(pipeline)


CASES = (Case("task-events", "Task events", task_events), Case("pages", "The Outbox tab", pages))
