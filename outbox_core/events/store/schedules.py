"""Cron schedules, stored in schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id, join_key
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.store.store import Store


class MongoSchedules:
    """Documents are as in schema/README.md, and may be damaged. Every call may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._schedules = store.database.get_collection("schedules", codec_options=TOLERANT)

    def find(self, tenant_id: str, schedule_id: str | None = None) -> Sequence[Mapping[str, Any]]:
        """Return a tenant's schedules by id, or only the named one."""
        query = {"_id": join_key(tenant_id, schedule_id)} if schedule_id else {"tenant_id": tenant_id}
        with translated():
            return sorted(self._schedules.find(query), key=lambda one: str(one["_id"]))

    def due(self, limit: int) -> Sequence[Mapping[str, Any]]:
        """Return the schedules whose `check_at` has passed, oldest first, with the server time as `now`."""
        pipeline: list[dict[str, Any]] = [
            {"$match": {"$expr": {"$lte": ["$check_at", NOW]}}},
            {"$sort": {"check_at": 1}},
            {"$limit": limit},
            {"$set": {"now": NOW}},
        ]
        with translated():
            found = list(self._schedules.aggregate(pipeline, hint="due"))
        return sorted(found, key=lambda one: (str(one.get("check_at")), str(one["_id"])))

    def add(self, document: Mapping[str, Any]) -> bool:
        """Insert a schedule. Returns False if its id is taken."""
        rejections = insert_all(self._schedules, [dict(document)])
        if rejections and rejections[0].code != DUPLICATE_KEY:
            raise InvalidInputError(f"the schedule cannot be stored: {rejections[0].reason}")
        return not rejections

    def update(self, read: Mapping[str, Any], changes: Mapping[str, Any]) -> bool:
        """Set fields of a schedule. Returns False if it no longer has the `revision` that was read."""
        query = {"_id": read["_id"]}
        if is_id(read.get("revision")):
            query["revision"] = read["revision"]
        with translated():
            return self._schedules.update_one(query, {"$set": changes}).matched_count == 1

    def remove(self, tenant_id: str, schedule_id: str) -> bool:
        """Delete a schedule, and return whether it existed."""
        with translated():
            return self._schedules.delete_one({"_id": join_key(tenant_id, schedule_id)}).deleted_count == 1
