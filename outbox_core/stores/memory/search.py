"""Cross-tenant lookups in the in-memory store."""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, task_key
from outbox_core.effects.states import State
from outbox_core.store import FINISHED_AT, OWNED, FirstEffect
from outbox_core.stores.codec.tasks import scan_filter, scan_order, scan_range
from outbox_core.stores.memory.expressions import select
from outbox_core.tasks.scan import Stretch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.stores.memory.database import MemoryDatabase
    from outbox_core.tasks.scan import TaskScan


class MemorySearch:
    """A `Search` in memory."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def stretch(self, scan: TaskScan, size: int) -> Stretch:
        found = self._select(scan, scan_range(scan))
        return Stretch(len(found), None) if len(found) < size else Stretch(size, found[size - 1]["updated_at"])

    def tasks(self, scan: TaskScan, limit: int) -> Sequence[Mapping[str, Any]]:
        return deepcopy(self._select(scan, scan_filter(scan))[:limit])

    def count_tasks(self, scan: TaskScan) -> int:
        return len(self._select(scan, scan_filter(scan)))

    def _select(self, scan: TaskScan, query: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
        with self._database.lock:
            return select(self._database.documents("trigger_effects"), query, scan.now, scan_order(scan))

    def heads(self, state: State, tenant_id: str | None, first: datetime, last: datetime) -> Sequence[FirstEffect]:
        time = FINISHED_AT.get(state, "not_before")
        query = {"tenant_id": tenant_id or {"$gt": ""}, "state": state.value, time: {"$gte": first, "$lte": last}}
        with self._database.lock:
            effects = select(self._database.documents("trigger_effects"), query, self._database.clock.now())
        found = [
            FirstEffect(effect[time], effect["tenant_id"], effect["sub_id"] if state is State.PAUSED else "")
            for effect in effects
        ]
        return list({head[1:]: head for head in sorted(found, reverse=state not in FINISHED_AT)}.values())

    def locate(self, tenant_ids: Sequence[str], item_id: str) -> Sequence[str]:
        get = self._database.get
        with self._database.lock:
            return [
                one
                for one in tenant_ids
                if get("board_events", join_key(one, item_id)) or get("trigger_effects", task_key(one, item_id))
            ]

    def owners(self, kind: str, after: str, limit: int) -> Sequence[str]:
        with self._database.lock:
            found = {document["tenant_id"] for document in self._database.documents(OWNED[kind]).values()}
        return sorted(tenant for tenant in found if tenant > after)[:limit]
