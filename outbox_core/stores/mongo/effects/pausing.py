"""Pausing and resuming the effects of a subscription."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.effects import states as lifecycle
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.states import State
from outbox_core.stores.mongo.effects.rows import BY_ID, EffectRows
from outbox_core.stores.mongo.effects.transitions import DUE, edge_filter, edge_update
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Collection

    from outbox_core.effects.states import Edge


class PausedRows(EffectRows):
    """Pauses and resumes a tenant's effects."""

    def pause_due(self, sub_ids: Collection[str], limit: int) -> int:
        query = {"tenant_id": self._tenant, "state": State.PENDING.value, **DUE}
        with translated():
            found = self._rows.find(query, {"sub_id": 1}).hint("live").sort("not_before", 1)
            oldest = list(found.limit(limit).batch_size(limit + 1))
            ids = [row["_id"] for row in oldest if isinstance(row.get("sub_id"), str) and row["sub_id"] in sub_ids]
            return self._take(lifecycle.PAUSE_DUE, ids) if ids else 0

    def resume(self, sub_id: str, limit: int, but: Collection[str] = ()) -> int:
        query: dict[str, Any] = {"tenant_id": self._tenant, "sub_id": sub_id, "state": State.PAUSED.value}
        if but:
            query["bot_id"] = {"$nin": list(but)}
        while True:
            with translated():
                found = self._rows.find(query, {"_id": 1}).hint("paused").sort("not_before", 1)
                ids = [row["_id"] for row in found.limit(limit).batch_size(limit + 1)]
                # No match means that another process resumed this batch. More paused effects may remain.
                if not ids or (resumed := self._take(lifecycle.RESUME, ids)):
                    return resumed if ids else 0

    def _take(self, edge: Edge, ids: list[Any]) -> int:
        query = edge_filter(edge, self._tenant, ids)
        return self._rows.update_many(query, edge_update(edge, TransitionValues()), hint=BY_ID).matched_count
