"""Store and read, on MongoDB, the reports in which workers describe themselves."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text
from outbox_core.engine.keys.staged import EVENTS_KEY
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import CODE_FIELDS, service_has_task
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.engine.store.workers_codec import WORKERS, decode_workers, report_update
from outbox_core.errors import AccessDeniedError, OutboxError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from pymongo.database import Database

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.workers import Worker, WorkerReport

_ANSWER_KEPT_S = 5.0
_SAMPLES = (3, 1_000)
"""How many of the newest effects are read to find calls. The larger sample is for when the smaller has only events."""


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
        """Return the reports as `all` does, but of the CODE_FIELDS only `tasks` and `keyed`.

        The result is cached briefly. It is empty if the process is not allowed to read the reports.
        """
        if self._clock.monotonic() - self._recent_at >= _ANSWER_KEPT_S:
            with suppress(AccessDeniedError):
                self._recent = self.all(without={*CODE_FIELDS} - {"tasks", "keyed"})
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
