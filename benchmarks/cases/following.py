"""What processes that follow events cost MongoDB, and how soon they get an event."""

import re
import statistics
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import psycopg

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.figures import number
from benchmarks.measuring import idle_cpu_ms, write_cpu_ms
from benchmarks.outbox_stage import OutboxStage, outbox_stage, tenant_names
from benchmarks.peers.postgres import Postgres
from outbox_core.dev import Process, Supervisor

_WAYS = ("direct", "mongodb", "postgresql")


class Cost(NamedTuple):
    """MongoDB's CPU time."""

    idle_ms: float
    """For each second without writes."""

    write_ms: float
    """For each insert into an application's collection, without the idle cost."""


def _cost(stage: OutboxStage, seconds: int) -> Cost:
    client = stage.database.client
    client["shop"]["orders"].insert_one({})
    time.sleep(2)
    (idle_ms,) = idle_cpu_ms([stage.mongo.pid], seconds)
    return Cost(idle_ms, write_cpu_ms(client, stage.mongo.pid, idle_ms, seconds))


def start_followers(stage: OutboxStage, supervisor: Supervisor, count: int) -> list[Process]:
    """Start processes that follow all events, and wait until they are ready."""
    argv = [sys.executable, "-m", "benchmarks.following_app"]
    logs = [stage.folder / f"web{index}.log" for index in range(count)]
    processes = [supervisor.spawn(log.stem, argv, log=log, env=stage.environment) for log in logs]
    for process in processes:
        _await_following(process)
    return processes


def _await_following(process: Process) -> None:
    process.await_ready(lambda: "following" in process.log.read_text().splitlines(), timedelta(minutes=1))


def _publish(stage: OutboxStage, postgres_url: str, tenants: Sequence[str]) -> None:
    publish = stage.outbox.publish
    with psycopg.connect(postgres_url) as connection, stage.database.client.start_session() as session:
        for tenant in tenants:
            publish("direct", {"at": time.time()}, tenant=tenant)
            with session.start_transaction():
                publish("mongodb", {"at": time.time()}, tenant=tenant, session=session)
            time.sleep(0.23)
            with connection.transaction():
                publish("postgresql", {"at": time.time()}, tenant=tenant, session=connection)
            time.sleep(0.23)


def _output(processes: Sequence[Process], events: int) -> str:
    for process in processes:
        _await_events(process, events)
    return "".join(process.log.read_text() for process in processes)


def _await_events(process: Process, events: int) -> None:
    process.await_ready(lambda: process.log.read_text().count("delay ") == events, timedelta(minutes=1))


def run(bench: Bench) -> Outcome:
    """Measure MongoDB's CPU without and with 20 idle processes that follow 10,000 tenants.

    Then start a worker, and publish 30 events in each way. A delay lasts from the call of `publish` to the handler.
    """
    seconds = bench.size(12, 2)
    tenants = tenant_names(bench.size(10_000, 100))
    publishing = tenants[: bench.size(30, 3)]
    counter = {"last_seq": 0, "numbered_at": datetime.now(UTC) - timedelta(hours=1)}
    with (
        bench.folder("following") as folder,
        Postgres(folder / "postgres") as postgres,
        outbox_stage(folder, postgres_url=postgres.url) as stage,
        Supervisor() as supervisor,
    ):
        stage.database["event_sequences"].insert_many({"_id": one, "tenant_id": one, **counter} for one in tenants)
        alone = _cost(stage, seconds)
        processes = start_followers(stage, supervisor, bench.size(20, 3))
        beside = _cost(stage, seconds)
        stage.start_worker(1)
        time.sleep(3)
        _publish(stage, postgres.url, publishing)
        output = _output(processes, len(publishing) * len(_WAYS))

    delays_ms = {way: [1_000 * float(one) for one in re.findall(rf"delay {way} (\S+)", output)] for way in _WAYS}
    gaps = output.count("on_gap")
    figures = {
        "write": beside.write_ms / alone.write_ms,
        "idle": beside.idle_ms / alone.idle_ms,
        "idle_alone_ms": alone.idle_ms,
        "idle_beside_ms": beside.idle_ms,
        "longest_ms": {way: max(own) for way, own in delays_ms.items()},
        "gaps": gaps,
    }
    costs = [["0", *map(number, alone)], [str(len(processes)), *map(number, beside)]]
    delays = [[way, number(statistics.median(own)), number(max(own))] for way, own in delays_ms.items()]
    tables = [
        Table("MongoDB's CPU beside followers", ("processes", "idle, ms a second", "ms for another write"), costs),
        Table("From publish to a follower", ("way", "median, ms", "longest, ms"), delays, f"Calls of on_gap: {gaps}."),
    ]
    return Outcome(figures, tables)


CASES = (Case("following", "Following events", run),)
