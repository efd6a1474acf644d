"""Batch tasks and bots, many coroutines in one worker, and the delay of `aget`.

A rate is timed from the first call until the last job has run. Each system has one worker and one sender. The peers use
Valkey, which syncs once a second.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.contestant import Ledger
from benchmarks.figures import Spread, number
from benchmarks.ledger import FOLDER
from benchmarks.outbox_contestant import OutboxContestant
from benchmarks.outbox_stage import outbox_stage
from benchmarks.peers import peer
from benchmarks.peers.dramatiq import DRAMATIQ
from benchmarks.peers.pgqueuer import PGQUEUER
from benchmarks.peers.redis_server import AppendOnlyRedis
from benchmarks.rounds import Field
from outbox_core.dev import Supervisor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from benchmarks.bench import Bench

_TIMEOUT_S = 300
_CELERY_WORKER = ("worker", "-lWARNING", "--without-mingle")
_WORKERS = {
    "celery_batches": ("celery", "-A", "app", *_CELERY_WORKER, "-c2"),
    "taskiq": ("taskiq", "worker", "app:broker", "--workers=1", "--max-async-tasks=1000", "--log-level=WARNING"),
    "arq": ("arq", "app.WorkerSettings"),
}


class _System:
    """A worker, and the program that sends it jobs."""

    def __init__(self, sender: Sequence[str], environment: Mapping[str, str], pid: int) -> None:
        self._sender = sender
        self._environment = environment
        self._pid = pid
        self._sent = 0

    def send(self, kind: str, jobs: int) -> Any:  # noqa: ANN401 - JSON
        argv = [*self._sender, kind, str(self._sent), str(jobs)]
        return json.loads(subprocess.run(argv, env=self._environment, check=True, stdout=subprocess.PIPE).stdout)

    def rate(self, kind: str, jobs: int) -> float:
        began: float = self.send(kind, jobs)
        self._sent += jobs
        ledger = Ledger(Path(self._environment[FOLDER]))
        while len(times := ledger.read().starts) < self._sent:
            if time.time() - began > _TIMEOUT_S:
                raise TimeoutError(f"only {len(times)} of {self._sent} jobs have run")
            time.sleep(0.5)
        return jobs / (max(times.values()) - began)

    def megabytes(self) -> float:
        main = psutil.Process(self._pid)
        return float(sum(process.memory_info().rss for process in (main, *main.children(recursive=True)))) / 2**20


@contextmanager
def _ours(bench: Bench, *options: str) -> Iterator[_System]:
    with bench.folder("outbox") as folder, outbox_stage(folder) as stage, Supervisor() as supervisor:
        environment = dict(stage.environment)
        environment["BENCH_BROKER_URL"] = environment.pop("OUTBOX_BROKER_URL")
        environment.pop("OUTBOX_BOTS", None)
        argv = [sys.executable, "-m", "celery", "-A", "benchmarks.batch_app", *_CELERY_WORKER, *options]
        worker = supervisor.spawn("worker", argv, log=folder / "worker.log", env=environment)
        yield _System([sys.executable, "-m", "benchmarks.batch_app"], environment, worker.pid)


@contextmanager
def _peer(bench: Bench, name: str) -> Iterator[_System]:
    home = Path(peer.__file__).with_name(name)
    peer.install(home, bench.cache)
    python = str(peer.interpreter(home, bench.cache))
    with (
        bench.folder(name) as folder,
        AppendOnlyRedis(folder / "broker", fsync="everysec") as broker,
        Supervisor() as supervisor,
    ):
        (folder / "ledger").mkdir()
        environment = peer.environment_of(home) | {"BENCH_BROKER_URL": broker.url, FOLDER: str(folder / "ledger")}
        worker = supervisor.spawn("worker", [python, "-m", *_WORKERS[name]], log=folder / "worker.log", env=environment)
        yield _System([python, "-m", "app"], environment, worker.pid)


def _version(name: str) -> str:
    return peer.versions(Path(peer.__file__).with_name(name), name.replace("_", "-"))


def _rates(bench: Bench, steps: Mapping[str, Callable[[int], float]], jobs: int) -> dict[str, Spread]:
    for warm_up in steps.values():
        warm_up(jobs // 10)
    found = interleaved(bench, [(name, partial(step, jobs)) for name, step in steps.items()])
    return {name: Spread.of(rates) for name, rates in found.items()}


def batches(bench: Bench) -> Outcome:
    """Run no-op jobs on two processes. Ours are sent in `outbox.batch()` or with `append_many`."""
    with (
        _ours(bench, "-c2") as ours,
        _peer(bench, "celery_batches") as celery_batches,
        Field(bench, [DRAMATIQ, PGQUEUER], 2) as others,
    ):
        steps: dict[str, Callable[[int], float]] = {
            **{kind: partial(ours.rate, kind) for kind in ("single", "batch", "single-bot", "batch-bot")},
            "celery-batches": partial(celery_batches.rate, "batch"),
        }
        for name, running in others.running.items():
            steps[name] = partial(lambda one, jobs: float(one.measure(jobs, []).rate), running)
        rates = _rates(bench, steps, bench.size(10_000, 1_000))
    rows = [[name, spread.text()] for name, spread in rates.items()]
    note = f"{OutboxContestant(name='outbox').prepare(bench.cache).version}; {_version('celery_batches')}."
    table = Table("No-op jobs", ("jobs", "jobs/s"), rows, note)
    return Outcome({name: spread.document() for name, spread in rates.items()}, [table])


def coroutines(bench: Bench) -> Outcome:
    """Run coroutines that each wait for a second, in one worker that takes 1,000 at a time."""
    with ExitStack() as stack:
        systems = {name: stack.enter_context(_peer(bench, name)) for name in ("taskiq", "arq")}
        systems["outbox"] = stack.enter_context(_ours(bench, "--pool=threads", "-c1000"))
        steps = {name: partial(system.rate, "coroutine") for name, system in systems.items()}
        rates = _rates(bench, steps, bench.size(5_000, 500))
        memory = {name: system.megabytes() for name, system in systems.items()}
    rows = [[name, spread.text(), number(memory[name])] for name, spread in rates.items()]
    figures = {name: spread.document() for name, spread in rates.items()}
    table = Table("Coroutines of 1 s", ("system", "jobs/s", "MB"), rows, f"{_version('taskiq')}, {_version('arq')}.")
    return Outcome({**figures, "megabytes": memory}, [table])


def awaiting(bench: Bench) -> Outcome:
    """Await one no-op task at a time, on an idle worker."""
    with _ours(bench, "-c2") as ours:
        ours.send("awaited", 3)
        delays = ours.send("awaited", bench.size(41, 5))
    figures = {name: statistics.median(one[place] for one in delays) for place, name in enumerate(("start", "return"))}
    row = [number(value) for value in figures.values()]
    return Outcome(figures, [Table("Median ms", ("call to start", "end to the return of aget"), [row])])


CASES = (
    Case("batches", "Batch tasks and bots", batches),
    Case("coroutines", "Many coroutines in one worker", coroutines),
    Case("awaiting", "The delay of aget", awaiting),
)
