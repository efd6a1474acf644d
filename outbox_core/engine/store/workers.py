"""Store and read, on MongoDB, the reports in which workers describe themselves."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_count, stored_text
from outbox_core.engine.keys.staged import EVENTS_KEY
from outbox_core.engine.limits.store.limiters_codec import decode_quota
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import CODE_FIELDS, SILENT_AFTER, Peer, Worker, service_has_task
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import AccessDeniedError, OutboxError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from pymongo.database import Database

    from outbox_core.common.system import Clock
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.model.workers import WorkerReport

_ANSWER_KEPT_S = 5.0
_SAMPLES = (3, 1_000)
"""How many of the newest effects are read to find calls. The larger sample is for when the smaller has only events."""

WORKERS = "workers"


class MongoWorkers:
    """The store of the workers' reports. Its methods may raise TransientError."""

    def __init__(self, database: Database[dict[str, Any]], clock: Clock) -> None:
        self._clock = clock
        self._database = database
        self._workers = database.get_collection(WORKERS, codec_options=TOLERANT)
        self._last: WorkerReport | None = None
        self._recent: Sequence[Worker] = ()
        self._recent_at = -math.inf

    def record(self, report: WorkerReport) -> None:
        """Store a report with the server time, for WORKER_TTL."""
        own = {"_id": report.worker_id}
        last, self._last = self._last, None
        has_same_code = all(getattr(last, name, None) == getattr(report, name) for name in ("worker_id", *CODE_FIELDS))
        with translated():
            if not (has_same_code and self._workers.update_one(own, report_update(report, CODE_FIELDS)).matched_count):
                self._workers.update_one(own, report_update(report), upsert=True)
        self._last = report

    def all(self, without: Collection[str] = ()) -> Sequence[Worker]:
        """Return the readable reports, sorted by name and then oldest first. Fields in `without` are not read."""
        stages: list[dict[str, Any]] = [{"$unset": list(without)}] if without else []
        with translated():
            documents = list(self._workers.aggregate([*stages, {"$set": {"now": NOW}}]))
        return decode_workers(documents, documents[0]["now"]) if documents else []

    def recent(self) -> Sequence[Worker]:
        """Return the reports as `all` does, but of the CODE_FIELDS only `tasks`, `keyed` and `full_names`.

        The result is cached briefly. It is empty if the process is not allowed to read the reports.
        """
        if self._clock.monotonic() - self._recent_at >= _ANSWER_KEPT_S:
            with suppress(AccessDeniedError):
                self._recent = self.all(without={*CODE_FIELDS} - {"tasks", "keyed", "full_names"})
            self._recent_at = self._clock.monotonic()
        return self._recent

    def default_queues(self) -> frozenset[str]:
        """Return the default queues that workers have reported or, without reports, those of the newest calls."""
        reported = []
        with suppress(AccessDeniedError), translated():
            reported = self._workers.distinct("default_queue", {})
        names = frozenset(name for name in reported if name and isinstance(name, str))
        return names or self._default_queues_of_senders()

    def _default_queues_of_senders(self) -> frozenset[str]:
        """Return the default queues that the senders of the newest calls have recorded.

        A default queue to which one of the calls was actually sent is preferred, because a sender that does not use its
        default queue may not have configured it.
        """
        calls = next(filter(None, map(self._newest_calls, _SAMPLES)), [])
        pairs = {
            (StoredQueue.parse(stored_text(call, "queue")).name, stored_text(call, "default_queue")) for call in calls
        }
        named = frozenset(default for _queue, default in pairs if default)
        return frozenset(queue for queue in named if (queue, queue) in pairs) or named

    def _newest_calls(self, sample: int) -> list[dict[str, Any]]:
        stages: list[dict[str, Any]] = [
            {"$limit": sample},
            {"$match": {"kind": TASK, "ordering_key": {"$ne": EVENTS_KEY.name}}},
            {"$project": {"queue": 1, "default_queue": 1}},
        ]
        effects = self._database.get_collection(EFFECTS, codec_options=TOLERANT)
        with translated():
            return list(effects.aggregate(stages, hint={"$natural": -1}, batchSize=sample + 1))


def may_have_workers(workers: MongoWorkers) -> bool:
    """Return whether a worker may be claiming on what its last poll has read."""
    try:
        return any(worker.alive for worker in workers.all())
    except OutboxError:
        return True


def only_default_queue(store: MongoWorkers) -> str:
    """Return the queue that the API, JSON and metrics call "", or "" if services have different default queues."""
    first, *others = store.default_queues() or ["celery"]
    return "" if others else first


def belongs_to_sender(store: MongoWorkers, name: str, senders_queue: str, own_queue: str) -> bool:
    """Return whether a call is meant for the workers of its sender's service, and not for this process's.

    For example, the service `shop` calls `send_invoice`, and a worker of `billing` reads the call. It belongs to `shop`
    if the two have different default queues, and the workers of `shop` have the task.
    """
    return senders_queue not in {"", own_queue} and service_has_task(store.recent(), senders_queue, name)


def report_update(report: WorkerReport, unchanged: Collection[str] = ()) -> list[dict[str, Any]]:
    """Return the update that stores a report in its worker's document, except for the `unchanged` fields."""
    listed = ("queues", "tasks", "topics", "schedules", "unique", "keyed", "bots", "full_names")
    lists = {name: list(getattr(report, name)) for name in listed}
    lists["parameters"] = [[bot_id, *names] for bot_id, names in report.parameters.items()]
    lists["tags"] = [[bot_id, *entries] for bot_id, entries in report.tags.items()]
    lists["versions"] = [[name, *map(str, versions)] for name, versions in report.versions.items()]
    lists["limits"] = [_limit_entry(bot_id, quota) for bot_id, quota in report.limits.items()]
    lists["other_limits"] = [_limit_entry(name, one) for name, quotas in report.other_limits.items() for one in quotas]
    lists["batches"] = [[bot_id, *batch] for bot_id, batch in report.batches.items()]
    lists["retentions"] = [[bot_id, keep.total_seconds()] for bot_id, keep in report.retentions.items()]
    values = asdict(report) | lists
    fields = {name: {"$literal": value} for name, value in values.items() if name not in {"worker_id", *unchanged}}
    return [{"$set": {**fields, "started_at": {"$ifNull": ["$started_at", NOW]}, "seen_at": NOW}}]


def _limit_entry(bot_id: str, quota: Quota) -> dict[str, Any]:
    return {"task": bot_id, **asdict(quota)}


def decode_workers(documents: Iterable[Mapping[str, Any]], now: datetime) -> list[Worker]:
    """Decode workers' reports, sorted by name and start time. Reports with invalid times are skipped."""
    dated = [one for one in documents if all(isinstance(one.get(at), datetime) for at in ("started_at", "seen_at"))]
    return sorted((_decode(one, now) for one in dated), key=lambda worker: (worker.name, worker.started_at))


def _decode(document: Mapping[str, Any], now: datetime) -> Worker:
    stopped = document.get("stopped") is True
    return Worker(
        worker_id=str(document["_id"]),
        name=stored_text(document, "name"),
        queues=_names(document.get("queues")),
        default_queue=stored_text(document, "default_queue"),
        tasks=_names(document.get("tasks")),
        pool=stored_text(document, "pool"),
        concurrency=stored_count(document, "concurrency"),
        running=stored_count(document, "running"),
        ordinary=stored_count(document, "ordinary"),
        stopped=stopped,
        topics=_names(document.get("topics")),
        full=document.get("full") is True,
        app=stored_text(document, "app"),
        periodic=document.get("periodic") is True,
        schedules=_names(document.get("schedules")),
        limits={bot_id: quotas[0] for bot_id, quotas in _limits(document.get("limits")).items()},
        other_limits=_limits(document.get("other_limits")),
        batches=_batches(document.get("batches")),
        declared=_names(document.get("declared")),
        app_name=stored_text(document, "app_name"),
        broker=stored_text(document, "broker"),
        unique=_names(document.get("unique")),
        keyed=_names(document.get("keyed")),
        parameters=_by_task(document.get("parameters")),
        tags=_by_task(document.get("tags")),
        versions=_versions(document.get("versions")),
        full_names=_names(document.get("full_names")),
        knows_versions="versions" in document,
        retentions=_retentions(document.get("retentions")),
        bots=_names(document.get("bots")),
        url_database=stored_text(document, "url_database"),
        backends=_names(document.get("backends")),
        with_lasting_results=_names(document.get("with_lasting_results")),
        postgres=stored_text(document, "postgres"),
        started_at=document["started_at"],
        seen_at=document["seen_at"],
        alive=not stopped and now - document["seen_at"] < SILENT_AFTER,
    )


def decode_peer(document: Mapping[str, Any]) -> Peer:
    """Decode the fields of a report by which workers divide new work."""
    topics = frozenset(_names(document.get("topics")))
    newest = tuple(
        (queue, name, max(versions, default=1))
        for name, versions in _versions(document.get("versions")).items()
        for queue in _names(document.get("queues"))
    )
    is_full = document.get("full") is True
    return Peer(str(document["_id"]), topics, is_full, stored_count(document, "concurrency"), newest)


def _versions(stored: object) -> dict[str, tuple[int, ...]]:
    return {name: tuple(int(text) for text in texts if text.isdecimal()) for name, texts in _by_task(stored).items()}


def _limits(stored: object) -> dict[str, tuple[Quota, ...]]:
    entries = [one for one in stored if isinstance(one, dict)] if isinstance(stored, list) else []
    limits: dict[str, tuple[Quota, ...]] = {}
    for entry in entries:
        bot_id = stored_text(entry, "task")
        if quota := decode_quota(entry):
            limits[bot_id] = (*limits.get(bot_id, ()), quota)
    return limits


def _batches(stored: object) -> dict[str, tuple[int, float]]:
    return {name: (max(1, size), wait_s) for name, size, wait_s in _entries(stored, str, int, float)}


def _retentions(stored: object) -> dict[str, timedelta]:
    pairs = _entries(stored, str, float)
    return {name: timedelta(seconds=keep_s) for name, keep_s in pairs if 0 <= keep_s < timedelta.max.total_seconds()}


def _entries(stored: object, *types: type) -> list[list[Any]]:
    """Return the entries of a stored list that are themselves lists, with values of exactly these types."""
    entries = [one for one in stored if isinstance(one, list)] if isinstance(stored, list) else []
    return [one for one in entries if tuple(map(type, one)) == types]


def _by_task(stored: object) -> dict[str, tuple[str, ...]]:
    entries = map(_names, stored) if isinstance(stored, list) else ()
    return {one[0]: one[1:] for one in entries if one}


def _names(stored: object) -> tuple[str, ...]:
    return tuple(name for name in stored if isinstance(name, str)) if isinstance(stored, list) else ()
