"""Read and write lines and parked calls on MongoDB. The documents of lines are in the collection of limiters."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo import UpdateMany, UpdateOne

from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.common.payload import stored_count, stored_text, stored_time
from outbox_core.engine.limits.charges import unchanged_charges
from outbox_core.engine.limits.lines import LINE, RECHECKED_AFTER, Line, line_id
from outbox_core.engine.limits.store.limiters_codec import IDLE_AT, LIMITERS
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import LOCAL, TOLERANT, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.locks import locked_ids
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.transitions_codec import DUE, NOW

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from pymongo.database import Database

    from outbox_core.engine.limits.lines import LineChange, Row

IS_PARKED = {"state": State.PENDING.value, LINE: {"$exists": True}}
"""The filter of the index `parked`, which a query must include to use it. Changing it needs a schema step."""

FIRST_LINES: list[dict[str, Any]] = [
    {"$match": {"of_queue": {"$gt": ""}}},
    {"$sort": {"of_queue": 1, "wake_at": 1}},
    {"$group": {"_id": "$of_queue", "wake_at": {"$first": "$wake_at"}}},
]
"""The stages that find the first line of each stored queue, with one index key for each."""

_UNPARKED_PER_WRITE = 1_000
_CHECKED_LINES = 200
_WOKEN_LINES = 64
_ANY_TENANT = {"$gt": ""}
_NEXT_VERSION = {"$sum": ["$version", 1]}


def decode_line(document: Mapping[str, Any], first: Sequence[Row] | None = None, *, has_more: bool = False) -> Line:
    """Decode a line. With damaged times it is due."""
    return Line(
        limiter_key=stored_text(document, "limiter"),
        wake_at=stored_time(document, "wake_at") or EPOCH,
        parked_at=stored_time(document, "parked_at") or EPOCH,
        has_calls=document.get("has_calls") is True,
        rules=stored_text(document, "rules"),
        version=stored_count(document, "version"),
        first=first,
        has_more=has_more,
    )


def decode_wake_times(documents: Sequence[Mapping[str, Any]]) -> dict[str, datetime]:
    """Decode the result of FIRST_LINES."""
    return {one["_id"]: one["wake_at"] if isinstance(one["wake_at"], datetime) else EPOCH for one in documents}


def waking(prefix: str, now: datetime) -> UpdateMany:
    """Return the write that makes the lines with this prefix due. One that is due already keeps its place."""
    query = {"_id": {"$gte": prefix, "$lte": f"{prefix}|~"}, "of_queue": {"$exists": True}}
    return UpdateMany(query, [{"$set": {"wake_at": {"$min": ["$wake_at", now]}, "version": _NEXT_VERSION}}], hint=BY_ID)


class MongoLines:
    """The writes of lines, and of the calls in them. `queue` is never a parked one. Calls may raise TransientError."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        latest = database.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        self._lines = latest[LIMITERS]
        self._effects = latest[EFFECTS]

    def change(self, queue: str, rules: str, changes: Sequence[LineChange], opened: Mapping[str, datetime]) -> None:
        """Apply changes, and announce calls in the `opened` lines, which wake at the given times or earlier."""
        writes = [_changing(queue, rules, change) for change in changes]
        writes += [_opening(queue, rules, key, wake_at) for key, wake_at in opened.items()]
        with translated():
            self._lines.bulk_write(writes)

    def park(self, queue: str, calls: Mapping[str, Sequence[Row]], read_at: datetime, default_queue: str = "") -> None:
        """Move calls to the lines of these limiters, unless they have changed or CLAIM_ARRIVAL has elapsed."""
        rows = [row for line in calls.values() for row in line]
        tenants = {"$in": list({row["tenant_id"] for row in rows})}
        locked = set(locked_ids(self._effects, tenants, rows))
        query = {
            "tenant_id": tenants,
            "queue": one_queue(queue, default_queue, with_parked=True),
            "state": State.PENDING.value,
            **DUE,
            "$and": [{"$expr": {"$lt": [NOW, read_at + CLAIM_ARRIVAL]}}],
        }
        writes = []
        for key, line in calls.items():
            ids = [row["_id"] for row in line if row["_id"] not in locked]
            update = {"$set": {"queue": str(StoredQueue.parse(queue).parked), LINE: key}}
            writes.append(UpdateMany({"_id": {"$in": ids}, **query, **unchanged_charges(line)}, update, hint=BY_ID))
        with translated(), pymongo.timeout(CLAIM_WRITE_TIME.total_seconds()):
            self._effects.bulk_write(writes)

    def unpark(self, queue: str, limiter_key: str = "", tenant_ids: Collection[str] | None = None) -> int:
        """Move a page of parked calls back to their queue, optionally of one line or some tenants. Return the count."""
        tenants = _ANY_TENANT if tenant_ids is None else {"$in": list(tenant_ids)}
        parked = str(StoredQueue.parse(queue).parked)
        query: dict[str, Any] = {"queue": parked, "tenant_id": tenants, "state": State.PENDING.value}
        if limiter_key:
            query[LINE] = {"$exists": True, "$eq": limiter_key}
        size = _UNPARKED_PER_WRITE
        with translated():
            found = list(self._effects.find(query, ["unique_key"], limit=size, batch_size=size))
            locked = set(locked_ids(self._effects, tenants, found))
            ids = [row["_id"] for row in found if row["_id"] not in locked]
            if not ids:
                return 0
            update = {"$set": {"queue": queue or None}, "$unset": {LINE: ""}}
            return self._effects.update_many({**query, "_id": {"$in": ids}}, update, hint=BY_ID).modified_count

    def wake(self, prefixes: Collection[str]) -> None:
        """Make the lines due whose ids begin with any of these. A limiter's key selects the lines of all queues."""
        now = estimated_now(self._database)
        with translated():
            if prefixes:
                self._lines.bulk_write([waking(prefix, now) for prefix in prefixes])

    def wake_oldest(self, queue: str) -> None:
        """Make a few lines due: those that were written longest ago, and at least RECHECKED_AFTER ago."""
        now = estimated_now(self._database)
        query = {"of_queue": queue, "written_at": {"$lt": now - RECHECKED_AFTER}}
        with translated():
            found = self._lines.find(query, ["_id"], sort=[("written_at", 1)], limit=_WOKEN_LINES)
            if ids := [line["_id"] for line in found]:
                update = [{"$set": {"wake_at": {"$min": ["$wake_at", now]}, "written_at": NOW}}]
                self._lines.update_many({"_id": {"$in": ids}, "of_queue": queue}, update, hint=BY_ID)

    def wake_times(self) -> Mapping[str, datetime]:
        """Return when the first line of each stored queue is due."""
        with translated():
            return decode_wake_times(list(self._lines.aggregate(FIRST_LINES)))

    def missing(self, queue: str, after: str) -> tuple[Sequence[str], str]:
        """Check a page of a queue's parked calls. Return the limiters that lack a line, and where to continue or ""."""
        query = {"queue": str(StoredQueue.parse(queue).parked), **IS_PARKED, LINE: {"$exists": True, "$gt": after}}
        size = _CHECKED_LINES
        with translated():
            found = list(self._effects.find(query, [LINE], sort=[(LINE, 1)], limit=size, batch_size=size))
            keys = {line_id(row[LINE], queue): row[LINE] for row in found}
            stored = {"_id": {"$in": list(keys)}, "of_queue": queue}
            present = {one["_id"] for one in self._lines.find(stored, ["_id"], hint=BY_ID, batch_size=size + 1)}
        lacking = [key for identity, key in keys.items() if identity not in present]
        return lacking, found[-1][LINE] if len(found) == size else ""


def _changing(queue: str, rules: str, change: LineChange) -> UpdateOne:
    """A retired line is deleted by the sweep, so that claims need no privilege to delete."""
    line = change.line
    is_unchanged = {"$eq": [{"$sum": ["$version"]}, line.version]}
    fields: dict[str, Any] = {"has_calls": change.has_calls, "version": _NEXT_VERSION, "rules": {"$literal": rules}}
    if change.wake_at is None:
        fields |= {"of_queue": "$$REMOVE", "wake_at": "$$REMOVE", IDLE_AT: NOW}
    else:
        fields |= {"wake_at": change.wake_at, "written_at": NOW}
    return UpdateOne({"_id": line_id(line.limiter_key, queue), "$expr": is_unchanged}, [{"$set": fields}])


def _opening(queue: str, rules: str, key: str, wake_at: datetime) -> UpdateOne:
    fields = {
        "of_queue": {"$literal": queue},
        "limiter": {"$literal": key},
        "has_calls": True,
        "written_at": {"$ifNull": ["$written_at", NOW]},
        "parked_at": {"$max": ["$parked_at", NOW]},
        "wake_at": {"$min": ["$wake_at", wake_at]},
        "rules": {"$literal": rules},
        "version": _NEXT_VERSION,
        IDLE_AT: "$$REMOVE",
    }
    return UpdateOne({"_id": line_id(key, queue)}, [{"$set": fields}], upsert=True)
