"""How many MongoDB commands an effect of a bulk append costs, from its append to its settlement.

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

PAUSE_S = 0.25
IDLE_S = 10


def run(bench: Bench) -> Outcome:
    """Count."""
    with bench.folder("commands") as folder:
        contestant = OutboxContestant(name="outbox", beat=False)
        with contestant.deploy(folder, bench.cache, processes=1) as deployment:
            one = Running("outbox", deployment, folder, Tally(folder / "ledger"))
            return counted(one, deployment, bench.size(10_000, 2_000))


def counted(one: Running, deployment: OutboxDeployment, jobs: int) -> Outcome:
    """Return the commands for each of so many effects, beyond those of the idle worker."""
    _run(one, 1)
    idle = deployment.mongo.rates(IDLE_S)
    before = deployment.mongo.counts()
    began = time.monotonic()
    _run(one, jobs)
    sent = deployment.mongo.counts().since(before).commands
    seconds = time.monotonic() - began
    each = {name: max(0, count - idle.get(name, 0) * seconds) / jobs for name, count in sent.most_common()}
    total = sum(each.values())
    rows = [[name, number(200 * count)] for name, count in (*each.items(), ("all", total))]
    table = Table("MongoDB commands, from append to done", ("command", f"200 effects of {jobs:,} in bulk"), rows)
    return Outcome({"full": {"total": total, "by_name": each, "jobs": jobs}}, [table])


def _run(one: Running, jobs: int) -> None:
    one.enqueue(jobs)
    one.await_done()
    time.sleep(PAUSE_S)


CASES = (Case("commands", "MongoDB commands per effect", run),)
