"""How soon work starts on four workers of two processes that have been idle for 12 s.

`waking-healthy` times a burst of eight slow tasks, from the first call to the last start. `waking-killed`
kills the broker just before the calls, and also times an event's subscriber. Each
measurement has new workers, so that they have not noticed the fault earlier.

A broker that hangs is not measured. Celery's own heartbeat then blocks the worker's event loop, so no task starts.
"""

from __future__ import annotations

import os
import signal
import time
from functools import partial
from typing import TYPE_CHECKING

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.cost_pool import LONG_IDLE_S, durable_pool, warm_workers
from benchmarks.figures import Spread

if TYPE_CHECKING:
    from benchmarks.bench import Bench

GROUP = "waking"

_WORKERS = 4
_PROCESSES = 2
_JOB_S = 10
_FAULTS = {"healthy": None, "killed": signal.SIGKILL}


def _last_start_ms(bench: Bench, fault: signal.Signals | None, count: int, mode: str) -> float:
    with durable_pool(bench, subscriber=True) as (system, stage), warm_workers(system, _WORKERS, _PROCESSES):
        system.send(1, 0, mode=mode)
        system.wait()
        time.sleep(bench.size(LONG_IDLE_S, 1))
        if fault:
            os.kill(stage.broker.pid, fault)
        began = system.send(count, _JOB_S, mode=mode)
        return 1_000 * (system.wait("started") - began)


def _run(state: str, bench: Bench) -> Outcome:
    fault = _FAULTS[state]
    steps = [("burst", partial(_last_start_ms, bench, fault, _WORKERS * _PROCESSES, mode=""))]
    if fault:
        steps.append(("subscriber", partial(_last_start_ms, bench, fault, 1, mode="publish")))
    spreads = {name: Spread.of(values) for name, values in interleaved(bench, steps).items()}
    rows = [[name, spread.text()] for name, spread in spreads.items()]
    table = Table(f"Long-idle workers with a {state} broker", ("work", "ms until the last start"), rows)
    return Outcome({name: spread.document() for name, spread in spreads.items()}, [table])


CASES = tuple(Case(f"{GROUP}-{state}", "Waking idle workers", partial(_run, state), GROUP) for state in _FAULTS)
