"""Find the consumers due for a poll across all tenants, in two reads and two writes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pymongo
from bson import ObjectId

from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.pauses.store.pauses_mongo import CURSORS
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import TransientError
from outbox_core.observers.consumers import LetterState
from outbox_core.observers.store.codec import LETTERS, SEQUENCES
from outbox_core.observers.store.documents import POLLABLE, lease_expired
from outbox_core.observers.store.updates import from_now

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.common.limits import Limits

_MAX_CONSUMERS = 5_000
"""Maximum number of due consumers read per tick, longest overdue first."""

_MAX_IDLE_STEPS = 1_000

_BULK_WRITE_S = 2.0
_SINGLE_WRITE_S = 0.25
_MAX_TIMEOUTS = 8
"""Maximum number of single writes that may time out in one tick."""

_HEAD = {"from": SEQUENCES, "localField": "tenant_id", "foreignField": "_id", "as": "counter"}
_HAS_FAILED = {"$gt": ["$failing.next_attempt_at", NOW]}
_CURSOR = "$last_acked_sequence"


def due_consumers(
    database: Database[dict[str, Any]], limits: Limits, consumer_ids: Sequence[str], hold: timedelta, limit: int
) -> Sequence[tuple[str, str]]:
    """Implement `LifecycleMaintenance.due_consumers`."""
    due = _due(limits, consumer_ids)
    cursors = database[CURSORS]
    with translated():
        consumers = list(cursors.aggregate(_pipeline(due), hint="due", batchSize=_MAX_CONSUMERS + 1))
        if not consumers:
            return ()
        replaying = _replaying(database, consumer_ids)
        with_work: dict[str, tuple[str, str]] = {}
        idle: list[str] = []
        for consumer in consumers:
            ids = (consumer["tenant_id"], consumer["consumer_id"])
            if (consumer["behind"] and not consumer["waits"]) or ids in replaying:
                with_work[consumer["_id"]] = ids
            else:
                idle.append(consumer["_id"])
        if idle:
            _write(cursors, due, idle, _postponement(limits))
        offered = list(with_work)[:limit]
        if not offered:
            return ()
        token = ObjectId()
        offer = {"next_poll_at": from_now(hold), "idle_polls": 0, "offer": token, "updated_at": NOW}
        if _write(cursors, due, offered, offer) < len(offered):
            # Another process has taken, paused, retired or locked some of them since the read.
            found = cursors.find({"_id": {"$in": offered}, "offer": token}, {"_id": 1}, hint=BY_ID)
            confirmed = {consumer["_id"] for consumer in found.batch_size(len(offered) + 1)}
            offered = [key for key in offered if key in confirmed]
    return [with_work[key] for key in offered]


def _write(cursors: Collection[dict[str, Any]], due: dict[str, Any], ids: Sequence[str], change: dict[str, Any]) -> int:
    """Update due consumers and return the number of confirmed writes. Locked ones are left for a later tick.

    A killed process's transaction stays open on the server for a minute or more and blocks writes to its documents.
    That must not delay other tenants.
    """
    update = [{"$set": change}]
    timeouts = 0
    try:
        with translated(), pymongo.timeout(_BULK_WRITE_S):
            return cursors.update_many({**due, "_id": {"$in": list(ids)}}, update, hint=BY_ID).matched_count
    except TransientError as error:
        for key in ids:
            try:
                with translated(), pymongo.timeout(_SINGLE_WRITE_S):
                    cursors.update_one({**due, "_id": key}, update, hint=BY_ID)
            except TransientError:
                timeouts += 1
                if timeouts >= _MAX_TIMEOUTS:
                    raise error from None
    return 0


def _due(limits: Limits, consumer_ids: Sequence[str]) -> dict[str, Any]:
    """Return the filter for due consumers. A missing time counts as elapsed."""
    unleased = lease_expired(limits.longest_consumer_lease + limits.op_timeout)
    return {
        "consumer_id": {"$in": list(consumer_ids)},
        **POLLABLE,
        "$expr": {"$and": [{"$lte": ["$next_poll_at", NOW]}, unleased]},
    }


def _pipeline(due: dict[str, Any]) -> list[dict[str, Any]]:
    head = {"$ifNull": [{"$first": "$counter.last_sequence"}, 0]}
    # A cursor that is non-numeric or beyond the head needs reconciliation.
    behind = {"$or": [{"$eq": ["$must_reconcile", True]}, {"$ne": [_CURSOR, head]}]}
    wanted = {"tenant_id": 1, "consumer_id": 1, "behind": behind, "waits": _HAS_FAILED}
    return [
        {"$match": due},
        {"$sort": {"next_poll_at": 1}},
        {"$limit": _MAX_CONSUMERS},
        {"$lookup": _HEAD},
        {"$project": wanted},
    ]


def _replaying(database: Database[dict[str, Any]], consumer_ids: Sequence[str]) -> set[tuple[str, str]]:
    """Return the consumers with dead letters awaiting replay. Scans only those dead letters."""
    query = {"state": LetterState.REPLAYING.value, "consumer_id": {"$in": list(consumer_ids)}}
    wanted = {"_id": 0, "tenant_id": 1, "consumer_id": 1}
    found = database[LETTERS].find(query, wanted, hint="replaying").batch_size(_MAX_CONSUMERS)
    return {(letter["tenant_id"], letter["consumer_id"]) for letter in found}


def _postponement(limits: Limits) -> dict[str, Any]:
    """Return the update that postpones a consumer with no work, by the idle delay or until its next retry."""
    delays = _idle_delays(limits)
    polls = {"$convert": {"input": "$idle_polls", "to": "int", "onError": 0, "onNull": 0}}
    step = {"$arrayElemAt": [delays, {"$max": [0, {"$min": [polls, len(delays) - 1]}]}]}
    jitter = {"$add": [0.8, {"$multiply": [0.4, {"$rand": {}}]}]}
    after_idle_delay = {"$add": [NOW, {"$toLong": {"$multiply": [step, jitter]}}]}
    return {
        "next_poll_at": {"$cond": [_HAS_FAILED, "$failing.next_attempt_at", after_idle_delay]},
        "idle_polls": {"$cond": [_HAS_FAILED, 0, {"$add": [{"$max": [0, polls]}, 1]}]},
        "updated_at": NOW,
    }


def _idle_delays(limits: Limits) -> list[int]:
    """Return the delays in milliseconds after 0, 1, 2, ... idle polls, up to the maximum delay."""
    delays: list[int] = []
    for polls in range(_MAX_IDLE_STEPS):
        delay = int(limits.idle_delay(polls).total_seconds() * 1_000)
        if delays and delay == delays[-1]:
            break
        delays.append(delay)
    return delays
