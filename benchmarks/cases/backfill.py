"""A backfill of 100 tenants that is killed and repeated beside live events, and the memory that a backfill needs.

Live events go to the same tenants, subscriber and ordering keys as the backfill. The command runs without the app.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.cases.erasure import measure_command
from benchmarks.figures import number, percentile
from benchmarks.outbox_stage import OutboxStage, outbox_stage, tenant_names
from outbox_core.dev import Supervisor
from outbox_core.engine.store.audit import MongoAuditLog

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_TENANTS = tenant_names(100)
_KEYS = 4
_COMMAND = ("subscriptions", "backfill", "index", "--since", "1d")
_LIVE_GAP_S = 0.5
_CHECK_EVERY = 20
_TIMEOUT_S = 900
_SUBSCRIBERS = {
    "plain": "a task",
    "ordered": "a task with an ordering key",
    "limited": "a task with a concurrency of 8",
    "bot": "a bot with an ordering key",
    "rate": "a task with a rate of 10/s",
    "slow": "an ordered task of 0.4 s",
    "again": "a task that has had them, with --again",
}
_WATCHED_STARTS = {"rate": 400, "slow": 400}
"""These backfills would take over half an hour, so only their first runs are measured."""


def _tenant_and_key(event_number: int) -> tuple[str, str]:
    turn, tenant = divmod(event_number, len(_TENANTS))
    return _TENANTS[tenant], f"key-{turn % _KEYS}"


def _store_history(stage: OutboxStage, count: int) -> None:
    for first, tenant in enumerate(_TENANTS):
        numbers = range(first, count, len(_TENANTS))
        events = [{"type": "job", "subject": _tenant_and_key(one)[1], "data": {"number": one}} for one in numbers]
        stage.outbox.append_many(tenant, events)
        stage.outbox.drain_tenant(tenant)


def _subscribe_each_tenant(stage: OutboxStage) -> None:
    for tenant in _TENANTS:
        stage.outbox.subscribe(tenant, "index", "index", types=["job"])


def wait_for(condition: Callable[[], object], gap_s: float = 0.05) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the backfill has stopped making progress")
        time.sleep(gap_s)


def _start_worker(stage: OutboxStage, supervisor: Supervisor, name: str, kind: str) -> None:
    argv = [sys.executable, "-m", "celery", "-A", "benchmarks.backfill_app", "worker", "-c2", "-lINFO", "-n", name]
    log = stage.folder / f"{name}.log"
    worker = supervisor.spawn(name, argv, log=log, env={**stage.environment, "BENCH_SUBSCRIBER": kind})
    worker.await_ready(lambda: b" ready." in log.read_bytes(), timedelta(minutes=2))


def _run_history(stage: OutboxStage, count: int) -> list[str]:
    """Deliver the history as live events, forget their starts, and return the options that repeat only those."""
    _store_history(stage, count)
    wait_for(lambda: len(_starts(stage)) >= count, 1)
    wait_for(lambda: not stage.database["trigger_effects"].find_one({"state": {"$ne": "done"}}), 1)
    (stage.ledger / "started").write_text("")
    return ["--again", "--until", stage.outbox.store.maintenance.now().isoformat()]


def _kill_and_repeat(stage: OutboxStage, options: Sequence[str]) -> None:
    command = [str(Path(sys.executable).with_name("outbox")), *_COMMAND, *options, "--why", "benchmark", "--yes"]
    midway = stage.outbox.tenant(sorted(_TENANTS)[len(_TENANTS) // 2])
    with subprocess.Popen(command, env=stage.environment) as process:
        try:
            wait_for(lambda: midway.part(MongoAuditLog).rows() or process.poll() is not None)
        finally:
            process.kill()
    if process.returncode >= 0:
        raise RuntimeError("the backfill ended before it was killed")
    subprocess.run(command, env=stage.environment, check=True)


def _starts(stage: OutboxStage) -> list[tuple[int, float]]:
    path = stage.ledger / "started"
    lines = path.read_text("ascii").split("\n")[:-1] if path.exists() else []
    return [(int(event_number), float(at)) for event_number, at in map(str.split, lines)]


def _publish_during_backfill(
    bench: Bench, stage: OutboxStage, count: int, watched: int, options: Sequence[str]
) -> dict[int, float]:
    """Publish until `watched` past events have started. Returns the time at which each live event was published."""
    published: dict[int, float] = {}
    with ThreadPoolExecutor(1) as thread:
        backfill = thread.submit(_kill_and_repeat, stage, options)

        def publish_and_check() -> bool:
            event_number = count + 37 * len(published)  # This step visits every tenant and key.
            tenant, key = _tenant_and_key(event_number)
            published[event_number] = time.time()
            stage.outbox.publish("job", {"number": event_number}, tenant=tenant, subject=key)
            if not backfill.done() or len(published) % _CHECK_EVERY:
                return False
            backfill.result()
            started = len(dict(_starts(stage)).keys() - published.keys())
            bench.tell(f"  {started:,} past events have started")
            return started >= watched

        wait_for(publish_and_check, _LIVE_GAP_S)
    wait_for(lambda: published.keys() <= dict(_starts(stage)).keys())
    return published


def _require_order(past: Sequence[int]) -> None:
    by_key = defaultdict(list)
    for event_number in past:
        by_key[_tenant_and_key(event_number)].append(event_number)
    if any(numbers != sorted(numbers) for numbers in by_key.values()):
        raise RuntimeError("the events of an ordering key ran out of order")


def run_beside_live_events(kind: str, bench: Bench) -> Outcome:
    """Measure how late live events start. Raises if an event runs twice, never, or out of its key's order."""
    count = bench.size(20_000, 2_000)
    with bench.folder("backfill") as folder, outbox_stage(folder) as stage, Supervisor() as supervisor:
        if kind != "again":
            _store_history(stage, count)
        if kind == "bot":
            _subscribe_each_tenant(stage)
        for name in ("first", "second"):
            _start_worker(stage, supervisor, name, kind)
        wait_for(lambda: stage.outbox.subscriptions(_TENANTS[0]))
        options = _run_history(stage, count) if kind == "again" else []
        published = _publish_during_backfill(bench, stage, count, _WATCHED_STARTS.get(kind, count), options)
        starts = _starts(stage)
    started_at = dict(starts)
    if len(started_at) != len(starts):
        raise RuntimeError(f"{len(starts) - len(started_at)} runs were repeats")
    past = [event_number for event_number in started_at if event_number < count]
    if kind in {"ordered", "bot", "slow"}:
        _require_order(past)
    waits = [started_at[event_number] - at for event_number, at in published.items()]
    seconds = max(started_at.values()) - min(published.values())
    figures = {"seconds": seconds, "median_wait": percentile(waits, 0.5), "longest_wait": max(waits)}
    columns = ("past events run once", "s", "live events", "their start, s: median", "longest")
    row = [f"{len(past):,}", number(seconds), str(len(waits)), number(percentile(waits, 0.5)), number(max(waits))]
    return Outcome(figures, [Table(f"{count:,} events for {_SUBSCRIBERS[kind]}", columns, [row])])


def run_memory(bench: Bench) -> Outcome:
    """Compare the command's peak RSS for 20,000 and 200,000 events."""
    peaks = []
    rows = []
    for count in bench.size((20_000, 200_000), (2_000, 4_000)):
        with bench.folder("backfill") as folder, outbox_stage(folder) as stage:
            _store_history(stage, count)
            _subscribe_each_tenant(stage)
            seconds, peak_mb = measure_command(stage, *_COMMAND)
            if stage.database["trigger_effects"].count_documents({}) != count:
                raise RuntimeError("the backfill has not stored one launch for each event")
        peaks.append(peak_mb)
        rows.append([f"{count:,}", number(seconds), number(peak_mb)])
    few_mb, many_mb = peaks
    figures = {"growth": many_mb / few_mb, "few_mb": few_mb, "many_mb": many_mb}
    return Outcome(figures, [Table("The memory of a backfill", ("events", "s", "MB"), rows)])


CASES = (
    *(
        Case(f"backfill-{kind}", f"A backfill for {text}", partial(run_beside_live_events, kind), "backfill")
        for kind, text in _SUBSCRIBERS.items()
    ),
    Case("backfill-memory", "The memory of a backfill", run_memory, "backfill"),
)
