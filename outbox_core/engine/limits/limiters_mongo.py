"""Read and write limiters, the stored state of concurrency and rate limits, on MongoDB."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import is_id, split_key
from outbox_core.common.payload import stored_time
from outbox_core.engine.limits import limiters_codec as codec
from outbox_core.engine.limits.limiters import MAX_COUNTED, ROW_FIELDS, Limiter, QueueUse, Survey
from outbox_core.engine.model.chunks import CHUNK_CHARS
from outbox_core.engine.model.flow import BACKFILL_RANK
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import is_separate, unlimited_queue
from outbox_core.engine.store.due_queues import distinct_values
from outbox_core.engine.store.joins import aggregate_given
from outbox_core.engine.store.polling import Polling
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.transitions_codec import DUE, NOW
from outbox_core.stores.mongo.client import LOCAL, TOLERANT, estimated_now, server_now
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.indexes import BY_ID, CLAIM_ORDER, LIVE_STATES
from outbox_core.stores.mongo.inserts import upserted
from outbox_core.stores.mongo.locks import claimable, locked_ids
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.limits.controls import Controls, Hold, Override
    from outbox_core.engine.limits.limiters import PermitRequest, WaitingQueue

_SECONDS_PER_MS = 0.001
_FEW_DUE = 16
"""The most due effects in a complete survey. It reads one more, to detect a longer backlog."""

_LIVE_SAMPLE = 500
"""The most effects that a search for live work reads. The tenants that it misses still get their usual turns."""

_MESSAGE = {"$cond": [{"$eq": [{"$type": "$message"}, "string"]}, "$message", ""]}
_CHUNKS = {"$cond": [{"$isArray": "$chunks"}, {"$size": "$chunks"}, 0]}
_WAITING_FIELDS = {
    **dict.fromkeys((*ROW_FIELDS, "batch_limit", "error_class", "rank"), 1),
    "bytes": {"$add": [{"$strLenBytes": _MESSAGE}, {"$multiply": [_CHUNKS, CHUNK_CHARS]}]},
}


class MongoLimiters:
    """A `LimiterStore` on MongoDB."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        latest = database.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        self._limiters = latest[codec.LIMITERS]
        self._effects = latest["trigger_effects"]

    def read(self, key: str) -> Limiter:
        with translated():
            found = next(self._limiters.aggregate([{"$match": {"_id": key}}, {"$set": {"now": NOW}}]), None)
        return Limiter.of(found or {}, found["now"] if found else server_now(self._database))

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        ids = [permit.effect_id for permit in limiter.permits]
        query = {"_id": {"$in": ids}, "tenant_id": {"$in": list({split_key(key)[0] for key in ids})}}
        with translated():
            return list(self._effects.find(query, ROW_FIELDS).hint(BY_ID).batch_size(len(ids) + 1)) if ids else []

    def survey(
        self, keys: Collection[str], queue: str, tenant_ids: Collection[str] | None, default_queue: str = ""
    ) -> Survey:
        own = {"tenant_id": {"$in": list(tenant_ids)} if tenant_ids else {"$gt": ""}}
        fields = dict.fromkeys(ROW_FIELDS, 1)
        join = {"from": self._effects.name, "localField": "permits.effect_id", "foreignField": "_id", "as": "permitted"}
        read_limiter = [
            {"$match": {"_id": {"$in": list(keys)}}},
            {"$lookup": {**join, "pipeline": [{"$match": own}, {"$project": fields}]}},
        ]
        pipeline: list[dict[str, Any]] = [
            {"$match": {"queue": one_queue(queue, default_queue), "state": State.PENDING.value, **own, **DUE}},
            {"$limit": _FEW_DUE + 1},
            {"$sort": dict(CLAIM_ORDER)},
            {"$project": {**_WAITING_FIELDS, "unique_key": 1}},
            {"$unionWith": {"coll": self._limiters.name, "pipeline": read_limiter}},
            {"$set": {"now": NOW}},
        ]
        with translated():
            # Of these two indexes, only "queued" can be searched by tenant.
            found = list(self._effects.aggregate(pipeline, hint="queued" if tenant_ids else "due"))
        # The result mixes effects and limiters. Only limiters have the field `permitted`.
        due = [document for document in found if "permitted" not in document]
        stored = {document["_id"]: document for document in found if "permitted" in document}
        now = found[0]["now"] if found else server_now(self._database)
        intact = [effect for effect in due if is_id(effect.get("tenant_id"))]
        return Survey(
            limiters={key: Limiter.of(stored.get(key, {}), now) for key in keys},
            permitted={row["_id"]: row for one in stored.values() for row in one["permitted"]},
            due=intact,
            # `waiting` checks whether unique tasks are locked.
            is_complete=len(due) <= _FEW_DUE and not any(effect.get("unique_key") for effect in due),
        )

    def due_tenants(self, queue: str, now: datetime, default_queue: str = "") -> Sequence[str]:
        return [one.tenant_id for one in Polling(self._effects.database).due_tenants(queue, now, default_queue)]

    def with_live_work(self, queue: str, tenant_ids: Collection[str], default_queue: str = "") -> frozenset[str]:
        query = {
            "queue": one_queue(queue, default_queue),
            "tenant_id": {"$in": list(tenant_ids)},
            "state": State.PENDING.value,
            "rank": {"$lt": BACKFILL_RANK},
            "not_before": {"$lte": estimated_now(self._database)},
        }
        with translated():
            found = self._effects.find(query, {"_id": 0, "tenant_id": 1}).hint("queued").limit(_LIVE_SAMPLE)
            return frozenset(effect["tenant_id"] for effect in found.batch_size(_LIVE_SAMPLE))

    def waiting(
        self, limiters: Sequence[Limiter], queue: str, limit: int, tenant_ids: Sequence[str], default_queue: str = ""
    ) -> Sequence[Mapping[str, Any]]:
        query = {
            "queue": one_queue(queue, default_queue),
            "state": State.PENDING.value,
            "not_before": {"$lte": limiters[0].now},
            "_id": {"$nin": [permit.effect_id for limiter in limiters for permit in limiter.permits]},
        }
        rows = self._first_of_each(query, limit, tenant_ids) if len(tenant_ids) > 1 else None
        if rows is not None and not any(locked_ids(self._effects, {"$in": list(tenant_ids)}, rows)):
            return rows
        queries = [{**query, "tenant_id": tenant_id} for tenant_id in tenant_ids]
        return [row for one in queries for row in claimable(self._effects, one, _WAITING_FIELDS, limit)]

    def _first_of_each(self, query: Mapping[str, Any], limit: int, tenant_ids: Sequence[str]) -> list[dict[str, Any]]:
        """Return each tenant's first `limit` matching effects in claim order, with one command."""
        first = [
            {"$match": query},
            {"$sort": dict(CLAIM_ORDER)},
            {"$limit": limit},
            {"$project": {**_WAITING_FIELDS, "unique_key": 1}},
        ]
        join = {"from": self._effects.name, "localField": "tenant_id", "foreignField": "tenant_id", "as": "rows"}
        tenants = [{"tenant_id": one} for one in tenant_ids]
        with translated():
            found = aggregate_given(self._effects.database, tenants, [{"$lookup": {**join, "pipeline": first}}])
            return [row for one in found for row in one["rows"] if row["tenant_id"] == one["tenant_id"]]

    def grant(self, requests: Mapping[str, PermitRequest]) -> Mapping[str, Limiter]:
        found = upserted(self._limiters, {key: codec.granting(request) for key, request in requests.items()})
        return {stored["_id"]: Limiter.of(stored, stored["granted_at"]) for stored in found}

    def set_waiting(self, queues: Mapping[str, WaitingQueue]) -> None:
        with translated():
            updates = [UpdateOne({"_id": key}, codec.waiting_update(one)) for key, one in queues.items()]
            self._limiters.bulk_write(updates)

    def hold(self, key: str, length: timedelta, by: str) -> None:
        """Implement `EffectStore.hold_limiter`."""
        with translated():
            self._limiters.update_one({"_id": key}, codec.holding(length, by), upsert=True)

    def remaining_hold(self, key: str) -> timedelta:
        """Implement `EffectStore.remaining_hold`."""
        with translated():
            found = self._limiters.find_one({"_id": key}, {"held_until": 1, "now": NOW}) or {}
        held_until = stored_time(found, "held_until")
        return max(held_until - found["now"], timedelta(0)) if held_until else timedelta(0)

    def refund(self, key: str, count: int, since: datetime) -> None:
        elapsed_ms = {"$max": [0, {"$subtract": ["$granted_at", since]}]}
        covered = {"$multiply": [elapsed_ms, "$rate", _SECONDS_PER_MS]}
        refunded = {"$max": [0, {"$subtract": [count, covered]}]}
        owed = {"$max": [0, {"$subtract": ["$owed", refunded]}]}
        intact = {"_id": key, "granted_at": {"$type": "date"}, "owed": {"$gt": 0}, "rate": {"$gt": 0}}
        with translated():
            self._limiters.update_one(intact, [{"$set": {"owed": owed}}])

    def end_permits(self, key: str, claim_id: str, effect_ids: Collection[str]) -> None:
        unused = {"claim_id": claim_id, "effect_id": {"$in": list(effect_ids)}}
        with translated():
            self._limiters.update_one({"_id": key}, {"$pull": {"permits": unused}})

    def exempt(self, queue: str, tenant_id: str, effect_ids: Collection[str]) -> None:
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": tenant_id, "state": State.PENDING.value, "queue": queue}
        with translated():
            self._effects.update_many(query, {"$set": {"queue": unlimited_queue(queue) or None}}, hint=BY_ID)

    def controls(self) -> Controls:
        with translated():
            return codec.decode_controls(self._limiters.aggregate(codec.control_stages(estimated_now(self._database))))

    def operated(self, key: str, transaction: Transaction) -> tuple[Override | None, Hold | None]:
        with translated():
            found = self._limiters.find_one({"_id": codec.OPERATED + key}, session=session_of(transaction))
        return codec.decode_override(found or {}), codec.decode_hold(found or {})

    def operate(self, key: str, override: Override | None, hold: Hold | None, transaction: Transaction) -> None:
        update = codec.operating(override, hold)
        with translated():
            self._limiters.update_one(
                {"_id": codec.OPERATED + key}, update, upsert=True, session=session_of(transaction)
            )

    def release(self, keys: Collection[str]) -> None:
        ids = [*keys, *(codec.OPERATED + key for key in keys)]
        with translated():
            self._limiters.update_many({"_id": {"$in": ids}}, {"$unset": {"held_until": "", "held_by": ""}})

    def use(self, tenant_id: str | None) -> Sequence[QueueUse]:
        live = {"queue": {"$gt": ""}, "state": {"$in": LIVE_STATES}}
        queues = filter(is_separate, distinct_values(self._database, "queue", live, "queued"))
        now = server_now(self._database)
        own = {"tenant_id": tenant_id} if tenant_id else {}

        def count(queue: str, state: State, comparison: str) -> int:
            query = {"queue": queue, "state": state.value, "not_before": {comparison: now}, **own}
            with translated():
                return self._effects.count_documents(query, limit=MAX_COUNTED, hint="queued" if own else "due")

        return [QueueUse(one, count(one, State.CLAIMED, "$gt"), count(one, State.PENDING, "$lte")) for one in queues]

    def starts(self, since: datetime) -> Mapping[str, int]:
        with translated():
            found = self._limiters.find({"granted_at": {"$gte": since}}, ["minute", "starts", "earlier_starts"])
            return {str(one["_id"]): codec.starts_since(one, since) for one in found}
