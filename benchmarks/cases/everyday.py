"""Everyday workloads: events sent one by one, and bots that wait. Each runs beside plain Celery.

One process sends the jobs, one call each unless the workload is `bulk`, after a warm-up that reaches every tenant. A
rate is timed from the first call until the last job returns. A start delay is the median of nine jobs, timed from the
call. Both systems use default settings and log at INFO. Celery has `acks_late`, on Valkey with `appendfsync always`.
"""

from __future__ import annotations

import statistics
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.everyday_pool import CPU_KINDS, FAN_OUT, pool
from benchmarks.figures import Spread, number, ratios

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool

SAMPLES = 9
_WARM_UP_JOBS = 128
LEASE_S = 23
"""The shortest valid lease. It shortens the wait after a kill and does not affect what is repeated."""


@dataclass(frozen=True, slots=True)
class Workload:
    """One row of the table. `seconds` is the duration of its jobs, also during the warm-up."""

    name: str
    title: str
    workers: tuple[int, ...]
    measure: Callable[[Pool, Workload], float]
    seconds: float = 0
    jobs: int = 0
    tenants: int = 1
    bulk: bool = False
    interval: float = 0
    kind: str = "prefork"


def rate(system: Pool, workload: Workload) -> float:
    began = system.send(workload.jobs, workload.seconds, tenants=workload.tenants, bulk=workload.bulk)
    return workload.jobs / (system.wait() - began)


def _start_delay_ms(system: Pool, workload: Workload) -> float:
    system.wait()
    for _ in range(workload.jobs):
        system.send(1, 10)
        system.wait("started")
    delays: list[float] = []
    # Stop after a long wait, when the slow jobs may have finished.
    while len(delays) < SAMPLES and sum(delays) < 1:
        began = system.send(1, 0)
        delays.append(system.wait("started") - began)
    return 1_000 * statistics.median(delays)


def _fan_out_seconds(system: Pool, workload: Workload) -> float:
    began = system.send(1, workload.seconds, copies=FAN_OUT)
    return system.wait() - began


WORKLOADS = (
    Workload("waiting-4x4", "100 ms bot, 4 workers of 4: jobs/s", (4, 4, 4, 4), rate, 0.1, 1_000),
    Workload(
        "backlog-32", "100 ms bot, 32 processes, sent with append_many: jobs/s", (32,), rate, 0.1, 1_000, bulk=True
    ),
    Workload("idle", "quick job, 8 idle processes: ms to start", (8,), _start_delay_ms),
    Workload("busy", "quick job beside four 10 s jobs, 8 processes: ms to start", (8,), _start_delay_ms, jobs=4),
    Workload("fan-out", "one event, eight 1 s bots, 8 processes: seconds", (8,), _fan_out_seconds, 1),
)


def everyday(bench: Bench) -> Outcome:
    return compare_all(bench, "outbox", bench.size(WORKLOADS, WORKLOADS[-1:]), "Events sent one by one")


def compare_all(bench: Bench, ours: str, workloads: Sequence[Workload], title: str) -> Outcome:
    figures: dict[str, Any] = {}
    rows, cpu_rows = [], []
    for workload in workloads:
        bench.tell(f"  {workload.title}")
        found, cpu = _compare(bench, ours, workload)
        spreads = {name: Spread.of(values) for name, values in found.items()}
        spreads["ratio"] = ratios(found["outbox"], found["celery"])
        figures[workload.name] = {name: spread.document() for name, spread in spreads.items()}
        rows.append([workload.title, *(spread.text() for spread in spreads.values())])
        if workload.measure is rate:
            for name, used in cpu.items():
                per_job = (number(1_000 * seconds / bench.rounds / workload.jobs, 2) for seconds in used.values())
                cpu_rows.append([workload.title.partition(":")[0], name, *per_job])
            workers = {name: used["main"] + used["pool"] for name, used in cpu.items()}
            figures[workload.name]["worker_cpu_ratio"] = workers["outbox"] / workers["celery"]
    if "busy" in figures:
        figures["busy-to-idle"] = ratios(*(figures[name]["outbox"]["values"] for name in ("busy", "idle"))).document()
    cpu_columns = ("workload", "system", *CPU_KINDS)
    tables = [Table(title, ("workload", "outbox", "Celery", "ratio"), rows)]
    if cpu_rows:
        tables.append(Table("CPU milliseconds per job, by process", cpu_columns, cpu_rows))
    return Outcome(figures, tables)


def _compare(bench: Bench, ours: str, workload: Workload) -> tuple[dict[str, list[float]], dict[str, dict[str, float]]]:
    """Return each system's measurements, and the CPU seconds that they took."""
    with (
        bench.folder("outbox") as outbox_folder,
        bench.folder("celery") as celery_folder,
        pool(ours, outbox_folder, workload.workers, workload.tenants, workload.kind) as outbox,
        pool("celery", celery_folder, workload.workers, kind=workload.kind) as celery,
    ):
        systems = {"outbox": outbox, "celery": celery}
        warm_up = max(min(4 * sum(workload.workers), _WARM_UP_JOBS), workload.tenants)
        for system in systems.values():
            system.send(warm_up, workload.seconds, tenants=workload.tenants)
            system.wait()
        before = {name: system.cpu() for name, system in systems.items()}
        steps = [(name, partial(workload.measure, system, workload)) for name, system in systems.items()]
        found = interleaved(bench, steps)
        cpu = {}
        for name, system in systems.items():
            cpu[name] = {kind: seconds - before[name][kind] for kind, seconds in system.cpu().items()}
        for name, system in systems.items():
            system.wait()
            if len(system.records("finished")) != system.sent:
                raise RuntimeError(f"{name} repeated a job without a crash")
        return found, cpu


def repeats(bench: Bench) -> Outcome:
    """Count the finished 20 ms jobs that run again after kill -9. Each round kills at another moment.

    The worker is killed during 600 jobs, each of which records its end at once. Leases are shortened to save time.
    """
    counts = []
    for delay in bench.size((0.0, 0.33, 0.67), (0.33,)):
        with (
            bench.folder("repeats") as folder,
            pool("outbox", folder, (2,), effect_lease=f"{LEASE_S}s", sweep_tick="1s") as outbox,
        ):
            outbox.send(600, 0.02)
            outbox.wait(count=150)
            time.sleep(delay)
            outbox.workers[0].kill()
            expired = time.time() + LEASE_S
            if len(outbox.records("finished")) == outbox.sent:
                raise RuntimeError("all jobs finished before the kill")
            outbox.add_workers(2)
            # Repeats start when the leases expire. Wait for three sweep ticks without any.
            while time.time() < max(expired, outbox.wait()) + 3:
                time.sleep(0.5)
            counts.append(len(outbox.records("finished")) - outbox.sent)
    spread = Spread.of(counts)
    table = Table("20 ms jobs, kill -9 of 2 processes", ("finished jobs that ran again",), [[spread.text(1)]])
    return Outcome({"repeated": spread.document()}, [table])


CASES = (
    Case("everyday", "Everyday workloads", everyday),
    Case("repeats", "Repeated work after a crash", repeats),
)
