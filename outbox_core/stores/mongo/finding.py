"""Polls and change streams that find work for a worker's dispatcher."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id, split_key
from outbox_core.common.payload import stored_text
from outbox_core.effects.model import TASK
from outbox_core.effects.states import State
from outbox_core.stores.codec.steps import WOKEN
from outbox_core.stores.codec.transitions import FIRST_DATE, LAST_DATE, NOW
from outbox_core.stores.effects import BY_ID
from outbox_core.stores.mongo.client import TOLERANT, estimated_now
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.maintenance import distinct_values

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping, Sequence
    from datetime import timedelta

    from pymongo.database import Database


_PENDING = State.PENDING.value
_SAMPLE = 100
_STREAM_BATCH = 500
_WOKEN = f"updateDescription.updatedFields.{WOKEN}"
_STREAM_FIELDS = ("tenant_id", "queue", "state", "not_before", "created_at")


class Watched(StrEnum):
    """What a worker can watch for inserts."""

    EFFECTS = "trigger_effects"
    EVENTS = "board_events"
    LIFECYCLE = "lifecycle_outbox"


@dataclass(frozen=True, slots=True)
class Inserted:
    """A new document. An effect is either `blocked` by its ordering key, or due in `queue` after `delay_s`."""

    tenant_id: str
    queue: str = ""
    delay_s: float = 0.0
    blocked: bool = False


class WorkFinder:
    """Reads across tenants, in time that does not grow with history. Every call may raise TransientError."""

    def __init__(self, database: Database[dict[str, Any]], timeout: timedelta) -> None:
        self._database = database.with_options(codec_options=TOLERANT)
        self._effects = self._database["trigger_effects"]
        self._await_ms = max(1, int(timeout.total_seconds() * 1000 / 2))

    def queues(self) -> Sequence[str]:
        """Return the stored queues that have pending effects, apart from the default one."""
        return distinct_values(self._database, "queue", {"queue": {"$gt": ""}, "state": _PENDING}, "queued")

    def due_within(self, queue: str, horizon: timedelta) -> Mapping[str, float]:
        """Return, by tenant, the seconds until its first pending effect in a queue is due, if within `horizon`.

        Reads a bounded sample and, if there is more, one index key for each tenant with due effects. A tenant beyond
        the sample is reported only once it is due, as 0 seconds.
        """
        now = estimated_now(self._database)
        # A comparison with null would make the server fetch every document.
        pending = {"queue": queue or {"$not": {"$gt": ""}}, "tenant_id": {"$gt": ""}, "state": _PENDING}
        pipeline: list[dict[str, Any]] = [
            {"$match": {**pending, "not_before": {"$gte": FIRST_DATE, "$lte": now + horizon}}},
            {"$limit": _SAMPLE},
            {"$group": {"_id": "$tenant_id", "due": {"$min": "$not_before"}, "rows": {"$sum": 1}}},
            {"$project": {"ms": {"$subtract": ["$due", NOW]}, "rows": 1}},
            {"$sort": {"ms": 1}},
        ]
        with translated():
            sample = list(self._effects.aggregate(pipeline, hint="queued"))
            delays = {one["_id"]: one["ms"] / 1000 for one in sample if is_id(one["_id"])}
            if sum(one["rows"] for one in sample) == _SAMPLE:
                # For the default queue, only `distinct` skips over a tenant's keys; a $group reads them all.
                due = self._effects.distinct("tenant_id", {**pending, "not_before": {"$gte": FIRST_DATE, "$lte": now}})
                delays |= {tenant_id: min(delays.get(tenant_id, 0.0), 0.0) for tenant_id in filter(is_id, due)}
        return delays

    def expired_tenants(self) -> Sequence[str]:
        """Return the tenants that have an expired lease."""
        expired = {"$lte": estimated_now(self._database)}
        query = {"tenant_id": {"$gt": ""}, "state": State.CLAIMED.value, "not_before": expired}
        return list(filter(is_id, distinct_values(self._database, "tenant_id", query, "live")))

    def terminated_claims(self, effect_ids: Sequence[str]) -> Mapping[str, str]:
        """Return, for those of these tasks that an operator has terminated, the claim whose run must end."""
        tenant_ids = list({split_key(effect_id)[0] for effect_id in effect_ids})
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": {"$in": tenant_ids}, "terminated_claim": {"$gt": ""}}
        with translated():
            found = self._effects.find(query, ["terminated_claim"], hint=BY_ID)
            return {one["_id"]: one["terminated_claim"] for one in found}

    def is_tick_overdue(self, name: str, margin: timedelta) -> bool:
        """Return whether a tick has been due for `margin`, or has no valid time."""
        with translated():
            found = self._database["ticks"].find_one({"_id": name}, {"next_at": 1, "now": NOW})
        if found is None or not isinstance(found.get("next_at"), datetime):
            return True
        ahead: timedelta = found["next_at"] - found["now"]
        # A time far ahead means that the server clock has stepped back.
        return not -margin < ahead < 10 * margin

    def scheduled(self, queues: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        """Return up to `limit` pending tasks in these queues that are not due yet."""
        later = {"$gt": estimated_now(self._database), "$lte": LAST_DATE}
        stored = [queue or None for queue in queues]
        query = {"queue": {"$in": stored}, "state": _PENDING, "not_before": later, "kind": TASK}
        fields = ["event_id", "bot_id", "queue", "message", "not_before"]
        with translated():
            return list(self._effects.find(query, fields).hint("queued").limit(limit).batch_size(limit + 1))

    def watch(self, watched: Watched) -> Generator[Sequence[Inserted]]:
        """Yield the inserts, and the tasks that signals wake, from now on. The first batch is empty, and others may be.

        Raises an OutboxError if the deployment or the user's privileges do not allow it.
        """
        wanted: dict[str, Any] = {"operationType": "insert"}
        fields = {name: f"$fullDocument.{name}" for name in _STREAM_FIELDS}
        if watched is Watched.EFFECTS:
            wanted = {"$or": [wanted, {"operationType": "update", _WOKEN: {"$exists": True}}]}
            fields |= {WOKEN: f"${_WOKEN}", "key": "$documentKey._id"}
        pipeline = [{"$match": wanted}, {"$project": fields}]
        collection = self._database[watched.value]
        with (
            translated(),
            collection.watch(pipeline, max_await_time_ms=self._await_ms, batch_size=_STREAM_BATCH) as stream,
        ):
            yield []
            while stream.alive:
                changes = []
                while (change := stream.try_next()) is not None:
                    changes.append(change)
                    if not stream._cursor._has_next():  # noqa: SLF001 - another call would wait for the next batch
                        break
                yield [one for one in map(_inserted, changes) if is_id(one.tenant_id)]


def _inserted(change: Mapping[str, Any]) -> Inserted:
    if WOKEN in change:
        return Inserted(split_key(stored_text(change, "key"))[0], stored_text(change, WOKEN).partition("|")[2])
    delayed = isinstance(change.get("not_before"), datetime) and isinstance(change.get("created_at"), datetime)
    return Inserted(
        tenant_id=stored_text(change, "tenant_id"),
        queue=stored_text(change, "queue"),
        delay_s=(change["not_before"] - change["created_at"]).total_seconds() if delayed else 0.0,
        blocked=change.get("state") == State.BLOCKED,
    )
