"""Steps, sleeps and signals on real workers with default settings. The group `steps` selects every case."""

from __future__ import annotations

import statistics
import time
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.cases.dispatcher import call_to_start_ms
from benchmarks.cases.durable import BATCH
from benchmarks.comparing import Workload, rate
from benchmarks.contestant import Unavailable
from benchmarks.everyday_pool import pool
from benchmarks.figures import Spread, number, ratios
from benchmarks.peers import dbos, temporal
from benchmarks.peers.inside import STEPS, chunks
from benchmarks.rounds import Field
from outbox_core.common.ids import task_key
from outbox_core.engine.model.states import LIVE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from pymongo.collection import Collection

    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool
    from benchmarks.measuring import MongoObserver
    from benchmarks.peers.peer import Peer
    from benchmarks.rounds import Running

GROUP = "steps"
BASELINE_COMMANDS = 6
"""The commands of a lone task, counted in the same way in the last version that had no steps."""

_APP = "benchmarks.steps_app"
_LIVE = {"state": {"$in": [state.value for state in LIVE]}}
_WAITING = {"waits_for": {"$type": "string"}}
_TIMEOUT_S = 180
_COUNTING_S = 10
"""A multiple of every tick's period, so that each count includes the same number of ticks."""


def cost(bench: Bench) -> Outcome:
    """Time the body of a task, on one process. Each round takes the median of seven alternating runs of each task.

    A step returns a small integer. A bare write sets one field of a small document by `_id`, from a task on the same
    worker, with the outbox's client options and write concern.
    """
    few, repeats = bench.size((100, 7), (20, 2))
    modes = {"writes": f"writes {few}", "few": f"steps {few}", "many": f"steps {10 * few}"}
    with _deployment(bench, 1) as system:

        def measure() -> list[float]:
            samples = [[_body_ms(system, mode) for mode in modes.values()] for _ in range(repeats)]
            return [statistics.median(column) for column in zip(*samples, strict=True)]

        for mode in modes.values():
            _body_ms(system, mode)
        found = dict(zip(modes, zip(*interleaved(bench, [("all", measure)])["all"], strict=True), strict=True))
    spreads = {name: Spread.of(values) for name, values in found.items()}
    spreads["ratio"] = ratios(found["few"], found["writes"])
    spreads["growth"] = ratios(found["many"], found["few"])
    columns = (f"{few} bare writes", f"{few} steps", f"{10 * few:,} steps", "step / write", "growth")
    table = Table("Milliseconds in a task's body", columns, [[spread.text() for spread in spreads.values()]])
    return Outcome(_documents(spreads), [table])


def _body_ms(system: Pool, mode: str) -> float:
    system.send(1, 0, mode=mode)
    return 1_000 * (system.wait() - system.wait("started"))


def sleepers(bench: Bench) -> Outcome:
    """Run the same batch of no-op tasks on a deployment with sleeping tasks and on one without, in rotation.

    One task suspends for 30 days, and its effect is copied. The batch runs in the same tenant and queue. Memory is the
    summed RSS of the worker's processes after each batch.
    """
    count, jobs = bench.size((100_000, 10_000), (2_000, 500))
    workload = replace(BATCH, jobs=jobs)
    with _deployment(bench, 2) as empty, _deployment(bench, 2) as loaded:
        _add_sleepers(loaded, count)
        steps = [("empty", partial(_load, empty, workload)), ("loaded", partial(_load, loaded, workload))]
        for _, warm_up in steps:
            warm_up()
        found = interleaved(bench, steps)
        _await_count(loaded, _WAITING, count)
    titles = {
        "rate": "no-op tasks in a batch: jobs/s",
        "memory": "worker memory (RSS): MB",
        "keys": "index keys examined per task",
        "documents": "documents examined per task",
    }
    spreads, rows = {}, []
    for name, title in titles.items():
        beside, alone = ([one[name] for one in found[side]] for side in ("loaded", "empty"))
        spreads[name] = ratios(beside, alone)
        rows.append([title, Spread.of(beside).text(), Spread.of(alone).text(), spreads[name].text()])
    table = Table("Sleeping tasks, 2 processes", ("measure", f"{count:,} sleeping", "none", "ratio"), rows)
    return Outcome(_documents(spreads), [table])


def _add_sleepers(system: Pool, count: int) -> None:
    """Let one task suspend, and copy its effect."""
    system.send(1, 0, mode="sleep")
    _await_count(system, _WAITING, 1)
    (model,) = _effects(system).find(_WAITING)
    for chunk in chunks(1, count - 1):
        names = (f"sleeper-{index}" for index in chunk)
        copies = [{**model, "_id": task_key(model["tenant_id"], name), "event_id": name} for name in names]
        _effects(system).insert_many(copies)


def _load(system: Pool, workload: Workload) -> dict[str, float]:
    before = _mongo(system).counts()
    speed = rate(system, workload)
    spent = _mongo(system).counts().since(before)
    return {
        "rate": speed,
        "memory": sum(process.memory_info().rss for process in system.processes()) / 2**20,
        "keys": spent.keys / workload.jobs,
        "documents": spent.documents / workload.jobs,
    }


def signals(bench: Bench) -> Outcome:
    """Time from the call of `signal` to the line after `wait_for`: the median of 40 calls at random intervals.

    Each signal resumes another suspended task, which has one finished step. In a transaction, the time includes the
    commit.
    """
    workload = Workload("signals", "", (2,), call_to_start_ms, jobs=bench.size(40, 8), interval=0.15)
    titles = {
        "call": "call to start",
        "signal": "signal to resumption",
        "signal-in-transaction": "signal in a transaction to resumption",
    }
    with _deployment(bench, *workload.workers) as system:
        for mode in titles:
            _delay_ms(system, replace(workload, jobs=4), mode)
        found = interleaved(bench, [(mode, partial(_delay_ms, system, workload, mode)) for mode in titles])
    figures, rows = {}, []
    for mode, title in titles.items():
        spreads = {"ms": Spread.of(found[mode]), "ratio": ratios(found[mode], found["call"])}
        figures[mode] = _documents(spreads)
        rows.append([title, *(spread.text() for spread in spreads.values())])
    return Outcome(figures, [Table("Delays, 2 idle processes", ("delay", "ms", "against call to start"), rows)])


def _delay_ms(system: Pool, workload: Workload, mode: str) -> float:
    if mode != "call":
        system.send(workload.jobs, 0, mode="wait")
        system.wait()
        _await_count(system, _LIVE | _WAITING, workload.jobs)
    return call_to_start_ms(system, workload, mode)


def beside_dbos(bench: Bench) -> Outcome:
    """Run a backlog of workflows of five no-op steps, until the store reports that all are done.

    The outbox's calls are one batch, and DBOS's are one transaction. `outbox` is a prefork pool of two processes,
    `outbox-32` one of 32, and `outbox-threads` one worker of 64 threads. `dbos` is two processes with default settings.
    `dbos-tuned` is one process that runs 48 workflows on 12 connections, and polls every 20 ms instead of every second.
    PostgreSQL has `fsync` and `synchronous_commit` on. The target compares `outbox-threads` with the faster DBOS.
    """
    return _beside(bench, dbos.VARIANTS, bench.size(1_000, 100), warm_up_jobs=bench.size(500, 100))


def beside_temporal(bench: Bench) -> Outcome:
    """Run the workflows of `beside_dbos` beside Temporal's development server, which is not a production cluster.

    A step is an activity in `temporal`, and a local activity in `temporal-local`.
    Temporal stores consecutive local activities together, so a crash can repeat several of them.
    A workflow is done when Temporal's visibility store lists it as completed.
    The case is skipped if the `temporal` command is not on PATH.
    """
    try:
        temporal.find_temporal()
    except Unavailable as error:
        bench.failures["temporal"] = str(error)
        bench.tell(f"  skipping Temporal: {error}")
        return Outcome({}, [])
    jobs, warm_up_jobs = bench.size((300, 50), (20, 5))
    return _beside(bench, temporal.VARIANTS, jobs, warm_up_jobs=warm_up_jobs, caveat=temporal.CAVEAT)


def _beside(bench: Bench, variants: Sequence[Peer], jobs: int, *, warm_up_jobs: int, caveat: str = "") -> Outcome:
    with (
        _deployment(bench, 2) as prefork,
        _deployment(bench, 32) as large,
        _deployment(bench, 64, kind="threads") as threads,
        Field(bench, variants, 2) as peers,
    ):
        ours = {"outbox": prefork, "outbox-32": large, "outbox-threads": threads}
        work: dict[str, Callable[[int], float]] = {name: partial(_workflow_rate, one) for name, one in ours.items()}
        work |= {name: partial(_peer_rate, one) for name, one in peers.running.items()}
        for warm_up in work.values():
            warm_up(warm_up_jobs)
        found = interleaved(bench, [(name, partial(measure, jobs)) for name, measure in work.items()])
        if any(len(one.records("finished")) != one.sent for one in ours.values()):
            raise RuntimeError("a workflow was repeated without a crash")
        peers.check()
    fastest = found["outbox-threads"]
    against = {name: ratios(fastest, values) for name, values in found.items() if name not in peers.failed}
    figures: dict[str, Any] = {"rates": _documents({name: Spread.of(found[name]) for name in against})}
    if not peers.failed:
        figures["ratio"] = min(against[peer.name].median for peer in variants)
    rows = [[name, Spread.of(found[name]).text(), ratio.text()] for name, ratio in against.items()]
    notes = [f"{name} dropped out: {reason}." for name, reason in peers.failed.items()]
    notes += {f"{peer.prepare(bench.cache).version}." for peer in variants if peer.name in against}
    if caveat:
        notes.append(caveat)
    columns = ("contestant", "workflows/s", "outbox-threads / contestant")
    return Outcome(figures, [Table(f"{jobs:,} workflows of {STEPS} steps", columns, rows, " ".join(notes))])


def _workflow_rate(system: Pool, jobs: int) -> float:
    began = system.send(jobs, 0, bulk=True, mode=f"steps {STEPS}")
    system.wait()
    _await_count(system, _LIVE, 0)
    return jobs / (time.time() - began)


def _peer_rate(peer: Running, jobs: int) -> float:
    return peer.measure(jobs, []).rate


def commands(bench: Bench) -> Outcome:
    """Count the commands of lone tasks, from the call to the stored outcome, beyond those of an idle worker.

    It counts all commands of 10 s in which 25 tasks run one at a time, less those of an idle 10 s. The target compares
    the rounded count with `BASELINE_COMMANDS`.
    """
    jobs = 25
    with _deployment(bench, 1) as system:
        _commands(system, jobs, f"steps {STEPS}")
        idle = _commands(system, 0, "")
        counts = {"plain": _commands(system, jobs, ""), "steps": _commands(system, jobs, f"steps {STEPS}")}
    names = sorted({*counts["plain"], *counts["steps"]})
    each = {
        kind: {name: (sent.get(name, 0) - idle.get(name, 0)) / jobs for name in names} for kind, sent in counts.items()
    }
    totals = {kind: sum(by_name.values()) for kind, by_name in each.items()}
    rows = [[name, *(number(by_name[name]) for by_name in each.values())] for name in names]
    rows.append(["all", *map(number, totals.values())])
    note = f"Before steps were added, a task took {BASELINE_COMMANDS} commands."
    table = Table("MongoDB commands per lone task", ("command", "no steps", f"{STEPS} steps"), rows, note)
    return Outcome({**totals, "by_name": each, "extra": round(totals["plain"]) - BASELINE_COMMANDS}, [table])


def _commands(system: Pool, jobs: int, mode: str) -> dict[str, int]:
    """Send tasks one at a time, and return every command of a fixed period."""
    before = _mongo(system).counts()
    ends = time.monotonic() + _COUNTING_S
    for _ in range(jobs):
        system.send(1, 0, mode=mode)
        system.wait()
        time.sleep(0.1)
    if time.monotonic() > ends:
        raise RuntimeError(f"{jobs} tasks took more than {_COUNTING_S} s")
    time.sleep(max(0, ends - time.monotonic()))
    return _mongo(system).counts().since(before).commands


@contextmanager
def _deployment(bench: Bench, *workers: int, kind: str = "prefork") -> Iterator[Pool]:
    with bench.folder(GROUP) as folder, pool("durable", folder, workers, kind=kind, app=_APP) as system:
        yield system


def _mongo(system: Pool) -> MongoObserver:
    if system.mongo is None:
        raise RuntimeError("the deployment has no MongoDB")
    return system.mongo


def _effects(system: Pool) -> Collection[dict[str, Any]]:
    return _mongo(system).database["trigger_effects"]


def _await_count(system: Pool, query: dict[str, Any], count: int) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while (found := _effects(system).count_documents(query)) != count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{found} effects match {query}, not {count}")
        time.sleep(0.01)


def _documents(spreads: dict[str, Spread]) -> dict[str, Any]:
    return {name: spread.document() for name, spread in spreads.items()}


CASES = tuple(
    Case(f"{GROUP}-{name}", "Steps and signals", run, GROUP)
    for name, run in (
        ("cost", cost),
        ("sleepers", sleepers),
        ("signals", signals),
        ("dbos", beside_dbos),
        ("temporal", beside_temporal),
        ("commands", commands),
    )
)
