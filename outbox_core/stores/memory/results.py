"""What the result backend reads and writes in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.store import StoredValue
from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.codec.results import FORGET, RESULTS, TASK_FIELDS, forget_filter, tasks_filter, value_document
from outbox_core.stores.memory.expressions import select, updated

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import timedelta

    from outbox_core.stores.memory.database import MemoryDatabase


class MemoryResults:
    """A `ResultStore` in memory."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def tasks(self, task_ids: Sequence[str], tenant_id: str | None = None) -> Sequence[Mapping[str, Any]]:
        database = self._database
        with database.lock:
            found = select(database.documents(EFFECTS), tasks_filter(task_ids, tenant_id), database.clock.now())
        return [{name: task[name] for name in ("_id", *TASK_FIELDS) if name in task} for task in found]

    def forget(self, tenant_id: str, task_id: str) -> None:
        database = self._database
        with database.lock:
            now = database.clock.now()
            for task in select(database.documents(EFFECTS), forget_filter(tenant_id, task_id), now):
                database.put(EFFECTS, updated(task, FORGET, now))

    def values(self, keys: Sequence[str]) -> Mapping[str, StoredValue]:
        with self._database.lock:
            self._database.expire(self._database.clock.now())
            found = [self._database.get(RESULTS, key) for key in keys]
        return {one["_id"]: StoredValue(one["value"], one["run"]) for one in found if one}

    def put(self, key: str, text: str, keep: timedelta | None, run: str = "") -> None:
        with self._database.lock:
            self._database.put(RESULTS, value_document(key, StoredValue(text, run), self._database.clock.now(), keep))

    def delete(self, key: str) -> None:
        with self._database.lock:
            if self._database.get(RESULTS, key):
                self._database.delete(RESULTS, key)
