"""The deliveries that wait for a webhook's endpoint."""

from __future__ import annotations

import re
from collections import defaultdict
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.payload import stored_text, stored_time
from outbox_core.engine.limits.store.limiters_codec import LIMITERS
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import LOCAL, TOLERANT, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, LAST_FIRST, STATE_INDEX
from outbox_core.engine.pauses.store.pauses_codec import PAUSES, scopes_for_tenant, scopes_of
from outbox_core.engine.pauses.store.pauses_mongo import ACTIVE
from outbox_core.engine.store.transitions_codec import DUE, FIRST_DATE, NOW
from outbox_core.errors import RetryLater

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.events.store.model import Backlog

_SEARCHED = 10_000


def read_pauses_and_hold(
    database: Database[dict[str, Any]], tenant_id: str, endpoint_key: str
) -> tuple[frozenset[Scope], timedelta]:
    """Implement `MongoSubscriptions.pauses_and_hold`. Like every read of a limiter, it sees the latest writes."""
    hold = [{"$match": {"_id": endpoint_key}}, {"$project": {"held_until": 1, "now": NOW}}]
    pipeline: list[dict[str, Any]] = [
        {"$match": ACTIVE},
        {"$project": {"_id": 1}},
        {"$unionWith": {"coll": LIMITERS, "pipeline": hold}},
    ]
    pauses = database.with_options(codec_options=TOLERANT, read_concern=LOCAL)[PAUSES]
    with translated():
        found = list(pauses.aggregate(pipeline, hint="_id_", batchSize=MAX_COMMAND_ROWS))
    limiter: dict[str, Any] = next((one for one in found if "now" in one), {})
    held_until = stored_time(limiter, "held_until")
    remaining = max(held_until - limiter["now"], timedelta(0)) if held_until else timedelta(0)
    return scopes_for_tenant(scopes_of([one for one in found if one is not limiter]), tenant_id), remaining


def due_deliveries(
    database: Database[dict[str, Any]], tenant_id: str, backlog: Backlog, senders: Sequence[str]
) -> dict[str, list[str]]:
    """Implement `MongoSubscriptions.due_deliveries`."""
    query = {
        "queue": backlog.queue or None,
        "tenant_id": tenant_id,
        "state": State.PENDING.value,
        "rank": backlog.rank,
        "not_before": {"$gte": FIRST_DATE, "$lte": estimated_now(database)},
    }
    effects = database.get_collection("trigger_effects", codec_options=TOLERANT)
    last = effects.find(query, ["bot_id", "sub_id"], hint="queued", sort=LAST_FIRST, limit=_SEARCHED)
    with translated():
        found = list(last.batch_size(_SEARCHED))
    by_subscription = defaultdict(list)
    for effect in reversed(found):
        if effect.get("bot_id") in senders:
            by_subscription[stored_text(effect, "sub_id")].append(effect["_id"])
    return by_subscription


def advance_deliveries(
    database: Database[dict[str, Any]], tenant_id: str, effect_ids: Sequence[str], before: datetime
) -> None:
    """Implement `MongoSubscriptions.advance_deliveries`."""
    query = {"tenant_id": tenant_id, "state": State.PENDING.value, **DUE}
    writes = [
        UpdateOne({"_id": one, **query}, {"$set": {"not_before": before - timedelta(milliseconds=place)}}, hint=BY_ID)
        for place, one in enumerate(reversed(effect_ids), start=1)
    ]
    with translated():
        database["trigger_effects"].bulk_write(writes, ordered=False)


def release_deliveries(database: Database[dict[str, Any]], tenant_id: str, sub_id: str) -> None:
    """Implement `MongoSubscriptions.release_deliveries`."""
    effects = database.get_collection("trigger_effects", codec_options=TOLERANT)
    tenants = {"$gt": ""} if tenant_id == ALL_TENANTS else tenant_id
    for state in (State.FAILED, State.PAUSED, State.PENDING):
        query = {"tenant_id": tenants, "state": state.value, "sub_id": sub_id}
        with translated():
            found = effects.find(query, ["tenant_id", "state", "queue", "error_class"], hint=STATE_INDEX[state])
            writes = filter(None, map(_release, found.batch_size(MAX_COMMAND_ROWS)))
            while page := list(islice(writes, MAX_COMMAND_ROWS)):
                effects.bulk_write(page, ordered=False)


def free_ordering_keys(database: Database[dict[str, Any]], tenant_id: str, sub_id: str) -> None:
    """Implement `MongoSubscriptions.free_ordering_keys`. A webhook's keys begin with its `key_scope`."""
    query = {
        "tenant_id": {"$gt": ""} if tenant_id == ALL_TENANTS else tenant_id,
        "ordering_key": {"$regex": f"^[^|]*#{re.escape(sub_id)}\\|"},
        "key_held": True,
        "sub_id": sub_id,
    }
    update = {"$set": {"key_changed": True}, "$unset": {"key_held": ""}}
    with translated():
        database["trigger_effects"].update_many(query, update, hint="key_held")


def _release(delivery: dict[str, Any]) -> UpdateOne | None:
    """Return the write that a delivery needs, if any. It applies only if the fields that were read are unchanged."""
    fields: dict[str, Any] = {}
    queue = stored_text(delivery, "queue")
    if StoredQueue.parse(queue).endpoint:
        fields["queue"] = {"$literal": str(StoredQueue.parse(queue).shared) or None}
    if stored_text(delivery, "error_class") == RetryLater.__name__:
        fields["not_before"] = {"$min": ["$not_before", NOW]}
        fields["refusals"] = "$$REMOVE"
    return UpdateOne(delivery, [{"$set": fields}], hint=BY_ID) if fields else None
