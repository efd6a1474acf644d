"""Find the tenants whose logs have events that no drain has reached."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.store.store import Store


class MongoUndrained:
    """Every call may raise TransientError. Pages of tenants are in ascending order after `after`."""

    def __init__(self, store: Store) -> None:
        self._sequences = store.database.get_collection("event_sequences", codec_options=TOLERANT)

    def undrained_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants whose undrained flag is set. Idle tenants add no cost."""
        query = {"undrained": True, "tenant_id": {"$gt": after}}
        with translated():
            found = self._sequences.find(query, {"_id": 0, "tenant_id": 1})
            tenants = [document["tenant_id"] for document in found.sort("tenant_id", 1).limit(limit)]
        return [tenant for tenant in tenants if is_id(tenant)]

    def lagging_tenants(self, after: str, limit: int) -> tuple[Sequence[str], str]:
        """Return unflagged tenants whose counter is ahead of their cursor, and the last tenant scanned.

        Scans up to `limit` counters after `after`. The second value is "" when none remain.
        """
        join = {"from": "trigger_cursors", "localField": "_id", "foreignField": "_id", "as": "cursor"}
        is_ahead = {"$gt": [_number("last_seq"), _number("reached")]}
        lagging = [
            {"$match": {"undrained": {"$ne": True}}},
            {"$lookup": join},
            {"$set": {"reached": {"$first": "$cursor.seq"}}},
            {"$match": {"$expr": is_ahead}},
            {"$project": {"_id": 1}},
        ]
        page = [{"$group": {"_id": None, "count": {"$sum": 1}, "last": {"$max": "$_id"}}}, {"$match": {"count": limit}}]
        stages: list[dict[str, Any]] = [{"$match": {"_id": {"$gt": after}}}, {"$sort": {"_id": 1}}, {"$limit": limit}]
        with translated():
            (found,) = self._sequences.aggregate([*stages, {"$facet": {"lagging": lagging, "full": page}}])
        tenants = [one["_id"] for one in found["lagging"] if is_id(one["_id"])]
        last_scanned = found["full"][0]["last"] if found["full"] else ""
        return tenants, last_scanned


def _number(field: str) -> dict[str, Any]:
    """Read a counter, using 0 if it is missing or malformed so that the scan continues."""
    return {"$convert": {"input": f"${field}", "to": "long", "onError": 0, "onNull": 0}}
