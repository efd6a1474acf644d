"""Find the tenants that have due effects in each queue, with a fixed number of commands.

The `due` index skips future effects, but reads a whole backlog. The `queued` index skips a backlog, but reads a key for
each tenant of the queue. Each queue is therefore sampled from `due`, and searched in `queued` only if its sample is
full.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import LIVE_STATES
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.transitions_codec import FIRST_DATE, MALFORMED

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from pymongo.collection import Collection
    from pymongo.database import Database


_SAMPLE_SIZE = 10
_BATCH = 100_000
_LIVE = {"state": {"$in": LIVE_STATES}}
_NAMED = {"$gt": ""}
_IN_DUE_ORDER = {"$sort": {"state": 1, "queue": 1, "not_before": 1}}
_SAMPLE: list[dict[str, Any]] = [
    _IN_DUE_ORDER,
    {"$limit": _SAMPLE_SIZE},
    {"$project": {"_id": "$tenant_id"}},
]
_HAS_TENANT = {"tenant_id": {"$gt": ""}}
_BY_TENANT = {"$group": {"_id": "$tenant_id"}}
_EACH_TENANT = [{"$match": _HAS_TENANT}, {"$sort": {"queue": 1, "tenant_id": 1}}, _BY_TENANT]
"""The stages that list a queue's tenants. A nested pipeline accepts no hint, so the sort selects the index."""


class DueQueues:
    """Finds the queues and tenants with live effects, which are the pending and claimed ones, due by `until`."""

    def __init__(self, effects: Collection[dict[str, Any]], until: datetime) -> None:
        self._effects = effects
        self._due = {**_LIVE, "not_before": {"$gte": FIRST_DATE, "$lte": until}}

    def default(self) -> list[str]:
        """Return the tenants with a malformed due time in any queue, or a due effect in the default queue."""
        malformed = {"$or": [{**_LIVE, **time} for time in MALFORMED["$or"]]}
        due = {**self._due, "queue": {"$not": _NAMED}}
        sample = {"coll": EFFECTS, "pipeline": [{"$match": due}, *_SAMPLE]}
        found = self._read([{"$match": malformed}, _BY_TENANT, {"$unionWith": sample}])
        tenants = [one.get("_id") for one in found]
        if len(tenants) >= _SAMPLE_SIZE:
            with translated():  # For the default queue, a $group would read every key.
                tenants += self._effects.distinct("tenant_id", {**due, **_HAS_TENANT})
        return _unique_ids(tenants)

    def named(self) -> dict[str, list[str]]:
        """Return the tenants of each named queue that has a due effect. For a parked queue, return only some."""
        found = self._tenants_by_queue(_NAMED, _SAMPLE)
        full = [queue for queue, sample in found.items() if len(sample) == _SAMPLE_SIZE]
        backlogged = [queue for queue in full if not StoredQueue.parse(queue).is_parked]
        if backlogged:
            found |= self._tenants_by_queue({"$in": backlogged}, _EACH_TENANT)
        return {queue: sorted(_unique_ids(found[queue])) for queue in sorted(found)}

    def _tenants_by_queue(self, queues: Mapping[str, Any], stages: Sequence[Any]) -> dict[str, list[Any]]:
        join = {"from": EFFECTS, "localField": "_id", "foreignField": "queue", "as": "tenants"}
        # The server skips from one queue to the next only in a sorted scan of a single state.
        names = [_IN_DUE_ORDER, {"$group": {"_id": "$queue"}}]
        pending, claimed = ({"$match": {**self._due, "state": state, "queue": queues}} for state in LIVE_STATES)
        pipeline = [
            pending,
            *names,
            {"$unionWith": {"coll": EFFECTS, "pipeline": [claimed, *names]}},
            {"$group": {"_id": "$_id"}},
            {"$lookup": {**join, "pipeline": [{"$match": self._due}, *stages]}},
        ]
        found = [queue for queue in self._read(pipeline) if isinstance(queue["_id"], str)]
        return {queue["_id"]: [tenant.get("_id") for tenant in queue["tenants"]] for queue in found}

    def _read(self, pipeline: Sequence[Any]) -> list[dict[str, Any]]:
        with translated():
            return list(self._effects.aggregate(pipeline, hint="due", batchSize=_BATCH))


def _unique_ids(values: Iterable[Any]) -> list[str]:
    return list(dict.fromkeys(filter(is_id, values)))


def distinct_values(database: Database[dict[str, Any]], field: str, query: dict[str, Any], index: str) -> list[str]:
    """Return the values of a field in the matching effects, reading about one index key for each."""
    pipeline = [{"$match": query}, {"$group": {"_id": f"${field}"}}]
    effects = database.get_collection("trigger_effects", codec_options=TOLERANT)
    with translated():
        return sorted(one["_id"] for one in effects.aggregate(pipeline, hint=index) if isinstance(one["_id"], str))
