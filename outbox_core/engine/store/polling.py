"""The poll with which a worker finds work that no change stream has announced to it.

One aggregation reads a sample of the due effects, and everything else that the worker checks regularly, such as pauses
and the other workers' reports. Several stored queues, the names in effects' documents, can belong to one of the
application's queues; see `engine/model/stored_queues.py`.
"""

from __future__ import annotations

import math
import re
import sys
import time
from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from bson.regex import Regex

from outbox_core.common.ids import is_id
from outbox_core.common.payload import stored_text, stored_time
from outbox_core.engine.limits.lines import ANY_TENANT
from outbox_core.engine.limits.store.limiters_codec import LIMITERS, version_stages
from outbox_core.engine.limits.store.lines_mongo import FIRST_LINES, decode_wake_times
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.polled import DueSchedule, Polled, Waiting
from outbox_core.engine.model.revocations import LONGEST_TRANSACTION
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue, queue_prefixes
from outbox_core.engine.model.workers import PEER_FOR
from outbox_core.engine.mongo.client import compressed, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.pauses.store.pauses_mongo import IS_OVER, PAUSES, scopes_of
from outbox_core.engine.store.effects_codec import REVOCATIONS, revocation_times
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.sweep_codec import UNDO_MISSED, deadline_passed
from outbox_core.engine.store.transitions_codec import FIRST_DATE, NOW
from outbox_core.engine.store.workers import WORKERS, decode_peer
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from pymongo.database import Database

    Stages = list[dict[str, Any]]

SCHEDULES = "schedules"
"""The collection of periodic tasks' schedules. The poll reads it, so that schedulers need no command of their own."""

SAMPLE = 100
"""The most effects, tenants or schedules that a poll reads of each."""

_CURSOR_PATIENCE = 5
"""A tenant's cursor in its event log counts as stalled if it has not moved for this multiple of `patience`."""

_FEW_EVENTS = 3
_DENIED_RETRY_S = 60.0
_BATCH = 10_000
_LAST_CHARACTER = chr(sys.maxunicode)
_EFFECTS = "trigger_effects"
_PENDING = State.PENDING.value
_DEFAULT_QUEUE = {"$not": {"$gt": ""}}
"""The condition for a queue without a name. A comparison with null would make the server fetch every document."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitReads:
    """The options that say how a poll treats limits and batches."""

    closed: Collection[str] = ()
    """The stored queues to omit from the sample, because their due effects cannot start."""
    searched: Collection[str] = ()
    """The stored queues whose tenants with due effects are listed instead, at one index key for each tenant."""
    batches: Collection[str] = ()
    """The stored queues of batches, in which the poll reads the calls that are about to come due."""
    controls: bool = False
    """Whether to read the first lines, and the version of the holds and overrides of whole limits."""


_NO_LIMIT_READS = LimitReads()
_LAST_REVOCATION: Stages = [
    {"$match": {"at": {"$gt": EPOCH}}},
    {"$sort": {"at": -1}},
    {"$limit": 1},
    {"$project": {"at": 1}},  # Senders apply an early revocation, so its end must not make claims read it.
]


class Polling:
    """Polls the effects of all tenants. Every call may raise TransientError.

    The reads do not become slower as finished or future effects accumulate.
    """

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        self._effects = database[_EFFECTS]
        self._denied_until = 0.0
        self.checks_sweep = False
        """Whether polls read `Polled.needs_sweep`. Without its indexes, that would read every effect."""

    def poll(
        self,
        queues: Collection[str],
        horizon: timedelta,
        patience: timedelta,
        app: str = "",
        limits: LimitReads = _NO_LIMIT_READS,
    ) -> Polled:
        """Read, in one command, the effects that are due in these queues within `horizon`, and the rest of `Polled`.

        New events and changed ordering keys count as neglected only after `patience`. Until then, the worker to which
        they were announced is probably handling them.
        """
        now = estimated_now(self._database)
        pipeline = _poll_stages(queues, now, horizon, patience, app, limits)
        if self.checks_sweep:
            for query in (deadline_passed(now), *UNDO_MISSED):
                any_effect: Stages = [{"$match": query}, {"$limit": 1}, {"$project": {"_id": 1}}]
                pipeline.append(_union(_EFFECTS, any_effect, source="sweep"))
        with_peers = time.monotonic() >= self._denied_until
        try:
            found = self._read([*pipeline, _peers(now)] if with_peers else pipeline)
        except AccessDeniedError:
            if not with_peers:
                raise
            found = self._read(pipeline)  # The reports need a privilege of their own.
            self._denied_until = time.monotonic() + _DENIED_RETRY_S
        searched = ((one["queue"], tenant["_id"]) for one in found["searched"] for tenant in one["tenants"])
        sample = found[_EFFECTS]
        last_revoked_at = max(revocation_times(found[REVOCATIONS]).values(), default=EPOCH)
        return Polled(
            waiting=_waiting(sample),
            cut_at=_cut_at(sample),
            pauses=scopes_of(found[PAUSES]),
            pause_is_over=bool(scopes_of(one for one in found[PAUSES] if one["over"])),
            needs_sweep=bool(found["sweep"]),
            last_revoked_at=last_revoked_at,
            has_recent_revocation=now - last_revoked_at < LONGEST_TRANSACTION,
            peers=[decode_peer(one) for one in found[WORKERS]],
            undrained=_neglected(found["event_sequences"]),
            blocked=_neglected(found["blocked"]),
            ticks={one["_id"]: one["next_at"] - one["now"] for one in found["ticks"] if stored_time(one, "next_at")},
            schedules=[_due_schedule(one) for one in found[SCHEDULES] if stored_time(one, "fire_at")],
            searched=[Waiting(queue, tenant_id, now, -math.inf) for queue, tenant_id in searched if is_id(tenant_id)],
            joining_batches=_waiting([{**one, **one["_id"]} for one in found["batches"]]),
            lines=[_first_line(queue, at, now) for queue, at in decode_wake_times(found["lines"]).items()],
            controls=sum(int(one["version"]) for one in found[LIMITERS]) if limits.controls else None,
        )

    def _read(self, pipeline: Stages) -> Mapping[str, list[dict[str, Any]]]:
        """Run the poll's pipeline, and return the documents grouped by the part of it that has produced them."""
        found = defaultdict(list)
        with translated(), compressed():
            for document in self._effects.aggregate(pipeline, hint="due", batchSize=_BATCH):
                found[document.get("source", _EFFECTS)].append(document)
        return found

    def has_due(self, queues: Collection[str], patience: timedelta) -> bool:
        """Return whether an effect has been due in these queues for longer than `patience`.

        This check is much cheaper than a poll.
        """
        until = estimated_now(self._database) - patience
        query = {"state": _PENDING, "queue": in_queues(queues), "not_before": {"$gte": FIRST_DATE, "$lte": until}}
        with translated(), compressed():
            return self._effects.find_one(query, ["_id"], hint="due") is not None

    def poll_rest(
        self, polled: Polled, queues: Collection[str], horizon: timedelta, closed: Collection[str] = ()
    ) -> Sequence[Waiting]:
        """Return the waiting work that a poll has missed because a backlog filled its sample.

        This needs two commands for each stored queue that has a backlog.
        """
        now = estimated_now(self._database)
        rest: list[Waiting] = []
        waiting = polled.waiting
        queue = polled.cut_at
        while queue is not None:
            is_sampled = waiting and waiting[-1].delay_s > 0  # The sample has all of the queue's due effects.
            if not is_sampled and queue not in closed:
                rest += self.due_tenants(queue, now)
            with translated():
                pipeline = _sample(queues, now + horizon, closed, after=queue)
                sample = list(self._effects.aggregate(pipeline, hint="due"))
            waiting = _waiting(sample)
            rest += waiting
            following = _cut_at(sample)
            queue = following if following and following > queue else None  # A damaged name does not sort later.
        return rest

    def due_tenants(self, queue: str, now: datetime, default_queue: str = "") -> list[Waiting]:
        """Return the tenants with due effects in a stored queue, reading one index key for each with pending ones."""
        query = {**_due_at(now), "queue": one_queue(queue, default_queue) or _DEFAULT_QUEUE}
        with translated():
            # For the default queue, only `distinct` skips over a tenant's keys; a $group reads them all.
            tenant_ids = self._effects.distinct("tenant_id", query)
        return [Waiting(queue, tenant_id, now, -math.inf) for tenant_id in filter(is_id, tenant_ids)]


def _due_at(now: datetime) -> dict[str, Any]:
    return {
        "tenant_id": {"$gt": ""},
        "state": _PENDING,
        "not_before": {"$gte": FIRST_DATE, "$lte": now},
    }


def _poll_stages(
    queues: Collection[str], now: datetime, horizon: timedelta, patience: timedelta, app: str, limits: LimitReads
) -> Stages:
    pipeline = [
        *_sample(queues, now + horizon, limits.closed),
        _union(PAUSES, [{"$match": {"lifted_at": None}}, {"$project": {"over": IS_OVER}}]),
        _union(REVOCATIONS, _LAST_REVOCATION),
        _union("ticks", [{"$match": {"_id": {"$in": ["drain", "sweep"]}}}, {"$set": {"now": NOW}}]),
        _union("event_sequences", _undrained(patience)),
        _union(_EFFECTS, _blocked(patience), source="blocked"),
        _union(SCHEDULES, _schedules("", now + horizon, 1)),
    ]
    if app:
        pipeline.append(_union(SCHEDULES, _schedules(app, now + horizon, SAMPLE)))
    if limits.controls:
        pipeline += [_union(LIMITERS, stages) for stages in version_stages(now)]
        pipeline.append(_union(LIMITERS, FIRST_LINES, source="lines"))
    if limits.searched:
        pipeline.append({"$unionWith": {"pipeline": _tenants_of_each(limits.searched, now)}})
    if limits.batches:
        soon = {
            "state": _PENDING,
            "queue": {"$in": list(limits.batches)},
            "not_before": {"$gt": now, "$lte": now + horizon},
        }
        last = {"_id": {"queue": "$queue", "tenant_id": "$tenant_id"}, "not_before": {"$max": "$not_before"}}
        pipeline.append(
            _union(_EFFECTS, [{"$match": soon}, {"$group": last}, {"$set": {"now": NOW}}], source="batches")
        )
    return pipeline


def _tenants_of_each(queues: Collection[str], now: datetime) -> Stages:
    """Return the stages that list the tenants with due effects in each stored queue.

    Hosted servers limit the length of a pipeline, so the number of stages must not depend on the number of queues.
    """
    join = {"from": _EFFECTS, "localField": "queue", "foreignField": "queue", "as": "tenants"}
    return [
        {"$documents": {"$literal": [{"queue": queue, "source": "searched"} for queue in queues]}},
        {"$lookup": {**join, "pipeline": [{"$match": _due_at(now)}, {"$group": {"_id": "$tenant_id"}}]}},
    ]


def _peers(now: datetime) -> dict[str, Any]:
    """Return the stage that adds the reports of the live workers."""
    live = {"seen_at": {"$gt": now - PEER_FOR}, "stopped": {"$ne": True}}
    fields = dict.fromkeys(("topics", "full", "concurrency", "queues", "versions"), 1)
    return _union(WORKERS, [{"$match": live}, {"$project": fields}])


def stored_queues(queues: Collection[str], after: str = "") -> list[Any]:
    """Return the values for `$in` that match the stored queues of these queues, if they sort after `after`."""
    prefixes = [prefix for queue in queues for prefix in queue_prefixes(queue)]
    # A compiled pattern has a flag that prevents the server from using it as an index bound.
    limited = [Regex("^" + re.escape(prefix)) for prefix in prefixes if prefix > after]
    return [*(queue for queue in queues if queue > after), *limited]


def in_queues(queues: Collection[str]) -> dict[str, Any]:
    """Return the condition that matches every stored queue of these queues. "" stands for the default queue."""
    return {"$in": [*stored_queues(queues), *([None] if "" in queues else [])]}


def _sample(queues: Collection[str], until: datetime, closed: Collection[str], after: str | None = None) -> Stages:
    """Return the stages that read the first pending effects from index keys, by stored queue and due time."""
    is_open = {"$nin": sorted(closed)} if closed else {}
    conditions: list[dict[str, Any]] = [{"$in": stored_queues(queues, after or ""), **is_open}]
    if after is None and "" in queues:
        conditions.append(_DEFAULT_QUEUE)
    elif after and after != (name := StoredQueue.parse(after).name):
        conditions.append({"$gt": after, "$lt": str(StoredQueue(name, key=_LAST_CHARACTER)), **is_open})
    pending = {"state": _PENDING, "not_before": {"$gte": FIRST_DATE, "$lte": until}}
    branches = [{**pending, "queue": condition} for condition in conditions]
    return [
        {"$match": {"$or": branches}},
        {"$sort": {"state": 1, "queue": 1, "not_before": 1}},
        {"$limit": SAMPLE},
        {"$project": {"_id": 0, "queue": 1, "tenant_id": 1, "not_before": 1}},
        {"$set": {"now": NOW}},
    ]


def _undrained(patience: timedelta) -> Stages:
    """Return the stages that find the tenants with unprocessed events, and whether each is neglected.

    A tenant is neglected if its cursor has stalled, unless it has only a few events that have just arrived.
    """
    cursor = {"from": "trigger_cursors", "localField": "_id", "foreignField": "_id", "as": "cursor"}
    stalled = _older({"$first": "$cursor.updated_at"}, _CURSOR_PATIENCE * patience)
    reached = {"$convert": {"input": {"$first": "$cursor.seq"}, "to": "double", "onError": 0, "onNull": 0}}
    many = {"$gt": ["$last_seq", {"$add": [reached, _FEW_EVENTS]}]}
    late = {"$or": [many, _older("$numbered_at", patience)]}
    return [
        {"$match": {"undrained": True, "tenant_id": {"$gt": ""}}},
        {"$limit": SAMPLE},
        {"$lookup": {**cursor, "pipeline": [{"$project": {"seq": 1, "updated_at": 1}}]}},
        {"$project": {"neglected": {"$and": [stalled, late]}}},
    ]


def _blocked(patience: timedelta) -> Stages:
    """Return the stages that find the tenants whose ordering keys have changed, and whether each is neglected."""
    return [
        {"$match": {"tenant_id": {"$gt": ""}, "key_changed": True}},
        {"$limit": SAMPLE},
        {"$group": {"_id": "$tenant_id", "neglected": {"$max": _older("$updated_at", patience)}}},
    ]


def _schedules(app: str, until: datetime, limit: int) -> Stages:
    return [
        {"$match": {"app": app, "fire_at": {"$gte": FIRST_DATE, "$lte": until}}},
        {"$sort": {"fire_at": 1}},
        {"$limit": limit},
        {"$project": {"app": 1, "fire_at": 1, "now": NOW}},
    ]


def _first_line(queue: str, wake_at: datetime, now: datetime) -> Waiting:
    return Waiting(str(StoredQueue.parse(queue).parked), ANY_TENANT, wake_at, (wake_at - now).total_seconds())


def _due_schedule(found: Mapping[str, Any]) -> DueSchedule:
    return DueSchedule(str(found["_id"]), bool(found["app"]), (found["fire_at"] - found["now"]).total_seconds())


def _older(moment: object, age: timedelta) -> dict[str, Any]:
    """Return an expression for whether `moment` is more than `age` ago. A missing time counts as old."""
    return {"$lt": [moment, {"$subtract": [NOW, age // timedelta(milliseconds=1)]}]}


def _union(collection: str, stages: Stages, source: str = "") -> dict[str, Any]:
    """Return a stage that appends the results of `stages`, each marked with the `source` by which `_read` groups it."""
    mark = {"source": source or collection}
    ((name, fields),) = stages[-1].items()
    can_mark = name in {"$project", "$set"}  # A further stage makes every poll larger.
    marked = [*stages[:-1], {name: {**fields, **mark}}] if can_mark else [*stages, {"$set": mark}]
    return {"$unionWith": {"coll": collection, "pipeline": marked}}


def _waiting(sample: Sequence[Mapping[str, Any]]) -> list[Waiting]:
    return [
        Waiting(stored_text(one, "queue"), one["tenant_id"], one["not_before"], _delay_s(one))
        for one in sample
        if is_id(one.get("tenant_id")) and isinstance(one.get("not_before"), datetime)  # The sweep finds the others.
    ]


def _delay_s(effect: Mapping[str, Any]) -> float:
    delay: timedelta = effect["not_before"] - effect["now"]
    return delay.total_seconds()


def _cut_at(sample: Sequence[Mapping[str, Any]]) -> str | None:
    """Return the stored queue in which a full sample ends, or None if the sample has every match."""
    return stored_text(sample[-1], "queue") if len(sample) == SAMPLE else None


def _neglected(tenants: Sequence[Mapping[str, Any]]) -> dict[str, bool]:
    return {one["_id"]: one["neglected"] for one in tenants if is_id(one["_id"])}
