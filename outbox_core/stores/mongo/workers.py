"""Workers' reports on MongoDB."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.effects.workers import CODE_FIELDS
from outbox_core.stores.codec.workers import WORKERS, decode_workers, report_update
from outbox_core.stores.mongo.client import TOLERANT, server_now
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from pymongo.database import Database

    from outbox_core.effects.workers import Worker, WorkerReport


class MongoWorkers:
    """A `WorkerStore` on MongoDB."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        self._workers = database.get_collection(WORKERS, codec_options=TOLERANT)
        self._last: WorkerReport | None = None

    def record(self, report: WorkerReport) -> None:
        own = {"_id": report.worker_id}
        last, self._last = self._last, None
        has_same_code = all(getattr(last, name, None) == getattr(report, name) for name in ("worker_id", *CODE_FIELDS))
        with translated():
            if not (has_same_code and self._workers.update_one(own, report_update(report, CODE_FIELDS)).matched_count):
                self._workers.update_one(own, report_update(report), upsert=True)
        self._last = report

    def all(self, without: Collection[str] = ()) -> Sequence[Worker]:
        with translated():
            documents = list(self._workers.find({}, dict.fromkeys(without, 0) or None))
        return decode_workers(documents, server_now(self._database))
