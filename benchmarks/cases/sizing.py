"""The disk, cache and oplog that a million tasks or events a day need, scaled from a few thousand.

A real worker runs the calls. Their records are then dated back, so that the worker and MongoDB end their retention.
"""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.cases.backfill import wait_for
from benchmarks.figures import number
from benchmarks.outbox_stage import OutboxStage, outbox_stage
from outbox_core.common.limits import DONE_TTL
from outbox_core.operations.health.checks import projected_events, projected_work
from outbox_core.operations.health.store.storage import read_storage, size_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_APP = "benchmarks.sizing_app"
_CALLS = ("trigger_effects", "runs")
_EVENTS = ("board_events", "drain_journal")
_RANDOM_INDEXES = ("_id_", "by_event_id", "by_event", "by_call_id")
_HOUR = timedelta(hours=1)
_WEEK_HOURS = DONE_TTL // _HOUR
_CLOSING_S = 1.0


class _Bytes(NamedTuple):
    documents: int
    disk: int
    cache: int
    """The indexes with random keys. Any of their pages may be needed for the next write."""


def _stats(collection: Any) -> Any:  # noqa: ANN401 - the server's reply
    return collection.aggregate([{"$collStats": {"storageStats": {}}}]).next()["storageStats"]


def _stored(stage: OutboxStage, names: Iterable[str]) -> _Bytes:
    time.sleep(_CLOSING_S)  # A checkpoint has only the writes that MongoDB has marked as stable.
    stage.database.client.admin.command("fsync")
    collections = [stage.database[name] for name in names if stage.database[name].find_one()]
    sizes = list(map(size_of, collections))
    cache = 0
    for collection in collections:
        indexes = _stats(collection)["indexDetails"]
        files = [indexes[name]["block-manager"] for name in _RANDOM_INDEXES if name in indexes]
        cache += sum(file["file size in bytes"] - file["file bytes available for reuse"] for file in files)
    return _Bytes(sum(size.uncompressed for size in sizes), sum(size.allocated - size.free for size in sizes), cache)


@contextmanager
def _working(stage: OutboxStage, oplog_bytes: list[int]) -> Iterator[None]:
    """Run a worker and MongoDB's expiry, and note how much the oplog grows meanwhile."""
    client = stage.database.client
    before = _stats(client.local["oplog.rs"])["size"]
    client.admin.command("setParameter", 1, ttlMonitorEnabled=True)
    worker = stage.start_program("worker", ("-A", _APP, "worker", "-c2", "-lINFO"), " ready.")
    yield
    worker.stop()
    stage.forget(worker)
    client.admin.command("setParameter", 1, ttlMonitorEnabled=False)
    oplog_bytes.append(_stats(client.local["oplog.rs"])["size"] - before)


def _date_back(stage: OutboxStage, age: timedelta) -> None:
    milliseconds = age // timedelta(milliseconds=1)
    names = ("done_at", "expires_at", "review_at", "finished_at")
    fields = {name: {"$ifNull": [{"$subtract": [f"${name}", milliseconds]}, "$$REMOVE"]} for name in names}
    for name in _CALLS:
        stage.observer.database[name].update_many({}, [{"$set": fields}])


def _measure(stage: OutboxStage, kind: str, keep_hours: int, count: int) -> dict[str, float]:
    """Sizes are in GB for a million a day."""
    effects = stage.database["trigger_effects"]
    oplog_bytes: list[int] = []
    with _working(stage, oplog_bytes):
        program = f"from {_APP} import send; send({kind!r}, {count})"
        subprocess.run([sys.executable, "-c", program], env=stage.environment, check=True)
        wait_for(lambda: effects.count_documents({"outcome": "delivered"}) == count, 1)
    whole = _stored(stage, _CALLS)
    events = _stored(stage, _EVENTS)
    storage = read_storage(stage.database)
    remainder = _Bytes(0, 0, 0)
    if keep_hours < _WEEK_HOURS:
        _date_back(stage, keep_hours * _HOUR)
        with _working(stage, oplog_bytes):
            wait_for(lambda: not effects.find_one({"erased": None}), 1)
        remainder = _stored(stage, _CALLS)
    _date_back(stage, DONE_TTL)
    with _working(stage, oplog_bytes):
        wait_for(lambda: not any(stage.database[name].find_one() for name in _CALLS), 1)

    history = _Bytes(
        *(one * keep_hours + rest * (_WEEK_HOURS - keep_hours) for one, rest in zip(whole, remainder, strict=True))
    )
    projected = projected_work(storage, stage.outbox.runtime.tasks) + projected_events(storage, _HOUR)
    daily = 1e6 / count / 1e9
    hourly = daily / 24
    return {
        "calls' disk": history.disk * hourly,
        "calls' cache": history.cache * hourly,
        "events' disk a day": events.disk * daily,
        "events' cache a day": events.cache * daily,
        "oplog a day": sum(oplog_bytes) * daily,
        "bytes per call": whole.documents / count,
        "bytes after retention": remainder.documents / count,
        "doctor / measured": projected / (history.disk + events.disk),
    }


def run(bench: Bench) -> Outcome:
    """Measure tasks, and events with one subscriber, under the default retention and under one of an hour."""
    figures = {}
    for kind in ("events", "tasks"):
        for hours in (_WEEK_HOURS, 1):
            with bench.folder("sizing") as folder, outbox_stage(folder, task_retention=f"{hours}h") as stage:
                stage.database.client.admin.command("setParameter", 1, ttlMonitorSleepSecs=1)
                # Otherwise the versions of the last five minutes would count as stored data.
                stage.database.client.admin.command("setParameter", 1, minSnapshotHistoryWindowInSeconds=0)
                figures[f"{kind}, {hours} h"] = _measure(stage, kind, hours, bench.size(5_000, 300))
            bench.tell(f"  {kind}, {hours} h: {figures[f'{kind}, {hours} h']}")
    columns = next(iter(figures.values()))
    rows = [[name, *map(number, measured.values())] for name, measured in figures.items()]
    return Outcome(figures, [Table("GB for a million a day", ("load, retention", *columns), rows)])


CASES = (Case("sizing", "Disk, cache and oplog", run),)
