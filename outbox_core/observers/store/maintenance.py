"""The queries of consumers, streams and audit records that span tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS, is_id
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.pauses.store.pauses_mongo import CURSORS
from outbox_core.engine.store.effects_codec import AUDIT
from outbox_core.observers.consumers import LetterState
from outbox_core.observers.store.codec import LETTERS, SEQUENCES
from outbox_core.observers.store.due import due_consumers

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.engine.store.store import Store


class MongoLifecycleMaintenance:
    """Implements `LifecycleMaintenance`."""

    def __init__(self, store: Store) -> None:
        self.now = store.maintenance.now
        self.tick_due = store.maintenance.tick_due
        self._database = store.database
        self._tolerant = store.database.with_options(codec_options=TOLERANT)
        self._limits = store.limits

    def due_consumers(self, consumer_ids: Sequence[str], hold: timedelta, limit: int) -> Sequence[tuple[str, str]]:
        return due_consumers(self._database, self._limits, consumer_ids, hold, limit)

    def dead_tenants(self, after: str, limit: int) -> Sequence[str]:
        found: set[Any] = set()
        for collection, state in (("trigger_effects", State.FAILED), (LETTERS, LetterState.UNRESOLVED)):
            pipeline: list[dict[str, Any]] = [
                {"$match": {"tenant_id": {"$gt": after}, "state": state.value}},
                {"$group": {"_id": "$tenant_id"}},
                {"$sort": {"_id": 1}},
                {"$limit": limit},
            ]
            with translated():
                found |= {one["_id"] for one in self._tolerant[collection].aggregate(pipeline, hint="dead")}
        return sorted(filter(is_id, found))[:limit]

    def lifecycle_tenants(self, after: str, limit: int) -> Sequence[str]:
        with translated():
            found = self._database[SEQUENCES].find({"_id": {"$gt": after}}, {"_id": 1}).sort("_id", 1).limit(limit)
            return [counter["_id"] for counter in found.batch_size(limit + 1)]

    def tenants_without(self, consumer_id: str, limit: int) -> Sequence[str]:
        registered = [{"$match": {"consumer_id": consumer_id}}, {"$project": {"_id": "$tenant_id", "consumer_id": 1}}]
        pipeline: list[dict[str, Any]] = [
            {"$project": {"_id": 1}},
            {"$unionWith": {"coll": CURSORS, "pipeline": registered}},
            {"$group": {"_id": "$_id", "consumer_id": {"$max": "$consumer_id"}}},
            {"$match": {"consumer_id": None}},
            {"$limit": limit},
        ]
        with translated():
            return [one["_id"] for one in self._tolerant[SEQUENCES].aggregate(pipeline) if is_id(one["_id"])]

    def audit_tenants(self, after: str, limit: int) -> Sequence[str]:
        pipeline: list[dict[str, Any]] = [{"$match": {"tenant_id": {"$gt": after}}}, {"$group": {"_id": "$tenant_id"}}]
        with translated():
            found = [one["_id"] for one in self._tolerant[AUDIT].aggregate(pipeline, hint="by_time")]
        return sorted(tenant for tenant in found if is_id(tenant) or tenant == ALL_TENANTS)[:limit]

    def prune_audit(self, tenant_id: str, older_than: timedelta, limit: int) -> int:
        audit = self._tolerant[AUDIT]
        old = {"tenant_id": tenant_id, "at": {"$lt": self.now() - older_than}}
        with translated():
            found = audit.find(old, ["_id"]).sort("at").hint("by_time").limit(limit).batch_size(limit)
            ids = [record["_id"] for record in found]
            return audit.delete_many({"_id": {"$in": ids}, **old}, hint=BY_ID).deleted_count if ids else 0
