"""The memory that moving and erasing many tasks needs."""

import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.figures import number
from benchmarks.outbox_stage import OutboxStage, outbox_stage
from outbox_core.engine.model.effect import NewTask

_PAGE = 1_000
_SELECTED = ("--tenant", "acme", "--rate", "100000")


def measure_command(stage: OutboxStage, *words: str) -> tuple[float, float]:
    """Run a command, and return its seconds and its peak RSS in MB."""
    command = [str(Path(sys.executable).with_name("outbox")), *words, "--why", "benchmark", "--yes"]
    began = time.monotonic()
    peak = 0
    with psutil.Popen(command, env=stage.environment) as process:
        while process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                peak = max(peak, process.memory_info().rss)
            time.sleep(0.05)
    if process.returncode:
        raise RuntimeError(f"outbox {' '.join(words)} failed")
    return time.monotonic() - began, peak / 2**20


def _round(stage: OutboxStage, count: int) -> dict[str, tuple[float, float]]:
    for first in range(0, count, _PAGE):
        ids = map(str, range(first, first + _PAGE))
        calls = [NewTask(tenant_id="acme", task_id=one, bot_id="mail", message='{"args":["ada"]}') for one in ids]
        stage.outbox.tenant("acme").effects.enqueue(calls)
    found = {"tasks move": measure_command(stage, "tasks", "move", *_SELECTED, "--to", "reports")}
    stage.observer.database["trigger_effects"].update_many({}, [{"$set": {"state": "done", "done_at": "$$NOW"}}])
    found["tasks erase"] = measure_command(stage, "tasks", "erase", *_SELECTED)
    found["erase-tenant"] = measure_command(stage, "erase-tenant", "acme")
    return found


def run(bench: Bench) -> Outcome:
    """Run each command on 10,000 and on 100,000 tasks, and compare the peak RSS of its process."""
    counts = bench.size((10_000, 100_000), (1_000, 2_000))
    with bench.folder("erasure") as folder, outbox_stage(folder) as stage:
        small, large = (_round(stage, count) for count in counts)
    ratios = {name: large[name][1] / small[name][1] for name in small}
    rows = [[name, *map(number, (*small[name], *large[name], ratios[name]))] for name in small]
    columns = ("command", *(f"{count:,} tasks, {unit}" for count in counts for unit in ("s", "MB")), "memory ratio")
    return Outcome({"growth": max(ratios.values())}, [Table("Moving and erasing", columns, rows)])


CASES = (Case("erasure", "Moving and erasing", run),)
