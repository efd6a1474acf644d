"""In-memory cron schedules."""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.stores.memory.database import Document, MemoryDatabase


class MemorySchedules:
    """The ScheduleStore in memory."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def find(self, tenant_id: str, schedule_id: str | None = None) -> Sequence[Mapping[str, Any]]:
        found = (one for one in self._all() if one["tenant_id"] == tenant_id)
        return deepcopy([one for one in found if schedule_id in {None, one["schedule_id"]}])

    def due(self, limit: int) -> Sequence[Mapping[str, Any]]:
        now = self._database.clock.now()
        due = [{**one, "now": now} for one in self._all() if one["check_at"] <= now]
        return sorted(due, key=lambda one: one["check_at"])[:limit]

    def add(self, document: Mapping[str, Any]) -> bool:
        with self._database.lock:
            return self._database.insert("schedules", deepcopy(dict(document))) is None

    def update(self, read: Mapping[str, Any], changes: Mapping[str, Any]) -> bool:
        with self._database.lock:
            stored = self._database.get("schedules", read["_id"])
            if stored is None or stored["revision"] != read["revision"]:
                return False
            self._database.put("schedules", deepcopy({**stored, **changes}))
            return True

    def remove(self, tenant_id: str, schedule_id: str) -> bool:
        with self._database.lock:
            return self._database.delete("schedules", join_key(tenant_id, schedule_id))

    def _all(self) -> list[Document]:
        with self._database.lock:
            return sorted(self._database.documents("schedules").values(), key=lambda one: one["_id"])
