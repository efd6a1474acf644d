"""Make the reads of a claim under limits on MongoDB."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id, join_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS, charge_for, read_charges
from outbox_core.engine.limits.limiters import ROW_FIELDS, Limiter
from outbox_core.engine.limits.lines import LINE, Line, line_id
from outbox_core.engine.limits.quotas import LASTING
from outbox_core.engine.limits.store.limiters_codec import LIMITERS, control_ids, decode_controls
from outbox_core.engine.limits.store.limiters_mongo import (
    ENDING_FIELDS,
    PERMITTED_FIELDS,
    read_permitted,
    with_undo_states,
)
from outbox_core.engine.limits.store.lines_mongo import IS_PARKED, decode_line
from outbox_core.engine.limits.survey import MAX_DUE_LINES, Survey
from outbox_core.engine.model.chunks import CHUNK_CHARS
from outbox_core.engine.model.flow import BACKFILL_RANK
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import LOCAL, TOLERANT, UnlessIndexIsPending, estimated_now, server_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import CLAIM_ORDER, LAST_FIRST
from outbox_core.engine.mongo.locks import claimable, locked_ids
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.joins import aggregate_given
from outbox_core.engine.store.polling import Polling
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.transitions_codec import DUE, NOW

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.engine.limits.lines import Row
    from outbox_core.engine.limits.survey import Source, SurveyRequest

    Stages = list[dict[str, Any]]

HAS_KEYS = {"state": State.PENDING.value, LIMIT_KEYS: {"$exists": True}}
"""The filter of the indexes `keyed` and `key_turns`, which a query must imply. Changing it needs a schema step.

A query with `$in` must leave out `$exists`, or MongoDB reads the whole index.
"""


_LIVE_SAMPLE = 500
"""The most effects that a search for live work reads. The tenants that it misses still get their usual turns."""

_BATCH = 10_000
_ANY_TENANT = {"$gt": ""}
_ONE_DOCUMENT = {"$unionWith": {"pipeline": [{"$documents": [{"_id": ""}]}]}}
"""Without any document in a result, the server's time would need another command."""

_MESSAGE = {"$cond": [{"$eq": [{"$type": "$message"}, "string"]}, "$message", ""]}
_CHUNKS = {"$cond": [{"$isArray": "$chunks"}, {"$size": "$chunks"}, 0]}
_CHOICE_FIELDS = dict.fromkeys((*ROW_FIELDS, "batch_limit", "error_class", "rank", "unique_key", CHARGES), 1)
_ROOM_FIELDS = dict.fromkeys(
    ("granted_at", "owed", "debt", "rate", "burst", "limits", "permits", "held_until", "override"), 1
)
_WAITING_FIELDS = {
    **_CHOICE_FIELDS,
    "bytes": {"$add": [{"$strLenBytes": _MESSAGE}, {"$multiply": [_CHUNKS, CHUNK_CHARS]}]},
}


class MongoSurveys:
    """The reads of a claim under limits. Each is usually one command, and may raise TransientError.

    Waiting effects are returned with the fields that a choice needs, and include writes that are not on a majority yet.
    """

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        latest = database.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        self._limiters = latest[LIMITERS]
        self._effects = latest[EFFECTS]

    def survey(self, source: Source, request: SurveyRequest) -> Survey:
        """Read a sample of due effects, some limiters, and some lines with their first calls."""
        tenants = _ANY_TENANT if request.tenant_ids is None else {"$in": list(request.tenant_ids)}
        pipeline: Stages = [
            {"$match": {"queue": one_queue(*source), "state": State.PENDING.value, "tenant_id": tenants, **DUE}},
            {"$limit": request.spares + 1},  # One more shows that the backlog is longer.
            {"$sort": dict(CLAIM_ORDER)},
            {"$project": _WAITING_FIELDS},
        ]
        if request.backlogged:
            tenant_ids = {"$literal": [{"tenant_id": one} for one in request.backlogged]}
            due_now = {"queue": one_queue(*source), "state": State.PENDING.value, **DUE}
            pipeline.append(
                {"$unionWith": {"pipeline": [{"$documents": tenant_ids}, _first(due_now, request.per_tenant)]}}
            )
        if request.line_keys or request.with_due_lines:
            pipeline.append(_from_limiters(self._line_stages(source.queue, request)))
        if request.keys:  # After their lines, whose versions then show any wake-up that this read has missed.
            pipeline.append(_from_limiters(_with_permitted(source, _limiter_ids(request.keys), tenants)))
        # Of these two indexes, only "queued" can be searched by tenant.
        index = "due" if request.tenant_ids is None else "queued"
        with translated():
            found = list(self._effects.aggregate([*pipeline, {"$set": {"now": NOW}}], hint=index, batchSize=_BATCH))
        # The result mixes effects with limiters, lines and tenants, which each have a field of their own.
        due = [document for document in found if document.keys().isdisjoint(("permitted", "first", "rows"))]
        first_due = {document["tenant_id"]: _own_rows(document) for document in found if "rows" in document}
        lines = [self._line(document, request.per_line) for document in found if "first" in document]
        return replace(
            self._decode(found, request.keys),
            lines={line.limiter_key: line for line in lines},
            due=_intact(due),
            first_due={one: rows for one, rows in first_due.items() if not any(row.get("unique_key") for row in rows)},
            # `waiting` checks whether unique tasks are locked.
            is_complete=len(due) <= request.spares and not any(effect.get("unique_key") for effect in due),
        )

    def _line_stages(self, queue: str, request: SurveyRequest) -> Stages:
        ids = [line_id(key, queue) for key in request.line_keys]
        stages: Stages = [{"$match": {"_id": {"$in": ids}}}]
        if request.with_due_lines:
            in_order: Stages = [{"$match": {"of_queue": queue}}, {"$sort": {"wake_at": 1}}, {"$limit": MAX_DUE_LINES}]
            due = [*in_order, {"$match": {"_id": {"$nin": ids}, "$expr": {"$lte": ["$wake_at", NOW]}}}]
            stages = [*stages, _from_limiters(due)] if ids else due
        if request.rules:
            outdated = {"of_queue": queue, "rules": {"$ne": request.rules}}
            stages.append(_from_limiters([{"$match": outdated}, {"$sort": {"rules": 1}}, {"$limit": MAX_DUE_LINES}]))
        first = [
            {"$match": {"queue": str(StoredQueue.parse(queue).parked), **IS_PARKED}},
            {"$sort": dict(CLAIM_ORDER)},
            {"$limit": request.per_line + 1},
            {"$project": {**_CHOICE_FIELDS, LINE: 1}},
        ]
        join = {"from": EFFECTS, "localField": "limiter", "foreignField": LINE, "as": "first"}
        return [*stages, {"$match": {"of_queue": queue}}, {"$lookup": {**join, "pipeline": first}}]

    def _line(self, document: Mapping[str, Any], per_line: int) -> Line:
        first = self._unlocked(document["first"][:per_line])
        return decode_line(document, first, has_more=len(first) < len(document["first"]))

    def _unlocked(self, found: Sequence[Row]) -> list[Row]:
        rows = _intact(found)
        locked = set(locked_ids(self._effects, {"$in": list({row["tenant_id"] for row in rows})}, rows))
        return [row for row in rows if row["_id"] not in locked]

    def limiters(self, source: Source, keys: Collection[str]) -> Survey:
        """Read some limiters, and their lines without any calls."""
        ids = [*_limiter_ids(keys), *(line_id(key, source.queue) for key in keys)]
        pipeline = [*_with_permitted(source, ids, _ANY_TENANT), _ONE_DOCUMENT, {"$set": {"now": NOW}}]
        with translated():
            found = list(self._limiters.aggregate(pipeline, batchSize=_BATCH))
        lines = [decode_line(document) for document in found if stored_text(document, "of_queue")]
        return replace(self._decode(found, keys), lines={line.limiter_key: line for line in lines})

    def many_limiters(self, source: Source, keys: Collection[str]) -> Survey:
        """Read what `InForce` needs of some limiters. A second command reads the effects that have their permits.

        That is several times as fast as the join in `limiters`, which MongoDB runs once for each limiter.
        """
        now = {"$unionWith": {"pipeline": [{"$documents": [{"_id": "", "now": NOW}]}]}}
        pipeline = [*_by_id(source, _limiter_ids(keys)), {"$project": _ROOM_FIELDS}, now]
        with translated():
            found = list(self._limiters.aggregate(pipeline, batchSize=_BATCH))
        survey = _limiters_in(found, keys, found[-1]["now"])
        permits = [permit for limiter in survey.limiters.values() for permit in limiter.permits]
        return replace(survey, permitted=read_permitted(self._effects, permits, ENDING_FIELDS))

    def _decode(self, found: Sequence[Mapping[str, Any]], keys: Collection[str]) -> Survey:
        stored = [document for document in found if "permitted" in document]
        survey = _limiters_in(stored, keys, found[0]["now"] if found else server_now(self._database))
        rows = (row for document in stored for row in document["permitted"])
        return replace(survey, permitted=with_undo_states(self._effects, rows))

    def due_tenants(self, source: Source, now: datetime) -> Sequence[str]:
        """Return the tenants that have due pending effects."""
        waiting = Polling(self._effects.database).due_tenants(source.queue, now, source.default_queue)
        return [one.tenant_id for one in waiting]

    def with_live_work(self, source: Source, tenant_ids: Collection[str]) -> frozenset[str]:
        """Return those of the tenants that have a due effect that is not part of a backfill."""
        due = _due(source, estimated_now(self._database))
        query = {**due, "tenant_id": {"$in": list(tenant_ids)}, "rank": {"$lt": BACKFILL_RANK}}
        with translated():
            found = self._effects.find(query, {"_id": 0, "tenant_id": 1}).hint("queued").limit(_LIVE_SAMPLE)
            return frozenset(effect["tenant_id"] for effect in found.batch_size(_LIVE_SAMPLE))

    def waiting(
        self, source: Source, tenant_ids: Sequence[str], limit: int, now: datetime, skipped_ids: Collection[str] = ()
    ) -> Sequence[Row]:
        """Return up to `limit` due pending effects of each tenant in claim order, except the locked and skipped."""
        query = {**_due(source, now), "_id": {"$nin": list(skipped_ids)}}
        rows = self._first_of_each(query, limit, tenant_ids) if len(tenant_ids) > 1 else None
        if rows is not None and not any(locked_ids(self._effects, {"$in": list(tenant_ids)}, rows)):
            return rows
        queries = [{**query, "tenant_id": tenant_id} for tenant_id in tenant_ids]
        return [row for one in queries for row in claimable(self._effects, one, _WAITING_FIELDS, limit)]

    def _first_of_each(self, query: Mapping[str, Any], limit: int, tenant_ids: Sequence[str]) -> list[dict[str, Any]]:
        """Return each tenant's first `limit` matching effects in claim order, with one command."""
        tenants = [{"tenant_id": one} for one in tenant_ids]
        with translated():
            found = aggregate_given(self._effects.database, tenants, [_first(query, limit)])
            return [row for one in found for row in _own_rows(one)]

    def of_tenants(self, source: Source, tenant_ids: Collection[str], limit: int, now: datetime) -> Sequence[Row]:
        """Return up to `limit` due pending effects of these tenants together, to park them."""
        return self._find({**_due(source, now), "tenant_id": {"$in": list(tenant_ids)}}, "queued", limit)

    def of_keys(self, source: Source, keys: Collection[str], limit: int, now: datetime) -> Sequence[Row]:
        """Return up to `limit` due pending calls that have any of these entries in LIMIT_KEYS, to park them."""
        return self._find({**_due(source, now), LIMIT_KEYS: {"$in": list(keys)}}, "keyed", limit)

    def of_later_keys(
        self, source: Source, tenant_id: str | None, limit_key: str, after: str, limit: int, now: datetime
    ) -> Sequence[Row]:
        """Return up to `limit` of a tenant's due pending calls whose digests under a limit follow `after`, in order.

        Until the index `key_turns` is built, it finds calls only if `tenant_id` is None, which means all tenants.
        """
        later = {"$gt": join_key(limit_key, after), "$lt": join_key(limit_key, "~")}
        query = {**_due(source, now), LIMIT_KEYS: {"$exists": True, "$elemMatch": later}}
        if tenant_id is None:
            return self._unlocked(self._find(query, "keyed", limit))
        return self._unlocked(self._find({**query, "tenant_id": tenant_id}, "key_turns", limit))

    def newest(self, source: Source, tenant_id: str, limit: int, now: datetime) -> Sequence[Row]:
        """Return the charges of a tenant's last `limit` due pending calls."""
        due = {**_due(source, now), "tenant_id": tenant_id}
        fields = ["tenant_id", CHARGES]
        with translated():
            return list(self._effects.find(due, fields, hint="queued", sort=LAST_FIRST, limit=limit, batch_size=limit))

    def of_newest_keys(
        self, source: Source, tenant_id: str, limit_key: str, newest: Sequence[Row], limit: int, now: datetime
    ) -> Sequence[Row]:
        """Return up to `limit` of a tenant's first due pending calls that have the keys of some `newest` calls."""
        charges = (charge_for(read_charges(row), limit_key) for row in newest)
        keys = [join_key(limit_key, charge.key.digest) for charge in charges if charge.key]
        query = {**_due(source, now), "tenant_id": tenant_id, LIMIT_KEYS: {"$in": keys}}
        return self._unlocked(self._find(query, "key_turns", limit)) if keys else ()

    def _find(self, query: Mapping[str, Any], index: str, limit: int) -> list[Row]:
        """Until its index is built, a search finds nothing, and the calls are reached in their order."""
        with UnlessIndexIsPending(), translated():
            return _intact(list(self._effects.find(query, _CHOICE_FIELDS, hint=index, limit=limit, batch_size=limit)))
        return []


def _due(source: Source, now: datetime) -> dict[str, Any]:
    return {"queue": one_queue(*source), "state": State.PENDING.value, "not_before": {"$lte": now}}


def _first(query: Mapping[str, Any], limit: int) -> dict[str, Any]:
    """Return the stage that adds a tenant's first matching effects in claim order to its document, as `rows`."""
    first = [{"$match": query}, {"$sort": dict(CLAIM_ORDER)}, {"$limit": limit}, {"$project": _WAITING_FIELDS}]
    join = {"from": EFFECTS, "localField": "tenant_id", "foreignField": "tenant_id", "as": "rows"}
    return {"$lookup": {**join, "pipeline": first}}


def _own_rows(tenant: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [row for row in tenant["rows"] if row["tenant_id"] == tenant["tenant_id"]]


def _intact(rows: Sequence[Row]) -> list[Row]:
    return [row for row in rows if is_id(row.get("tenant_id"))]


def _limiter_ids(keys: Collection[str]) -> list[str]:
    return [*keys, *control_ids(keys)]


def _from_limiters(stages: Stages) -> dict[str, Any]:
    return {"$unionWith": {"coll": LIMITERS, "pipeline": stages}}


def _limiters_in(documents: Sequence[Mapping[str, Any]], keys: Collection[str], now: datetime) -> Survey:
    """Decode some limiters and their controls. The survey still lacks the effects that have permits."""
    stored = {document["_id"]: document for document in documents}
    limiters = {key: Limiter.of(stored.get(key, {}), now) for key in keys}
    controls = decode_controls(one for one in documents if "override" in one or "held_until" in one)
    return Survey(now=now, limiters=limiters, controls=controls, permitted={})


def _by_id(source: Source, ids: Sequence[str]) -> Stages:
    """Return the stages that read documents. Lasting permits are left out unless the queue's calls wait for them."""
    stages: Stages = [{"$match": {"_id": {"$in": list(ids)}}}]
    if not StoredQueue.parse(source.queue).is_entry and (lasting := [one for one in ids if LASTING in one]):
        stages.append({"$set": {"permits": {"$cond": [{"$in": ["$_id", {"$literal": lasting}]}, [], "$permits"]}}})
    return stages


def _with_permitted(source: Source, ids: Sequence[str], tenants: object) -> Stages:
    """Return the stages that read documents by id, each with the effects that have its permits."""
    join = {"from": EFFECTS, "localField": "permits.effect_id", "foreignField": "_id", "as": "permitted"}
    effects = [{"$match": {"tenant_id": tenants}}, {"$project": PERMITTED_FIELDS}]
    return [*_by_id(source, ids), {"$lookup": {**join, "pipeline": effects}}]
