"""Find examples of the effects that have waited for long. Each read examines a few index keys."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.engine.model.flow import BACKFILL_RANK
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import LIVE_STATES
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.transitions_codec import FIRST_DATE

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from pymongo.database import Database

_WITHOUT_DATA = dict.fromkeys(("message", "steps", "signals", "history", "result", "log"), 0)


class OverdueEffects:
    """Reads the effects that have been due since `until` or longer."""

    def __init__(self, database: Database[dict[str, Any]], until: datetime) -> None:
        self._effects = database.get_collection(EFFECTS, codec_options=TOLERANT)
        self.until = until
        self._overdue = {"not_before": {"$gte": FIRST_DATE, "$lte": until}}

    def next_in(self, queue: str, tenant_id: str) -> StoredEffect | None:
        """Return a tenant's next effect in a stored queue. A backfill is left out, because it yields to other work."""
        query = {
            "queue": queue or None,
            "tenant_id": tenant_id,
            "state": {"$in": LIVE_STATES},
            "rank": {"$not": {"$gte": BACKFILL_RANK}},
        }
        return self._first(query, "queued")

    def read(self, effect: StoredEffect) -> StoredEffect | None:
        """Return the other fields of an effect, if it is overdue."""
        return self._first({"_id": effect.effect_id, "tenant_id": effect.tenant_id}, "_id_")

    def first_blocked(self, tenants: int) -> list[StoredEffect]:
        """Return the oldest effect that waits for an ordering key, for up to this many tenants."""
        found: list[StoredEffect] = []
        after = ""
        while len(found) < tenants:
            effect = self._first({"tenant_id": {"$gt": after}, "state": State.BLOCKED.value}, "blocked")
            if effect is None or not is_id(effect.tenant_id):
                break
            found.append(effect)
            after = effect.tenant_id
        return found

    def _first(self, query: Mapping[str, Any], index: str) -> StoredEffect | None:
        with translated():
            found = self._effects.find_one({**query, **self._overdue}, _WITHOUT_DATA, hint=index)
        return StoredEffect(found) if found else None
