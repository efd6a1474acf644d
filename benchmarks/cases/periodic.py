"""The schedules of tasks on real workers with default settings. The group `periodic` selects every case."""

from __future__ import annotations

import statistics
import subprocess
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.everyday_pool import pool
from benchmarks.figures import Spread, number, ratios
from benchmarks.peers.peer import environment_of, install, interpreter, versions
from benchmarks.peers.redis_server import AppendOnlyRedis
from outbox_core.dev import Supervisor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from benchmarks.bench import Bench
    from benchmarks.measuring import MongoObserver

GROUP = "periodic"

_APP = "benchmarks.periodic_app"
_REDBEAT = Path(__file__).parents[1] / "peers" / "redbeat"
_TIMEOUT_S = 600


def start(bench: Bench) -> Outcome:
    """Time from an occurrence to the start of its task, on three idle workers of two processes, without beat."""
    count = bench.size(40, 4)
    with bench.folder(GROUP) as folder, pool("durable", folder, (2, 2, 2), app=_APP, beat=False) as system:
        system.send(1, 0, mode="often")
        system.wait("started", count + 1)
        delays = [1_000 * at - scheduled for scheduled, at in system.records("started")[1:]]
    figures = {"median": statistics.median(delays), "longest": max(delays)}
    table = Table("From an occurrence to its start, ms", tuple(figures), [list(map(number, figures.values()))])
    return Outcome(figures, [table])


def burst(bench: Bench) -> Outcome:
    """Make many schedules due at one time, and wait until each has its call, which no worker runs.

    The outbox has three workers. RedBeat has one active beat, and a Valkey that flushes once a second.
    """
    count = bench.size(10_000, 300)
    with (
        bench.folder(GROUP) as folder,
        pool("durable", folder, (1, 1, 1), app=_APP, beat=False) as system,
        _redbeat(bench, count) as theirs,
    ):
        if system.mongo is None:
            raise RuntimeError("the deployment has no MongoDB")
        system.send(count, 0, bulk=True, mode="hourly")
        ours: Callable[[], float] = partial(_rate, system.mongo, count)
        found = interleaved(bench, [("outbox", ours), ("redbeat", theirs)])
    spreads = {name: Spread.of(values) for name, values in found.items()}
    spreads["ratio"] = ratios(found["outbox"], found["redbeat"])
    row = [spread.text() for spread in spreads.values()]
    note = f"{versions(_REDBEAT, 'celery', 'celery-redbeat')}."
    table = Table(f"{count:,} schedules that are due at once, calls/s", tuple(spreads), [row], note)
    return Outcome({name: spread.document() for name, spread in spreads.items()}, [table])


def _rate(mongo: MongoObserver, count: int) -> float:
    effects = mongo.database["trigger_effects"]
    schedules = mongo.database["schedules"]
    effects.delete_many({})
    due = datetime.now(UTC) + timedelta(seconds=5)
    schedules.update_many({}, {"$set": {"next_at": due, "fire_at": due}})
    while schedules.find_one({"app": "", "fire_at": {"$lte": due}}, ["_id"]):
        if time.time() > due.timestamp() + _TIMEOUT_S:
            raise TimeoutError("the schedules were not fired")
        time.sleep(0.02)
    seconds = time.time() - due.timestamp()
    if effects.count_documents({}) != count:
        raise RuntimeError("an occurrence has no call, or two")
    return count / seconds


@contextmanager
def _redbeat(bench: Bench, count: int) -> Iterator[Callable[[], float]]:
    install(_REDBEAT, bench.cache)
    python = interpreter(_REDBEAT, bench.cache)
    with (
        bench.folder("redbeat") as folder,
        AppendOnlyRedis(folder / "broker", fsync="everysec") as broker,
        Supervisor() as supervisor,
    ):
        environment = environment_of(_REDBEAT) | {"BENCH_BROKER_URL": broker.url}
        beat = [str(python), "-m", "celery", "-A", "app", "beat"]
        supervisor.spawn("beat", beat, log=folder / "beat.log", env=environment, cwd=folder)
        argv = [str(python), str(_REDBEAT / "app.py"), str(count)]
        yield lambda: count / float(subprocess.check_output(argv, env=environment, timeout=_TIMEOUT_S))


CASES = tuple(Case(f"{GROUP}-{run.__name__}", "Periodic tasks", run, GROUP) for run in (start, burst))
