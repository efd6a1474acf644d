"""Monitoring: Flower's page loads over a million effects, and the cost of the statistics of tasks."""

from __future__ import annotations

import socket
import time
from dataclasses import replace
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING, Any

import httpx
from click.testing import CliRunner

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.cases.durable import BATCH
from benchmarks.comparing import rate
from benchmarks.everyday_pool import pool
from benchmarks.figures import Spread, number, ratios
from benchmarks.outbox_stage import outbox_stage
from outbox_core.cli import outbox as command_line
from outbox_core.dev import celery_programs as programs
from outbox_core.telemetry.runs_codec import TOTALS

if TYPE_CHECKING:
    from pymongo.database import Database

    from benchmarks.bench import Bench
    from benchmarks.comparing import Workload
    from benchmarks.everyday_pool import Pool
    from benchmarks.outbox_stage import OutboxStage

_INDEXES = ("tasks", "tasks_by_name")
TENANTS = 100
STATES = ["done"] * 5 + ["pending"] * 3 + ["failed", "paused"]
PAGES = (
    "", "/tasks", "/tasks?state=failed&name=task-3", "/tasks?name=absent", "/tasks?search=absent", "/task?id=7",
    "/action?do=retry-tasks", "/workers", "/schedules", "/events", "/tasks?state=succeeded",
    "/tasks?state=paused", "/tasks?state=failed&tenant=tenant-7", "/tasks?state=succeeded&name=absent",
    "/effect?id=tenant-7|%23task|7", "/dead", "/dead?bot=absent", "/dead?error_class=Absent", "/action?do=replay-all",
    "/subscriptions", "/consumers", "/pauses", "/errors", "/errors?name=task-3&since=1d", "/tasks?error=KeyError",
    "/tasks?error=OSError&error_at=shop.py:1", "/action?do=retry-tasks&error=OSError", "/workflows",
    "/workflows?state=succeeded", "/action?do=pause&name=absent", "/tasks?kind=projection",
    "/tasks?subscription=absent", "/tasks?event=absent", "/errors?subscription=sync", "/events?tenant=tenant-7",
    "/event?tenant=tenant-7&seq=1", "?tenant=tenant-7", "/limits",
)  # fmt: skip
COMMANDS = (
    "tasks", "tasks list", "tasks list --state retrying", "tasks list --name absent", "tasks list --search absent",
    "tasks show 7", "dead list --bot absent", "tasks errors", "tasks errors --queue celery",
    "tasks retry --error OSError --error-at shop.py:1 --name task-3 --dry-run", "tasks list --search 999999",
    "tasks list --error Absent", "tasks paused", "tasks resume task-3",
)  # fmt: skip


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def pages(bench: Bench) -> Outcome:
    """Time Flower's pages and the commands over 1,000 effects and over a million.

    A page's time is that of its HTML response, including the first one, which may say "Counting…". Half the effects are
    done, 30% are pending, and 10% each are failed and paused. A third are those of bots.
    """
    rows, times = bench.size(1_000_000, 10_000), list[dict[str, list[float]]]()
    for count in (1_000, rows):
        with bench.folder("pages") as folder, outbox_stage(folder) as stage:
            _fill(stage, count)
            port = _free_port()
            stage.start_program("flower", programs.flower("127.0.0.1", port), "Connected to")
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60) as client:
                loads = [(f"/outbox{page}", partial(_load_ms, client, page)) for page in PAGES]
                commands = [(f"outbox {words}", partial(_command_ms, stage, words)) for words in COMMANDS]
                times.append(interleaved(bench, [*loads, *commands]))
    small, large = times
    lines = [
        [f"`{page}`", Spread.of(large[page]).text(), number(ratios(large[page], small[page]).median)] for page in large
    ]
    table = Table(f"{rows:,} effects of {TENANTS} tenants", ("page or command", "ms", "against 1,000 effects"), lines)
    return Outcome({"slowest": max(map(max, large.values()))}, [table])


def _load_ms(client: httpx.Client, page: str) -> float:
    """Time one response, then wait for any count that it started."""
    response = client.get(f"/outbox{page}").raise_for_status()
    elapsed = response.elapsed.total_seconds()
    while "Counting…" in response.text:
        time.sleep(0.2)
        response = client.get(f"/outbox{page}").raise_for_status()
    return 1_000 * elapsed


def _command_ms(stage: OutboxStage, words: str) -> float:
    """Time a command with its connection, in this process, so without the start of Python."""
    settings = stage.outbox.settings
    environment = {"OUTBOX_MONGO_URL": settings.mongo_url.get_secret_value(), "OUTBOX_MONGO_DB": settings.mongo_db}
    started = time.perf_counter()
    result = CliRunner().invoke(command_line, words.split(), env=environment, catch_exceptions=False)
    if result.exit_code:
        raise RuntimeError(result.output)
    return 1_000 * (time.perf_counter() - started)


def _fill(stage: OutboxStage, count: int) -> None:
    """Generate rows on the server, with a subscription and a consumer for each tenant."""
    stage.subscribe(TENANTS)
    for index in range(TENANTS):
        stage.outbox.publish("placed", tenant=f"tenant-{index}")
        stage.outbox.consumers(f"tenant-{index}").register("cache", start="beginning")
    tenant = {"$concat": ["tenant-", {"$toString": {"$mod": ["$n", TENANTS]}}]}
    is_task = {"$mod": ["$n", 3]}
    key = {"$toString": "$n"}
    row = {
        "_id": {"$cond": [is_task, {"$concat": [tenant, "|#task|", key]}, {"$concat": [tenant, "|", key, "|sync"]}]},
        "kind": {"$cond": [is_task, "task", "launch"]},
        "sub_id": {"$cond": [is_task, "#task", "sync"]},
        "tenant_id": tenant,
        "event_id": key,
        "state": {"$arrayElemAt": [STATES, {"$mod": [{"$floor": {"$divide": ["$n", TENANTS]}}, len(STATES)]}]},
        "bot_id": {"$concat": ["task-", {"$toString": {"$mod": ["$n", 7]}}]},
        "error_class": {"$cond": [{"$eq": [{"$mod": ["$n", 1_001]}, 0]}, "KeyError", "OSError"]},
        "error_at": {"$concat": ["shop.py:", {"$toString": {"$mod": ["$n", 3]}}]},
        "steps": {"$cond": [{"$eq": [{"$mod": ["$n", 11]}, 0]}, {"$literal": {}}, "$$REMOVE"]},
        **dict.fromkeys(("not_before", "created_at", "updated_at", "done_at"), {"$subtract": ["$$NOW", "$n"]}),  # noqa: RUF024 - never changed
    }
    fixed = {"message": f'{{"args": ["{"x" * 200}"]}}'}
    has_failed = {"$eq": ["$state", "failed"]}
    pipeline: list[dict[str, Any]] = [
        {"$documents": [{"n": start} for start in range(0, count, 1_000)]},
        {"$set": {"n": {"$range": ["$n", {"$add": ["$n", 1_000]}]}}},
        {"$unwind": "$n"},
        {"$replaceWith": {**row, **fixed}},
        {"$set": {name: {"$cond": [has_failed, f"${name}", "$$REMOVE"]} for name in ("error_class", "error_at")}},
        {"$out": "trigger_effects"},
    ]
    stage.observer.database.aggregate(pipeline)


def statistics(bench: Bench) -> Outcome:
    """Compare batch throughput with that of a deployment without the indexes of tasks and the recording of runs."""
    workload = replace(BATCH, jobs=bench.size(BATCH.jobs, BATCH.jobs // 4))
    with (
        bench.folder("with") as first,
        bench.folder("without") as second,
        pool("durable", first, workload.workers) as recorded,
        pool("durable", second, workload.workers, app="benchmarks.unmetered_app") as bare,
    ):
        for system in (recorded, bare):
            rate(system, replace(workload, jobs=1_000))
        for index in _INDEXES:
            _database(bare)["trigger_effects"].drop_index(index)
        orders = cycle([(recorded, bare), (bare, recorded)])
        rounds = interleaved(bench, [("both", lambda: {one: _batch(one, workload) for one in next(orders)})])["both"]
        if _has_statistics(bare) or not _has_statistics(recorded):
            raise RuntimeError("only one of the two deployments must have statistics")
    figures = {}
    rows = []
    for position, (name, title) in enumerate({"rate": "jobs/s", "cpu": "CPU ms per job"}.items()):
        ours, baseline = ([one[system][position] for one in rounds] for system in (recorded, bare))
        figures[name] = ratios(ours, baseline).document()
        rows.append([title, Spread.of(ours).text(), Spread.of(baseline).text(), ratios(ours, baseline).text()])
    return Outcome(figures, [Table("No-op tasks in a batch", ("", "with statistics", "without", "ratio"), rows)])


def _batch(system: Pool, workload: Workload) -> tuple[float, float]:
    """Return the jobs per second, and the CPU milliseconds per job of the sender, the worker and the servers."""
    before = sum(system.cpu().values())
    jobs_per_second = rate(system, workload)
    return jobs_per_second, 1_000 * (sum(system.cpu().values()) - before) / workload.jobs


def _has_statistics(system: Pool) -> bool:
    database = _database(system)
    recorded = database["counters"].find_one({"_id": f"{TOTALS}queue:"})
    return recorded is not None or not database["trigger_effects"].index_information().keys().isdisjoint(_INDEXES)


def _database(system: Pool) -> Database[dict[str, Any]]:
    if system.mongo is None:
        raise RuntimeError("the deployment has no MongoDB")
    return system.mongo.database


CASES = (Case("pages", "The Outbox tab", pages), Case("statistics", "The statistics of tasks", statistics))
