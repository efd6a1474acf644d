"""The reads across tenants that a worker's dispatcher makes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import split_key
from outbox_core.effects.model import TASK
from outbox_core.effects.states import State
from outbox_core.stores.codec.transitions import LAST_DATE
from outbox_core.stores.mongo.announcing import Announcing
from outbox_core.stores.mongo.client import TOLERANT, estimated_now
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.indexes import BY_ID
from outbox_core.stores.mongo.maintenance import distinct_values
from outbox_core.stores.mongo.polling import Polling

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta

    from pymongo.database import Database


_PENDING = State.PENDING.value


class WorkFinder:
    """Reads across tenants, in time that does not grow with history. Every call may raise TransientError."""

    def __init__(self, database: Database[dict[str, Any]], timeout: timedelta) -> None:
        self._database = database.with_options(codec_options=TOLERANT)
        self._effects = self._database["trigger_effects"]
        self.polling = Polling(self._database)
        self.announcing = Announcing(self._database, timeout)

    def now(self) -> datetime:
        """Estimate the server time, usually without a command. The estimate is never ahead."""
        return estimated_now(self._database)

    def queues(self) -> Sequence[str]:
        """Return the stored queues that have pending effects, apart from the default one."""
        return distinct_values(self._database, "queue", {"queue": {"$gt": ""}, "state": _PENDING}, "queued")

    def terminated_claims(self, effect_ids: Sequence[str]) -> Mapping[str, str]:
        """Return, for those of these tasks that an operator has terminated, the claim whose run must end."""
        tenant_ids = list({split_key(effect_id)[0] for effect_id in effect_ids})
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": {"$in": tenant_ids}, "terminated_claim": {"$gt": ""}}
        with translated():
            found = self._effects.find(query, ["terminated_claim"], hint=BY_ID)
            return {one["_id"]: one["terminated_claim"] for one in found}

    def scheduled(self, queues: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        """Return up to `limit` pending tasks in these queues that are not due yet."""
        later = {"$gt": estimated_now(self._database), "$lte": LAST_DATE}
        stored = [queue or None for queue in queues]
        query = {"queue": {"$in": stored}, "state": _PENDING, "not_before": later, "kind": TASK}
        fields = ["event_id", "bot_id", "queue", "message", "not_before"]
        with translated():
            return list(self._effects.find(query, fields).hint("queued").limit(limit).batch_size(limit + 1))
