"""Durable tasks and bots beside plain Celery, with the method and the settings of `comparing`.

A durable task is the same function in an app that called `install`. A round of tasks has 2,000 calls, and a batch has
10,000, which Celery sends one by one. Call to start is the median over calls at random intervals. Memory is the summed
PSS of the worker's processes after a backlog. Bots run on the ready-made app, except in `start-event`.

Each row is a case named `dispatcher-<row>`, and the group `dispatcher` selects them all.
"""

from __future__ import annotations

import statistics
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from benchmarks.bench import Case, Outcome
from benchmarks.cases.durable import BATCH
from benchmarks.comparing import Workload, backlog_rate, compare_all, rate

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool

GROUP = "dispatcher"
QUICK_DIVISOR = 4
"""A quick run sends this many times fewer jobs."""

_TABLE = "Beside plain Celery"


def call_to_start_ms(system: Pool, workload: Workload, mode: str = "") -> float:
    """Send jobs at random intervals, and return their median delay."""
    system.send(workload.jobs, workload.seconds, interval=workload.interval, mode=mode)
    system.wait()
    return statistics.median(system.delays_ms("started", workload.jobs))


def _call_ms(system: Pool, workload: Workload) -> float:
    """Return the median duration of a call, while no worker competes with the sender for the CPU."""
    with system.suspended():
        system.send(workload.jobs, workload.seconds, interval=workload.interval, evenly=True, mode="timed")
    system.wait()
    return statistics.median(system.delays_ms("returned", workload.jobs))


def _megabytes(system: Pool, workload: Workload) -> float:
    """Return the worker's proportional set size after a backlog that is long enough to occupy every process."""
    rate(system, workload)
    return float(sum(process.memory_full_info().pss for process in system.processes())) / 2**20


START_IDLE = Workload(
    "start-idle", "call to start, 8 idle processes: ms", (8,), call_to_start_ms, jobs=40, interval=0.23
)
TASKS = (
    Workload("tasks-32", "100 ms tasks, 32 processes: jobs/s", (32,), rate, 0.1, 2_000),
    Workload("tasks-4x8", "100 ms tasks, 4 workers of 8: jobs/s", (8, 8, 8, 8), rate, 0.1, 2_000),
    Workload("backlog-32", "backlog of 100 ms tasks, 32 processes: jobs/s", (32,), backlog_rate, 0.1, 2_000),
    Workload("backlog-4x8", "backlog of 100 ms tasks, 4 workers of 8: jobs/s", (8, 8, 8, 8), backlog_rate, 0.1, 2_000),
    Workload("backlog-noop", "backlog of no-op tasks, 2 processes: jobs/s", (2,), backlog_rate, jobs=2_000),
    Workload("call", "duration of a call: ms", (2,), _call_ms, jobs=200, interval=0.01),
    Workload("tasks-single", "no-op tasks one by one, 2 processes: jobs/s", (2,), rate, jobs=2_000),
    Workload("tasks-tenants", "no-op tasks, 500 tenants, 2 processes: jobs/s", (2,), rate, jobs=2_000, tenants=500),
    replace(BATCH, name="tasks-batch"),
    START_IDLE,
    Workload(
        "start-event",
        "event to bot start, 8 idle processes: ms",
        (8,),
        partial(call_to_start_ms, mode="event"),
        jobs=40,
        interval=0.23,
    ),
    Workload(
        "start-loaded",
        "call to start, 60 tasks/s of 50 ms, 8 processes: ms",
        (8,),
        call_to_start_ms,
        seconds=0.05,
        jobs=600,
        interval=1 / 60,
    ),
    Workload("memory", "worker memory (PSS), 16 processes: MB", (16,), _megabytes, 0.1, 640),
)
BOTS = (
    Workload("backlog-bots", "backlog of 100 ms bots, 16 processes: jobs/s", (16,), backlog_rate, 0.1, 1_000),
    Workload("backlog-events", "backlog of no-op bots, 2 processes: jobs/s", (2,), backlog_rate, jobs=2_000),
    Workload("bots-16", "100 ms bots, 16 processes: jobs/s", (16,), rate, 0.1, 1_000),
    Workload("events-single", "no-op events one by one, 2 processes: jobs/s", (2,), rate, jobs=2_000),
)


def _compare(system: str, workload: Workload, bench: Bench) -> Outcome:
    jobs = bench.size(workload.jobs, workload.jobs // QUICK_DIVISOR)
    return compare_all(bench, system, [replace(workload, jobs=jobs)], _TABLE)


def _case(name: str, run: Callable[[Bench], Outcome]) -> Case:
    return Case(f"{GROUP}-{name}", "The dispatcher", run, GROUP)


CASES = (
    *(_case(workload.name, partial(_compare, "durable", workload)) for workload in TASKS),
    *(_case(workload.name, partial(_compare, "outbox", workload)) for workload in BOTS),
)
