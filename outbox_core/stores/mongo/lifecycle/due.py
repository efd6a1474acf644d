"""Finds the consumers due for a poll across all tenants, in two reads and two writes."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Any

import pymongo
from bson import ObjectId

from outbox_core.errors import TransientError
from outbox_core.lifecycle.consumers import LetterState
from outbox_core.stores.mongo.effects.transitions import NOW
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.lifecycle.rows import BY_ID, CURSORS, LETTERS
from outbox_core.stores.mongo.lifecycle.stream import SEQUENCES
from outbox_core.stores.mongo.lifecycle.transitions import RUNNING, ahead, lease_expired

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.common.limits import Limits

_ROWS = 5_000
"""Maximum number of due consumers read per tick, longest overdue first."""

_STEPS = 1_000
"""Maximum number of idle backoff steps."""

_WRITE_S, _ONE_S, _MOST_HELD = 2.0, 0.25, 8
"""Timeouts in seconds for the bulk write and each single write, and the limit on single writes that time out."""

_HEAD = {"from": SEQUENCES, "localField": "tenant_id", "foreignField": "_id", "as": "counter"}
_HAS_FAILED = {"$gt": ["$failing.next_attempt_at", NOW]}
_CURSOR = "$last_acked_sequence"


def due_consumers(
    database: Database[dict[str, Any]], limits: Limits, consumer_ids: Sequence[str], hold: timedelta, limit: int
) -> Sequence[tuple[str, str]]:
    """See ports.maintenance."""
    due = _due(limits, consumer_ids)
    cursors = database[CURSORS]
    with translated():
        rows = list(cursors.aggregate(_pipeline(due), hint="due", batchSize=_ROWS + 1))
        if not rows:
            return ()
        replaying = _replaying(database, consumer_ids)
        busy: list[dict[str, Any]] = []
        rest: list[dict[str, Any]] = []
        for row in rows:
            has_work = row["behind"] and not row["waits"]
            (busy if has_work or (row["tenant_id"], row["consumer_id"]) in replaying else rest).append(row)
        if rest:
            _write(cursors, due, [row["_id"] for row in rest], _put_off(limits))
        offered = busy[:limit]
        if not offered:
            return ()
        ids, token = [row["_id"] for row in offered], ObjectId()
        taken = {"next_poll_at": ahead(hold), "idle_polls": 0, "offer": token, "updated_at": NOW}
        if _write(cursors, due, ids, taken) < len(ids):
            # Another process has taken, paused, retired or locked some of them since the read.
            found = cursors.find({"_id": {"$in": ids}, "offer": token}, {"_id": 1}, hint=BY_ID)
            ids = [row["_id"] for row in found.batch_size(len(ids) + 1)]
    kept = frozenset(ids)
    return [(row["tenant_id"], row["consumer_id"]) for row in offered if row["_id"] in kept]


def _write(cursors: Collection[dict[str, Any]], due: dict[str, Any], ids: Sequence[str], change: dict[str, Any]) -> int:
    """Update due consumers and return the number of confirmed writes. Locked ones are left for a later tick.

    A killed process's transaction stays open on the server for a minute or more and blocks writes to its documents.
    That must not delay other tenants.
    """
    update, held = [{"$set": change}], 0
    try:
        with translated(), pymongo.timeout(_WRITE_S):
            return cursors.update_many({**due, "_id": {"$in": list(ids)}}, update, hint=BY_ID).matched_count
    except TransientError as error:
        for row_id in ids:
            try:
                with translated(), pymongo.timeout(_ONE_S):
                    cursors.update_one({**due, "_id": row_id}, update, hint=BY_ID)
            except TransientError:
                held += 1
                if held >= _MOST_HELD:
                    raise error from None
    return 0


def _due(limits: Limits, consumer_ids: Sequence[str]) -> dict[str, Any]:
    """Return the filter for due consumers. A missing time counts as elapsed."""
    over = lease_expired(limits.longest_consumer_lease + limits.op_timeout)
    return {
        "consumer_id": {"$in": list(consumer_ids)},
        **RUNNING,
        "$expr": {"$and": [{"$lte": ["$next_poll_at", NOW]}, over]},
    }


def _pipeline(due: dict[str, Any]) -> list[dict[str, Any]]:
    head = {"$ifNull": [{"$first": "$counter.last_sequence"}, 0]}
    # A cursor that is non-numeric or beyond the head needs reconciliation.
    behind = {"$or": [{"$eq": ["$must_reconcile", True]}, {"$ne": [_CURSOR, head]}]}
    wanted = {"tenant_id": 1, "consumer_id": 1, "behind": behind, "waits": _HAS_FAILED}
    return [
        {"$match": due},
        {"$sort": {"next_poll_at": 1}},
        {"$limit": _ROWS},
        {"$lookup": _HEAD},
        {"$project": wanted},
    ]


def _replaying(database: Database[dict[str, Any]], consumer_ids: Sequence[str]) -> set[tuple[str, str]]:
    """Return the consumers with dead letters awaiting replay. Scans only those dead letters."""
    query = {"state": LetterState.REPLAYING.value, "consumer_id": {"$in": list(consumer_ids)}}
    wanted = {"_id": 0, "tenant_id": 1, "consumer_id": 1}
    found = database[LETTERS].find(query, wanted, hint="replaying").batch_size(_ROWS)
    return {(letter["tenant_id"], letter["consumer_id"]) for letter in found}


def _put_off(limits: Limits) -> dict[str, Any]:
    """Return the update that postpones a consumer with no work, by the idle delay or until its next retry."""
    delays = _idle_delays(limits)
    polls = {"$convert": {"input": "$idle_polls", "to": "int", "onError": 0, "onNull": 0}}
    step = {"$arrayElemAt": [delays, {"$max": [0, {"$min": [polls, len(delays) - 1]}]}]}
    jitter = {"$add": [0.8, {"$multiply": [0.4, {"$rand": {}}]}]}
    idly = {"$add": [NOW, {"$toLong": {"$multiply": [step, jitter]}}]}
    return {
        "next_poll_at": {"$cond": [_HAS_FAILED, "$failing.next_attempt_at", idly]},
        "idle_polls": {"$cond": [_HAS_FAILED, 0, {"$add": [{"$max": [0, polls]}, 1]}]},
        "updated_at": NOW,
    }


def _idle_delays(limits: Limits) -> list[int]:
    """Return the delays in milliseconds after 0, 1, 2, ... idle polls, up to the maximum delay."""
    delays: list[int] = []
    for polls in count():
        delay = int(limits.idle_delay(polls).total_seconds() * 1_000)
        if delays and (delay == delays[-1] or polls >= _STEPS):
            return delays
        delays.append(delay)
    raise AssertionError
