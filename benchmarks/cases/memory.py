"""Whether a worker's memory levels off."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from benchmarks.bench import Case, Outcome, Table
from benchmarks.everyday_pool import pool

if TYPE_CHECKING:
    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool

_UNFINISHED = {"state": {"$in": ["pending", "claimed"]}}
_TENANTS = 7
_PARTS = 40
_TIMEOUT_S = 600


def plateau(bench: Bench) -> Outcome:
    """Run a mixture of calls on one worker with two processes, and read the RSS of each process when it has caught up.

    The mixture has plain, async, unique, ordered, retried and failing calls, and workflows with steps, a called task
    and a wait. Results are stored. The growth is that of the process which has grown most after the first quarter.
    """
    part = bench.size(200_000, 2_000) // _PARTS
    sizes = []
    with bench.folder("memory") as folder, pool("durable", folder, (2,), app="benchmarks.mixed_app") as system:
        for number in range(1, _PARTS + 1):
            system.send(part, 0, tenants=_TENANTS, bulk=True)
            _await_idle(system)
            sizes.append([process.memory_info().rss / 2**20 for process in system.processes()])
            bench.tell(f"  {number * part:,} calls: {' + '.join(f'{size:.1f}' for size in sizes[-1])} MiB")
    early = _PARTS // 4
    growth = max(last / first for first, last in zip(sizes[early - 1], sizes[-1], strict=True))
    rows = [[f"{at * part:,}", *(f"{size:.1f}" for size in sizes[at - 1])] for at in range(early, _PARTS + 1, early)]
    table = Table("RSS of a worker's processes, MiB", ("calls", "main", "first of pool", "second of pool"), rows)
    return Outcome({"growth": growth}, [table])


def _await_idle(system: Pool) -> None:
    if system.mongo is None:
        raise RuntimeError("the deployment has no MongoDB")
    deadline = time.monotonic() + _TIMEOUT_S
    while system.mongo.database["trigger_effects"].find_one(_UNFINISHED, {"_id": 1}, hint="live"):
        if time.monotonic() > deadline:
            raise TimeoutError("the worker has not caught up")
        time.sleep(0.5)


CASES = (Case("memory-plateau", "A worker's memory over many calls", plateau),)
