"""What a call's output costs MongoDB, and how soon its readers get it."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import NamedTuple

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.figures import number
from benchmarks.outbox_stage import OutboxStage, outbox_stage

_WORKER = ("-A", "benchmarks.output_app", "worker", "-c8", "-lINFO", "--without-mingle")
_TIMEOUT_S = 120


class Load(NamedTuple):
    """Of the `streams`, only `written` have `writers`. Each of the others has one reader, whose call has not begun."""

    readers: int
    streams: int
    written: int
    writers: int


_LOADS = {
    "one-writer": Load(readers=1, streams=1, written=1, writers=1),
    "eight-writers": Load(readers=1, streams=1, written=1, writers=8),
    "one-stream": Load(readers=1_000, streams=1, written=1, writers=1),
    "many-streams": Load(readers=1_000, streams=1_000, written=8, writers=1),
}


def _measure(stage: OutboxStage, load: Load, seconds: int) -> dict[str, float]:
    pages = stage.database["task_output"]
    before = pages.count_documents({})
    argv = [sys.executable, "-m", "benchmarks.output_readers", *map(str, load), str(seconds)]
    figures = json.loads(subprocess.check_output(argv, env=stage.environment, timeout=_TIMEOUT_S))
    return {"documents": (pages.count_documents({}) - before) / seconds / load.written, **figures}


def run(bench: Bench) -> Outcome:
    """Have each writer write 50 items a second, in a process of its own, while one async process reads them.

    The readers connect first. Their commands are counted from the signal that starts the writers until the calls have
    ended. A delay lasts from `write` until a reader has the item. The case fails unless each gets every item in order.
    """
    seconds = bench.size(6, 2)
    with bench.folder("output") as folder, outbox_stage(folder) as stage:
        stage.start_program("worker", _WORKER, " ready.")
        figures = {name: _measure(stage, load, seconds) for name, load in _LOADS.items()}
    columns = (*Load._fields, "documents/s of a stream", "readers' commands/s", "median delay, s")
    rows = [[*map(str, load), *map(number, figures[name].values())] for name, load in _LOADS.items()]
    return Outcome(figures, [Table("Output at 50 items a second for each writer", columns, rows)])


CASES = (Case("output", "Streaming a call's output", run),)
