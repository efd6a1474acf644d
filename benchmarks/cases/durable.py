"""Durable tasks beside plain Celery tasks: speed, memory, and losses after a broker flush and kill -9."""

from __future__ import annotations

import statistics
import time
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING

import redis

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.comparing import Workload, compare_all, rate
from benchmarks.everyday_pool import pool
from benchmarks.figures import Spread, number

if TYPE_CHECKING:
    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool

BULK = 10_000
CRASH_TASKS = 1_000
SAMPLES = 9
LEASE_S = 23
"""The shortest valid lease. It shortens the wait after a kill and does not affect what is repeated."""


def _commit_to_start_ms(system: Pool, _workload: Workload) -> float:
    delays = []
    for _ in range(SAMPLES):
        committing = system.send(1, 0, mode="session")
        delays.append(system.wait("started") - committing)
    return 1_000 * statistics.median(delays)


BATCH = Workload("batch", "no-op tasks in a batch, 2 processes: jobs/s", (2,), rate, jobs=BULK, bulk=True)
SESSION = Workload("session", "caller's session: ms from commit (Celery: call) to start", (2,), _commit_to_start_ms)


def in_session(bench: Bench) -> Outcome:
    return compare_all(bench, "durable", [SESSION], "Calls of delay()")


def eta_memory(bench: Bench) -> Outcome:
    """Compare the summed RSS of a worker's processes before and after it gets tasks that are due in 30 days."""
    figures, rows, count = {}, [], bench.size(100_000, 1_000)
    for name in ("durable", "celery"):
        with bench.folder(name) as folder, pool(name, folder, (2,)) as system:
            before = _megabytes_after_work(system)
            system.send(count, 0, bulk=True, mode="eta")
            after = _megabytes_after_work(system)
        figures[name] = after / before
        rows.append([name, number(before), number(after), number(after / before)])
    return Outcome(
        figures, [Table(f"Worker memory with {count:,} future ETAs", ("tasks", "MB before", "after", "ratio"), rows)]
    )


def _megabytes_after_work(system: Pool) -> float:
    system.send(200, 0)
    system.wait()
    time.sleep(6)  # One sweep.
    return float(sum(process.memory_info().rss for process in system.processes())) / 2**20


def losses(bench: Bench) -> Outcome:
    """Kill the worker and empty the broker once 300 tasks have finished, then start another worker.

    The faults are `kill -9` and `FLUSHALL`, once for each system in a round. `make demo-crash` runs this case.
    """
    found = interleaved(bench, [(name, partial(_crash, bench, name)) for name in ("celery", "durable")])
    figures = {
        name: {kind: [counts[kind] for counts in rounds] for kind in ("lost", "repeated")}
        for name, rounds in found.items()
    }
    if any(figures["durable"]["lost"]):
        raise RuntimeError(f"durable tasks were lost: {figures}")
    rows = [[name, *map(str, counts.values())] for name, rounds in found.items() for counts in rounds]
    return Outcome(figures, [Table("1,000 tasks of 50 ms, 4 processes", ("tasks", "lost", "finished twice"), rows)])


def _crash(bench: Bench, name: str) -> dict[str, int]:
    with bench.folder(name) as folder, pool(name, folder, (4,), effect_lease=f"{LEASE_S}s") as system:
        system.send(CRASH_TASKS, 0.05)
        system.wait(count=300)
        system.workers[0].kill()
        with redis.Redis.from_url(system.broker_url) as broker:
            broker.flushall()
        if len(system.records("finished")) == CRASH_TASKS:
            raise RuntimeError("all tasks finished before the faults")
        system.add_workers(4)
        recovered = time.time() + 40  # Longer than a lease plus a sweep.
        while time.time() < max(recovered, system.wait(count=1) + 6):
            time.sleep(0.5)
        runs = Counter(job for job, _ in system.records("finished"))
    return {"lost": CRASH_TASKS - len(runs), "repeated": runs.total() - len(runs)}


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
    Case("task-session", "Durable tasks in a transaction", in_session),
    Case("task-etas", "Future ETAs", eta_memory),
    Case("task-losses", "A broker flush and kill -9", losses),
    Case("repeats", "Repeated work after a crash", repeats),
)
