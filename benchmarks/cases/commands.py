"""How many MongoDB commands an effect costs, from its append to its settlement.

A worker of one process and no beat. An idle worker also sends commands, so their rate is measured first and subtracted.
The counts are therefore estimates.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from benchmarks.bench import Case, Outcome, Table
from benchmarks.figures import number
from benchmarks.outbox_contestant import OutboxContestant, OutboxDeployment
from benchmarks.rounds import Running, Tally

if TYPE_CHECKING:
    from benchmarks.bench import Bench

LONE = 20
PAUSE_S = 0.25
IDLE_S = 10


def run(bench: Bench) -> Outcome:
    """Count."""
    with bench.folder("commands") as folder:
        contestant = OutboxContestant(name="outbox", beat=False)
        with contestant.deploy(folder, bench.cache, processes=1) as deployment:
            one = Running("outbox", deployment, folder, Tally(folder / "ledger"))
            return counted(one, deployment, bench.size(10_000, 2_000))


def counted(one: Running, deployment: OutboxDeployment, full: int, times: int = LONE) -> Outcome:
    """Return what a lone effect costs, looked at so many times, and one of many."""
    one.enqueue(1)
    one.await_done()
    time.sleep(PAUSE_S)
    idle = deployment.mongo.rates(IDLE_S)
    lone = _per_job(one, deployment, idle, [1] * times)
    each = _per_job(one, deployment, idle, [full])
    totals = sum(lone.values()), sum(each.values())
    figures = {
        "lone": {"total": totals[0], "by_name": lone},
        "full": {"total": totals[1], "by_name": each, "jobs": full},
    }
    names = sorted({*lone, *each}, key=lambda name: -lone.get(name, 0))
    rows = [[name, number(lone.get(name, 0)), number(each.get(name, 0) * 200)] for name in names]
    rows.append(["all", number(totals[0]), number(totals[1] * 200)])
    columns = ("command", "a lone effect", f"200 effects of {full:,} appended in bulk")
    return Outcome(figures, [Table("MongoDB commands, from append to done", columns, rows)])


def _per_job(one: Running, deployment: OutboxDeployment, idle: dict[str, float], sizes: list[int]) -> dict[str, float]:
    """Run groups of jobs one after another, and return the commands per job beyond the `idle` rates."""
    before = deployment.mongo.counts()
    began = time.monotonic()
    for jobs in sizes:
        one.enqueue(jobs)
        one.await_done()
        time.sleep(PAUSE_S)
    sent = deployment.mongo.counts().since(before).commands
    seconds = time.monotonic() - began
    return {name: max(0, count - idle.get(name, 0) * seconds) / sum(sizes) for name, count in sent.items()}


CASES = (Case("commands", "MongoDB commands per effect", run),)
