"""Workers' reports in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.stores.codec.workers import WORKERS, decode_workers, report_update
from outbox_core.stores.memory.expressions import updated

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.effects.workers import Worker, WorkerReport
    from outbox_core.stores.memory.database import MemoryDatabase


class MemoryWorkers:
    """A `WorkerStore` in memory."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def record(self, report: WorkerReport) -> None:
        database = self._database
        with database.lock:
            stored = database.get(WORKERS, report.worker_id) or {"_id": report.worker_id}
            database.put(WORKERS, updated(stored, report_update(report), database.clock.now()))

    def all(self) -> Sequence[Worker]:
        database = self._database
        with database.lock:
            now = database.clock.now()
            database.expire(now)
            return decode_workers(database.documents(WORKERS).values(), now)
