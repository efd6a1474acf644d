"""Servers and workers for `cost_app`: on this checkout, on an earlier release or on plain Celery."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.contestant import Unavailable
from benchmarks.everyday_pool import Pool, pool
from benchmarks.outbox_stage import outbox_stage
from benchmarks.release import ROOT, export

if TYPE_CHECKING:
    from collections.abc import Iterator

    from benchmarks.bench import Bench
    from benchmarks.outbox_stage import OutboxStage

LONG_IDLE_S = 12
"""Time for workers to reach their longest intervals between polls."""

_APP = "benchmarks.cost_app"
_PREPARE = "import outbox_core, {app} as cost; cost.app.outbox.ensure_schema(); print(outbox_core.__file__)"
_WARM_UP_JOB_S = 0.3


def sources(bench: Bench) -> dict[str, Path]:
    """Return the folders of this checkout and, if it is wanted and available, of the earlier release."""
    found = {"outbox": ROOT}
    if not bench.release:
        return found
    try:
        found["release"] = export(bench.release, bench.cache)
    except Unavailable as error:
        bench.failures["release"] = str(error)
        bench.tell(f"  skipping the earlier release: {error}")
    else:
        bench.facts["release"] = {"version": f"effect-outbox at {bench.release}"}
    return found


@contextmanager
def durable_pool(
    bench: Bench, source: Path = ROOT, *, subscriber: bool = False, app: str = _APP
) -> Iterator[tuple[Pool, OutboxStage]]:
    """Start servers and a sender. The package in `source` creates its own indexes, in a new database."""
    with bench.folder("cost") as folder, outbox_stage(folder) as stage, ExitStack() as stack:
        environment = stage.environment
        del environment["OUTBOX_BOTS"]
        environment.update(
            OUTBOX_MONGO_DB="cost", BENCH_DURABLE="1", BENCH_BROKER_URL=stage.broker.url, PYTHONPATH=str(ROOT)
        )
        if subscriber:
            environment["BENCH_SUBSCRIBER"] = "1"
        prepare = [sys.executable, "-c", _PREPARE.format(app=app)]
        imported = subprocess.check_output(prepare, cwd=source, env=environment, text=True)
        if not source.samefile(Path(imported).parents[1]):
            raise RuntimeError(f"the app imported {imported.strip()} instead of the package in {source}")
        system = Pool("durable", environment, folder, stack, app, cwd=source)
        system.servers = stage.servers
        system.mongo = stage.observer
        yield system, stage


@contextmanager
def celery_pool(bench: Bench) -> Iterator[Pool]:
    """Start a broker and a sender for plain Celery."""
    with bench.folder("celery") as folder, pool("celery", folder, (), app=_APP) as system:
        yield system


@contextmanager
def warm_workers(system: Pool, count: int, processes: int) -> Iterator[None]:
    """Start workers and run two jobs for each process. Gossip is off, because its cost grows with each worker."""
    try:
        system.add_workers(*[processes] * count, flags=("--without-mingle", "--without-gossip"))
        system.send(2 * count * processes, _WARM_UP_JOB_S)
        system.wait()
        yield
        if any(worker.poll() is not None for worker in system.workers):
            raise RuntimeError("a worker exited during the measurement")
        if len(system.records("started")) != system.sent:
            raise RuntimeError("a job was repeated without a crash")
    finally:
        for worker in system.workers:
            worker.kill()
