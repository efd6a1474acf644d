"""Read the calls that wait for limits, for metrics, checks and explanations.

A parked call is due by its own time, but needs a worker only once its line is due. These reads therefore begin at the
due lines, and their cost does not grow with the keys that must still wait.

Under a limit with `until="finished"`, they also count the calls in progress, and find the waiting calls that have room.
"""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_text
from outbox_core.common.system import SystemClock
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS
from outbox_core.engine.limits.limiters import Limiter
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.limits.store.limiters_codec import LIMITERS
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.limits.store.lines_mongo import IS_PARKED
from outbox_core.engine.limits.turns import LimiterRef
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import CLAIM_ORDER
from outbox_core.engine.store.due_queues import distinct_values
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.transitions_codec import FIRST_DATE
from outbox_core.engine.store.workers import MongoWorkers
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.store.store import Store

_PENDING = State.PENDING.value
_MAX_STARTABLE = 200
_FIELDS = dict.fromkeys(("tenant_id", "queue", "rank", "not_before", CHARGES, LINE), 1)

_PERMITS_PER_READ = 10_000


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


class DueLine(NamedTuple):
    """The first call of a line that has been due `since` then; see `engine/limits/lines.py`."""

    call: StoredEffect
    since: datetime


def in_progress(database: Database[dict[str, Any]], keys: Collection[str], now: datetime) -> Counter[str]:
    """Count the permits of these limiters that have not ended."""
    limiters = database.get_collection(LIMITERS, codec_options=TOLERANT)
    with translated():
        found = list(limiters.find({"_id": {"$in": list(keys)}}, ["permits"], batch_size=len(keys) + 1)) if keys else []
    granted = [(document["_id"], permit) for document in found for permit in Limiter.of(document, now).permits]
    counts: Counter[str] = Counter()
    for start in range(0, len(granted), _PERMITS_PER_READ):
        page = granted[start : start + _PERMITS_PER_READ]
        together = Limiter(now=now, granted_at=now, permits=tuple(permit for _key, permit in page))
        rows = {row["_id"]: row for row in MongoLimiters(database).permitted(together)}
        counts.update(key for key, permit in page if not permit.has_ended(rows.get(permit.effect_id), now))
    return counts


def with_room(database: Database[dict[str, Any]], waiting: Sequence[DueLine], now: datetime) -> list[DueLine]:
    """Return those calls of one entry queue whose lasting limiters are not full, or all if the limit is unknown."""
    quota = _reported_quota(database, waiting[0].call.queue.key) if waiting else None
    if quota is None:
        return list(waiting)
    refs = [LimiterRef(quota, one.call.tenant_id, quota.digest_in(one.call.charges)) for one in waiting]
    keys = {ref.key for ref in refs}
    controls = MongoLimiters(database).controls_of(keys)
    counts = in_progress(database, keys, now)
    pairs = zip(waiting, refs, strict=True)
    return [one for one, ref in pairs if counts[ref.key] < (controls.applied(*ref).concurrency or 0)]


def _reported_quota(database: Database[dict[str, Any]], name: str) -> Quota | None:
    """Return a task's lasting limit as its newest worker has reported it. A live worker is preferred."""
    try:
        workers = [worker for worker in MongoWorkers(database, SystemClock()).all() if name in worker.tasks]
    except AccessDeniedError:
        return None
    newest = max(workers, key=lambda worker: (worker.alive, worker.started_at), default=None)
    quotas = newest.quotas.get(name, ()) if newest else ()
    return next((quota for quota in quotas if quota.is_lasting), None)
