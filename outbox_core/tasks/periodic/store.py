"""The schedules of tasks, stored in schedules."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import is_id
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT, database_of
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.polling import SCHEDULES
from outbox_core.engine.store.transitions_codec import FIRST_DATE
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from pymongo import collection

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Store

    Document = Mapping[str, Any]


_FIRING = "tasks_due"
_OUTCOME = ["state", "outcome", "not_before", "attempts", "retries", "waits_for", "error_class", "bot_id", "queue"]


class MongoTaskSchedules:
    """Documents may be damaged. Every call may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._database = store.database
        self._schedules = store.database.get_collection(SCHEDULES, codec_options=TOLERANT)

    def _in(self, transaction: Transaction | None) -> collection.Collection[dict[str, Any]]:
        session = session_of(transaction)
        if session is None:
            return self._schedules
        return database_of(session.client, self._database.name).get_collection(SCHEDULES, codec_options=TOLERANT)

    def _find(self, query: Document, order: str, limit: int, hint: str | list[tuple[str, int]]) -> list[dict[str, Any]]:
        with translated():
            return list(self._schedules.find(query, hint=hint).sort(order, 1).limit(limit).batch_size(limit + 1))

    def get(self, key: str, transaction: Transaction | None = None) -> Document | None:
        """Return a document."""
        with translated():
            return self._in(transaction).find_one({"_id": key}, session=session_of(transaction))

    def named(self, name: str, tenant_id: str | None, limit: int) -> Sequence[Document]:
        """Return the schedules with a name, in one tenant or in any."""
        query = {"name": name, "tenant": tenant_id or {"$gt": ""}}
        return self._find(query, "tenant", limit, "tasks_by_name")

    def page(self, prefix: str, after: str, limit: int, tenant_id: str | None = None) -> Sequence[Document]:
        """Return the schedules whose ids have a prefix and follow `after`, by id."""
        query: dict[str, Any] = {"_id": {"$gt": max(prefix, after), "$lt": prefix + chr(sys.maxunicode)}}
        if tenant_id is not None:
            query["tenant"] = tenant_id
        return self._find(query, "_id", limit, BY_ID)

    def due(
        self, app: str, keys: Collection[str] | None, until: datetime, limit: int, but: Collection[str]
    ) -> Sequence[Document]:
        """Return the schedules that are due by a time, earliest first.

        Of entries, only those of `app` with these `keys` are included, or all of the app's for None.
        """
        query: dict[str, Any] = {"app": "", "fire_at": {"$gte": FIRST_DATE, "$lte": until}, "_id": {"$nin": list(but)}}
        if keys is None:
            query["app"] = {"$in": ["", app]}
        elif keys:
            query = {"$or": [query, {**query, "app": app, "_id": {"$in": [key for key in keys if key not in but]}}]}
        return self._find(query, "fire_at", limit, _FIRING)

    def due_among(self, keys: Collection[str], until: datetime) -> Sequence[Document]:
        """Return those of these schedules that are due by a time, earliest first."""
        query = {"_id": {"$in": list(keys)}, "fire_at": {"$gte": FIRST_DATE, "$lte": until}}
        return self._find(query, "fire_at", len(keys), BY_ID) if keys else []

    def earliest(self) -> Mapping[str, datetime]:
        """Return the first `fire_at` of each app, and of "" for the other schedules."""
        with translated():
            apps = [app for app in self._schedules.distinct("app", {"app": {"$gte": ""}}) if isinstance(app, str)]
        firsts = (self._find({"app": app, "fire_at": {"$gte": FIRST_DATE}}, "fire_at", 1, _FIRING) for app in apps)
        return {first["app"]: first["fire_at"] for found in firsts for first in found}

    def marked_as_failed(self, limit: int) -> Sequence[Document]:
        """Return the schedules that have `has_failed`."""
        return self._find({"has_failed": True}, "has_failed", limit, "tasks_failed")

    def outcomes(self, effect_ids: Collection[str]) -> Mapping[str, StoredEffect]:
        """Return the fields from which the states of these tasks are derived, and their names and queues."""
        if not effect_ids:
            return {}
        effects = self._database.get_collection(EFFECTS, codec_options=TOLERANT)
        with translated():
            found = effects.find({"_id": {"$in": list(effect_ids)}}, _OUTCOME, hint=BY_ID)
            return {one["_id"]: StoredEffect(one) for one in found.batch_size(len(effect_ids) + 1)}

    def add(self, key: str, values: Document, transaction: Transaction | None = None) -> bool:
        """Insert a document. Returns False if its id is taken."""
        rejections = insert_all(self._in(transaction), [{"_id": key, **values}], session_of(transaction))
        if rejections and rejections[0].code != DUPLICATE_KEY:
            raise InvalidInputError(f"the schedule cannot be stored: {rejections[0].reason}")
        return not rejections

    def update(self, changes: Sequence[tuple[Document, Document]], transaction: Transaction | None = None) -> bool:
        """Set fields of documents that were read. Returns False if one no longer has the `revision` that it had."""
        writes = [UpdateOne(_unchanged(read), {"$set": values}, hint=BY_ID) for read, values in changes]
        with translated():
            result = self._in(transaction).bulk_write(writes, session=session_of(transaction))
        return result.matched_count == len(writes)

    def remove(self, key: str, transaction: Transaction | None = None) -> bool:
        """Delete a schedule, and return whether it existed."""
        with translated():
            return self._in(transaction).delete_one({"_id": key}, session=session_of(transaction)).deleted_count == 1


def _unchanged(read: Document) -> dict[str, Any]:
    """A damaged revision is not compared."""
    return {"_id": read["_id"], "revision": read["revision"]} if is_id(read.get("revision")) else {"_id": read["_id"]}
