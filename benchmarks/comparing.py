"""Measure a workload of tasks or bots beside plain Celery.

One process sends the jobs, after a warm-up that reaches every tenant. `backlog_rate` measures the workers alone. `rate`
is timed from the first call, so the sender can limit it. Both systems use default settings and log at INFO. Celery has
`acks_late`, on Valkey with `appendfsync always`.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from benchmarks.bench import Outcome, Table, interleaved
from benchmarks.everyday_pool import CPU_KINDS, pool
from benchmarks.figures import Spread, number, ratios

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool

_WARM_UP_JOBS = 128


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


def backlog_rate(system: Pool, workload: Workload) -> float:
    """Store all jobs while the workers are suspended, and time them from when the workers continue."""
    with system.suspended():
        system.send(workload.jobs, workload.seconds, bulk=True)
        began = time.time()
    return workload.jobs / (system.wait() - began)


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
        if workload.measure in (rate, backlog_rate):
            for name, used in cpu.items():
                per_job = (number(1_000 * seconds / bench.rounds / workload.jobs, 2) for seconds in used.values())
                cpu_rows.append([workload.title.partition(":")[0], name, *per_job])
            workers = {name: used["main"] + used["pool"] for name, used in cpu.items()}
            figures[workload.name]["worker_cpu_ratio"] = workers["outbox"] / workers["celery"]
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
