"""Cross-tenant lookups in the in-memory store."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, task_key
from outbox_core.effects.states import State
from outbox_core.store import FINISHED_AT, OWNED, FirstEffect

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.stores.memory.database import MemoryDatabase


class MemorySearch:
    """Implements ports.search.Search."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def heads(self, state: State, tenant_id: str | None, first: datetime, last: datetime) -> Sequence[FirstEffect]:
        with self._database.lock:
            rows = [row for row in self._database.documents("trigger_effects").values() if row.get("state") == state]
        found = [
            FirstEffect(at, row["tenant_id"], row["sub_id"] if state is State.PAUSED else "")
            for row in rows
            if tenant_id in {None, row["tenant_id"]}
            and isinstance(at := row.get(FINISHED_AT.get(state, "not_before")), datetime)
            and first <= at <= last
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
            found = {row["tenant_id"] for row in self._database.documents(OWNED[kind]).values()}
        return sorted(tenant for tenant in found if tenant > after)[:limit]
