"""Read the calls that wait for limits, for metrics, checks and explanations.

A parked call is due by its own time, but needs a worker only once its line is due. These reads therefore begin at the
due lines, and their cost does not grow with the keys that must still wait.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.limits.store.limiters_codec import LIMITERS
from outbox_core.engine.limits.store.lines_mongo import IS_PARKED
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import TOLERANT, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.features import UnlessIndexIsPending
from outbox_core.engine.mongo.indexes import CLAIM_ORDER
from outbox_core.engine.store.due_queues import distinct_values
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.transitions_codec import FIRST_DATE
from outbox_core.operations.limits.store.lasting_permits import DueLine, with_room

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping
    from datetime import datetime

    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.store.store import Store

_PENDING = State.PENDING.value
_MAX_STARTABLE = 200
_FIELDS = dict.fromkeys(("tenant_id", "queue", "rank", "not_before", CHARGES, LINE), 1)


class MongoLimitedCalls:
    """Bounded reads of the calls that wait for limits. A returned call has only its place and its charges.

    The calls of the `paused` tenants are left out. Every method may raise TransientError.
    """

    def __init__(self, store: Store) -> None:
        self._database = store.database
        self._effects = store.database.get_collection(EFFECTS, codec_options=TOLERANT)
        self._lines = store.database.get_collection(LIMITERS, codec_options=TOLERANT)

    def parked_queues(self) -> list[str]:
        """Return the stored queues that have parked calls."""
        return [queue for queue in self.intended_waits() if StoredQueue.parse(queue).is_parked]

    def intended_waits(self) -> list[str]:
        """Return the parked and the entry queues that have calls. Being due does not mean that these can start."""
        query = {"queue": {"$gt": ""}, "state": _PENDING}
        return list(filter(_is_intended_wait, distinct_values(self._database, "queue", query, "queued")))

    def needing_workers(self, queues: Iterable[str], for_s: float = 0) -> list[str]:
        """Return these stored queues, except the parked ones in which no line has been due for `for_s` seconds."""
        until = estimated_now(self._database) - timedelta(seconds=for_s)
        return [queue for queue in queues if not _is_intended_wait(queue) or self.startable(queue, until, 1)]

    def startable(
        self, queue: str, until: datetime, limit: int = _MAX_STARTABLE, paused: Collection[str] = ()
    ) -> list[DueLine]:
        """Return some calls of a parked or an entry queue that their lines and lasting limits let start by `until`."""
        if not StoredQueue.parse(queue).is_entry:
            return self.due_lines(queue, until, limit, paused)
        read = self.due_lines if StoredQueue.parse(queue).is_parked else self._due_without_lines
        return with_room(self._database, read(queue, until, _MAX_STARTABLE, paused), estimated_now(self._database))

    def _due_without_lines(self, queue: str, until: datetime, limit: int, paused: Collection[str]) -> list[DueLine]:
        return [DueLine(call, call.not_before or until) for call in self.due_calls(queue, until, limit, paused)]

    def due_lines(self, queue: str, until: datetime, limit: int, paused: Collection[str] = ()) -> list[DueLine]:
        """Return the lines of a parked queue that have calls and are due by `until`, oldest first.

        A queue without any line counts as one due line, because it needs a sweep.
        """
        of_queue = {"of_queue": str(StoredQueue.parse(queue).unparked)}
        tenants = {"$gt": "", "$nin": list(paused)}
        first = [
            {"$match": {"queue": queue, **IS_PARKED, "tenant_id": tenants}},
            {"$sort": dict(CLAIM_ORDER)},
            {"$limit": 1},
            {"$project": _FIELDS},
        ]
        join = {"from": EFFECTS, "localField": "limiter", "foreignField": LINE, "as": "first"}
        pipeline: list[dict[str, Any]] = [
            {"$match": {**of_queue, "wake_at": {"$gte": FIRST_DATE, "$lte": until}}},
            {"$sort": {"wake_at": 1}},
            {"$lookup": {**join, "pipeline": first}},
            {"$match": {"first": {"$ne": []}}},
            {"$limit": limit},
        ]
        with translated():
            if self._lines.find_one(of_queue, ["_id"]) is None:
                return self._due_without_lines(queue, until, 1, paused)
            found = self._lines.aggregate(pipeline, batchSize=limit + 1)
            return [DueLine(StoredEffect(line["first"][0]), line["wake_at"]) for line in found]

    def has_outdated_line(self, queue: str, rules: str) -> bool:
        """Return whether the time of a parked queue's line was computed under other limits than these `rules`."""
        query = {"of_queue": str(StoredQueue.parse(queue).unparked), "rules": {"$ne": rules}}
        with translated():
            return self._lines.find_one(query, ["_id"], sort=[("rules", 1)]) is not None

    def due_calls(self, queue: str, until: datetime, limit: int, paused: Collection[str] = ()) -> list[StoredEffect]:
        """Return the calls of a stored queue that are due by `until`, oldest first."""
        query = {**_due(until), "queue": queue, "tenant_id": {"$gt": "", "$nin": list(paused)}}
        return self._find(query, "due", limit, [("not_before", 1)])

    def competing(
        self, call: StoredEffect, quota: Quota, now: datetime, limit: int, default_queue: str
    ) -> list[StoredEffect]:
        """Return the first due calls of a call's task that wait for the same limiter, in claim order.

        Unless the limit is per key, they are those of the call's tenant, because tenants take turns.
        """
        digest = quota.digest_in(call.charges)
        queue = str(call.queue.unparked.named(default_queue))
        query = {**_due(now), "queue": one_queue(queue, default_queue, with_parked=quota.is_divided)}
        if quota.per_tenant or not digest:
            query["tenant_id"] = call.tenant_id
        if digest:
            query[LIMIT_KEYS] = {"$exists": True, "$eq": join_key(quota.key, digest)}
        own_line = quota.limiter_key(call.tenant_id, digest)
        with UnlessIndexIsPending():
            found = self._find(query, "keyed" if digest else "queued", limit, CLAIM_ORDER)
            return [one for one in found if one.effect_id == call.effect_id or _line_of(one) in {"", own_line}]
        return []

    def _find(
        self, query: Mapping[str, Any], index: str, limit: int, sort: list[tuple[str, int]]
    ) -> list[StoredEffect]:
        with translated():
            found = self._effects.find(query, _FIELDS, hint=index, sort=sort, limit=limit, batch_size=limit + 1)
            return list(map(StoredEffect, found))


def _is_intended_wait(queue: str) -> bool:
    return StoredQueue.parse(queue).is_parked or StoredQueue.parse(queue).is_entry


def _due(until: datetime) -> dict[str, Any]:
    return {"state": _PENDING, "not_before": {"$gte": FIRST_DATE, "$lte": until}}


def _line_of(call: StoredEffect) -> str:
    return stored_text(call.document, LINE) if call.queue.is_parked else ""
