"""Workers' reports on MongoDB."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.stores.codec.workers import WORKERS, decode_workers, report_update
from outbox_core.stores.mongo.client import TOLERANT, server_now
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pymongo.database import Database

    from outbox_core.effects.workers import Worker, WorkerReport


class MongoWorkers:
    """A `WorkerStore` on MongoDB."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        self._workers = database.get_collection(WORKERS, codec_options=TOLERANT)

    def record(self, report: WorkerReport) -> None:
        with translated():
            self._workers.update_one({"_id": report.worker_id}, report_update(report), upsert=True)

    def all(self) -> Sequence[Worker]:
        with translated():
            documents = list(self._workers.find())
        return decode_workers(documents, server_now(self._database))
