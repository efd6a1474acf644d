"""A cancellation of 10,000 workflows by a filter, which is killed and repeated beside other work in the same queue."""

from __future__ import annotations

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from celery import Celery

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.cases.backfill import wait_for
from benchmarks.figures import number, percentile
from benchmarks.outbox_stage import OutboxStage, outbox_stage
from outbox_core import install
from outbox_core.dev import Supervisor

if TYPE_CHECKING:
    from collections.abc import Mapping

_OTHER_GAP_S = 0.5
_CHECK_EVERY = 10
_KINDS = {"waiting": "that wait for a signal", "calling": "that wait for a task with an undo of its own"}


def _start_worker(stage: OutboxStage, supervisor: Supervisor, name: str) -> None:
    argv = [sys.executable, "-m", "celery", "-A", "benchmarks.undo_app", "worker", "-c2", "-lINFO", "-n", name]
    log = stage.folder / f"{name}.log"
    worker = supervisor.spawn(name, argv, log=log, env=stage.environment)
    worker.await_ready(lambda: b" ready." in log.read_bytes(), timedelta(minutes=2))


def _count(stage: OutboxStage, query: Mapping[str, object]) -> int:
    return stage.database["trigger_effects"].count_documents(query)


def _recorded(stage: OutboxStage, name: str) -> list[tuple[int, float]]:
    path = stage.ledger / name
    lines = path.read_text("ascii").split("\n")[:-1] if path.exists() else []
    return [(int(call), float(at)) for call, at in map(str.split, lines)]


def _kill_and_repeat(stage: OutboxStage, name: str, count: int) -> None:
    outbox = str(Path(sys.executable).with_name("outbox"))
    command = [outbox, "tasks", "cancel", "--name", name, "--why", "benchmark", "--yes"]
    cancelled = {"bot_id": name, "outcome": "cancelled"}
    with subprocess.Popen(command, env=stage.environment) as process:
        try:
            wait_for(lambda: _count(stage, cancelled) >= count // 2 or process.poll() is not None, 0.2)
        finally:
            process.kill()
    if process.returncode >= 0:
        raise RuntimeError("the cancellation ended before it was killed")
    subprocess.run(command, env=stage.environment, check=True)


def _call_during_cancellation(stage: OutboxStage, sender: Celery, name: str, count: int) -> dict[int, float]:
    """Call the other task until no undo is left. Returns the time of each call."""
    called: dict[int, float] = {}
    with ThreadPoolExecutor(1) as thread:
        cancellation = thread.submit(_kill_and_repeat, stage, name, count)

        def call_and_check() -> bool:
            call = len(called)
            called[call] = time.time()
            sender.send_task("other", (call,), durable=True)
            if not cancellation.done() or call % _CHECK_EVERY:
                return False
            cancellation.result()
            return not _count(stage, {"bot_id": {"$ne": "other"}, "state": {"$ne": "done"}})

        wait_for(call_and_check, _OTHER_GAP_S)
    wait_for(lambda: len(_recorded(stage, "started")) >= len(called))
    return called


def run_cancellation(name: str, bench: Bench) -> Outcome:
    """Measure how late other work starts. Raises if an undo runs twice or never."""
    count = bench.size(10_000, 2_000)
    expected = range(-count if name == "calling" else 0, count)
    with bench.folder("undo") as folder, outbox_stage(folder) as stage, Supervisor() as supervisor:
        sender = Celery("undo", broker=stage.environment["OUTBOX_BROKER_URL"], set_as_current=False)
        with closing(install(sender, stage.outbox.settings)) as outbox:
            for worker in ("first", "second"):
                _start_worker(stage, supervisor, worker)
            with outbox.batch():
                for call in range(count):
                    sender.send_task(name, (call,), durable=True)
            wait_for(lambda: _count(stage, {"waits_for": "wait_for:never"}) == count, 2)
            called = _call_during_cancellation(stage, sender, name, count)
        undone = _recorded(stage, "undone")
        waits = [at - called[call] for call, at in _recorded(stage, "started")]
    if sorted(call for call, _at in undone) != list(expected):
        raise RuntimeError(f"{len(undone):,} undos ran, instead of each of {len(expected):,} once")
    seconds = max(at for _call, at in undone) - called[0]
    columns = ("undos run once", "s", "other calls", "their start, s: median", "longest")
    row = [f"{len(undone):,}", number(seconds), str(len(waits)), number(percentile(waits, 0.5)), number(max(waits))]
    return Outcome({"longest_wait": max(waits)}, [Table(f"{count:,} workflows {_KINDS[name]}", columns, [row])])


CASES = tuple(
    Case(f"undo-{name}", f"Cancelling workflows {text}", partial(run_cancellation, name), "undo")
    for name, text in _KINDS.items()
)
