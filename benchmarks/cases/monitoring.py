"""Flower: page loads over a million effects."""

from __future__ import annotations

import socket
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import httpx

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.figures import Spread, number, ratios
from benchmarks.outbox_stage import outbox_stage
from outbox_core.dev import celery_programs as programs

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


CASES = (Case("pages", "The Outbox tab", pages),)
