"""Deployment-wide metrics: counters reported by processes and index scans across tenants."""

from __future__ import annotations

from collections import Counter
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import pymongo
from bson import MinKey

from outbox_core.common.payload import stored_text
from outbox_core.engine.keys.staged import EVENTS_KEY
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS, read_charges
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.model.states import LIVE, State
from outbox_core.engine.model.stored_queues import ENDPOINT, StoredQueue
from outbox_core.engine.mongo.client import TOLERANT, lacks_index, server_now
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import LIVE_STATES, STATE_INDEX
from outbox_core.engine.pauses.store.pauses_mongo import CURSORS, PAUSES
from outbox_core.engine.store.due_queues import distinct_values
from outbox_core.engine.store.joins import aggregate_given
from outbox_core.engine.store.polling import SCHEDULES
from outbox_core.engine.store.transitions_codec import FIRST_DATE, NOW, before_now
from outbox_core.engine.telemetry.meters import REST, Alarm, TargetKind
from outbox_core.errors import TransientError
from outbox_core.observers.consumers import LetterState
from outbox_core.observers.store.codec import LETTERS, OUTBOX, SEQUENCES
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls
from outbox_core.operations.metrics.store.codec import (
    DeadCount,
    activity_of,
    age_of,
    counters_of,
    paused_tenants,
    progress_of,
    summarized,
)
from outbox_core.operations.metrics.store.task_counts import TaskCounter
from outbox_core.schema.steps import pending_steps
from outbox_core.telemetry.alarm_codec import target_of
from outbox_core.telemetry.metrics import (
    ACTIVITY_TTL,
    ALARM_ACTIVE_FOR,
    FIGURES,
    Overview,
    active_alarm_of,
    first_of,
    latest_ticks,
    longest_of,
    sequence_or_zero,
)
from outbox_core.telemetry.runs_codec import TOTALS, Period, totals_of
from outbox_core.telemetry.store import MongoMeters

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from pymongo.database import Database

    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.store.store import Store
    from outbox_core.engine.telemetry.task_runs import RecentRuns, Runs, Series, TaskCounts
    from outbox_core.operations.limits.store.waiting import DueLine
    from outbox_core.operations.metrics.store.codec import ConsumerProgress
    from outbox_core.telemetry.metrics import ActiveAlarm, Activity

_K = TypeVar("_K")
_IS_OVERDUE = {"$match": {"$expr": {"$and": [{"$gte": ["$due", FIRST_DATE]}, {"$lte": ["$due", NOW]}]}}}
_ACTIVE_ALARM = {"$expr": {"$gt": ["$last_at", before_now(ALARM_ACTIVE_FOR)]}}
_READ_S = 60.0
_MAX_READ = 20_000
"""Maximum number of undrained tenants, and of consumers, per read."""

_POSITIONS_PER_READ = 1_000
"""Maximum number of log positions looked up per command."""

_ON_DEMAND = ["deadlines", "undone"]
"""The ticks that are taken only while there is work for them, and so are never overdue."""
_INDEXES = [(state, index) for state, index in STATE_INDEX.items() if state is not State.DONE]


class QueueDemand(NamedTuple):
    """One tenant's running and due effects in one stored queue."""

    queue: str
    tenant_id: str
    running: int
    """The number of busy processes."""
    due: int
    since: datetime
    """When the first effect became due."""
    charges: Charges = ()
    """The keys and costs of each of the effects, if they were read."""


class MongoMetricsStore(MongoMeters):
    """The metrics of the database that holds the effects. Implements `MetricsStore`."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self._store = store
        self._limited = store.part(MongoLimitedCalls)

    def activity(self) -> Sequence[Activity]:
        now = server_now(self._database)
        with translated():
            found = self._of("activity").find({"minute": {"$gt": now - ACTIVITY_TTL, "$lte": now}}).sort("minute")
            return [activity_of(one) for one in found if isinstance(one["minute"], datetime)]

    def recent_runs(self, now: datetime, minutes: int) -> Mapping[Series, RecentRuns]:
        period = Period(now, minutes)
        ids = period.document_ids
        with translated():
            return period.decode(self._of("activity").find({"_id": {"$in": ids}}).batch_size(len(ids) + 1))

    def total_runs(self) -> Mapping[Series, Runs]:
        with translated():
            return totals_of(self._of("counters").find(prefix_range(TOTALS)).sort([("since", 1), ("_id", 1)]))

    def task_counts(self, tenant_id: str | None, budget: int, *, all_work: bool = False) -> TaskCounts:
        counter = TaskCounter(self._store, tenant_id, server_now(self._database), budget, all_work=all_work)
        with translated(), pymongo.timeout(_READ_S):
            return counter.count()

    def alarm_subjects(self, alarm: str, about: TargetKind | None = None) -> set[str]:
        active = {"alarm": alarm, **_ACTIVE_ALARM, **({"target.kind": about.value} if about else {})}
        with translated():
            return {str(one.get("subject")) for one in self._of("alarms").find(active, ["subject"], hint="alarm_ttl")}

    def alarms(self, top: int, ended_checks: Sequence[str] = ()) -> tuple[dict[str, int], Sequence[ActiveAlarm]]:
        """Return the number of active conditions per alarm and the first `top` of each, except for some checks."""
        output = {"subject": "$subject", "text": "$text", "since": "$first_at", "target": "$target"}
        first = {"$topN": {"n": top, "sortBy": {"first_at": 1, "_id": 1}, "output": output}}
        ended = {"alarm": Alarm.FAILED_CHECK.value, "subject": {"$in": ended_checks}}
        pipeline: list[dict[str, Any]] = [
            {"$match": {**_ACTIVE_ALARM, "$nor": [ended]}},
            {"$group": {"_id": "$alarm", "conditions": {"$sum": 1}, "first": first}},
            {"$sort": {"_id": 1}},
        ]
        with translated():
            found = list(self._of("alarms").aggregate(pipeline, hint="alarm_ttl"))
        active = [
            active_alarm_of(str(one["_id"]), stored, target_of(stored)) for one in found for stored in one["first"]
        ]
        return {str(one["_id"]): one["conditions"] for one in found}, active

    def read(self, top: int, *, backlog: bool = True) -> Overview:
        try:
            return self._read(top, backlog=backlog)
        except TransientError as error:
            if not lacks_index(error):
                raise
        pending = pending_steps(self._database)
        return Overview(now=server_now(self._database), schema_steps_pending=len(pending), unknown=FIGURES)

    def _read(self, top: int, *, backlog: bool) -> Overview:
        """Malformed documents are skipped so that they cannot break monitoring."""
        with translated():
            # The first read uses the normal timeout, so that an outage is reported quickly.
            wanted = {"kind": 1, "tenant_id": 1, "at": 1, "now": NOW}
            pauses = list(self._of(PAUSES).find({"lifted_at": None}, wanted))
        paused = paused_tenants(pauses)
        with translated(), pymongo.timeout(_READ_S):
            intended = self._limited.intended_waits() if backlog else []
            oldest_due, due_tenants = self._due(top, paused, intended) if backlog else ({}, 0)
            undrained, oldest_undrained = self._undrained(paused)
            consumers = self._consumers()
            dead = list(self._dead())
            alarms, conditions = self.alarms(top)
            now = server_now(self._database)
            overview = Overview(
                now=now,
                due=first_of(self._due_by_queue(now, paused, intended).items(), top, REST) if backlog else {},
                rows=self._effect_counts(top) if backlog else {},
                oldest_due=oldest_due,
                due_tenants=due_tenants,
                undrained=first_of(undrained.items(), top, REST),
                oldest_undrained=longest_of(oldest_undrained, top),
                undrained_tenants=len(undrained),
                ticks_overdue=self._ticks(),
                schema_steps_pending=len(pending_steps(self._database)),
                alarms=alarms,
                conditions=conditions,
                counts=counters_of(self._of("counters").find({}, {"value": 1})),
            )
            cursors = {one.key: (one.tenant_id, one.cursor) for one in consumers if one.lag and one.paused_for is None}
            waiting = self._first_after(OUTBOX, "sequence", "occurred_at", cursors)
        return summarized(overview, top, pauses=pauses, consumers=consumers, waiting=waiting, dead=dead)

    def _effect_counts(self, top: int) -> dict[tuple[str, str], int]:
        counts: dict[tuple[str, str], int] = {}
        largest = [{"$sort": {"rows": -1, "_id": 1}}, {"$limit": top}]
        total = [{"$group": {"_id": None, "rows": {"$sum": "$rows"}}}]
        for state, index in _INDEXES:
            pipeline: list[dict[str, Any]] = [
                {"$match": {"tenant_id": {"$gt": ""}, "state": state.value}},
                {"$group": {"_id": "$tenant_id", "rows": {"$sum": 1}}},
                {"$facet": {"first": largest, "all": total}},
            ]
            found = self._of("trigger_effects").aggregate(pipeline, hint=index).next()
            first = {(state.value, one["_id"]): one["rows"] for one in found["first"]}
            counts |= first
            if rest := sum(one["rows"] for one in found["all"]) - sum(first.values()):
                counts[state.value, REST] = rest
        return counts

    def _due(self, top: int, paused: Sequence[str], intended: Sequence[str]) -> tuple[dict[str, timedelta], int]:
        """Return the longest waits by tenant and the number of tenants with due effects. Reads one key per tenant.

        Paused tenants are excluded after `$facet`. An earlier filter would become a scan predicate and force a read of
        every key. That is needed only while calls are in `intended_waits` or deliveries wait for a held endpoint,
        because these are not overdue. Of those calls, the `startable` ones count.
        """
        pending, claimed = (_first_due(state) for state in LIVE)
        options: dict[str, Any] = {}
        if left_out := [*intended, *_held_endpoint_queues(self._database)]:
            now = server_now(self._database)
            calls = self._limited
            lines = [line for queue in intended for line in calls.startable(queue, now, paused=paused)]
            pending = [*_first_due_outside(left_out, now), *_first_of_lines(lines)]
            options["hint"] = "due"
        others = {"$match": {"_id": {"$nin": list(paused)}}}
        pipeline: list[dict[str, Any]] = [
            *pending,
            {"$unionWith": {"coll": "trigger_effects", "pipeline": claimed}},
            {"$unionWith": {"coll": "trigger_effects", "pipeline": _first_staged()}},
            {"$group": {"_id": "$_id", "due": {"$min": "$due"}}},
            {"$set": {"age": {"$dateDiff": {"startDate": "$due", "endDate": NOW, "unit": "millisecond"}}}},
            {
                "$facet": {
                    "first": [others, {"$sort": {"age": -1, "_id": 1}}, {"$limit": top}],
                    "tenants": [others, {"$count": "n"}],
                }
            },
        ]
        found = self._of("trigger_effects").aggregate(pipeline, **options).next()
        ages = {str(one["_id"]): timedelta(milliseconds=int(one["age"])) for one in found["first"]}
        return ages, sum(one["n"] for one in found["tenants"])

    def _due_by_queue(self, now: datetime, paused: Sequence[str], intended: Sequence[str]) -> Counter[str]:
        query = {
            "tenant_id": {"$gt": "", "$nin": list(paused)},
            "state": {"$in": LIVE_STATES},
            "not_before": {"$lte": now},
        }
        # Without a bound on its first field, the index is not searched.
        everywhere = {"queue": {"$gte": MinKey(), "$nin": list(intended)}}
        pipeline: list[dict[str, Any]] = [{"$match": {**everywhere, **query}}, {"$sortByCount": "$queue"}]
        found = self._of("trigger_effects").aggregate(pipeline, hint="queued")
        due: Counter[str] = Counter()
        for one in found:
            queue = str(one["_id"] or "")
            parsed = StoredQueue.parse(queue)
            if not parsed.key or parsed.is_left or parsed.version or self._was_unknown(queue, query):
                due[parsed.name] += one["count"]
        return due

    def demand(self, now: datetime) -> list[QueueDemand]:
        """Count the busy processes and the due effects of each stored queue and tenant. Running work comes first.

        Running calls are also grouped by their charges. Parked calls are left out.
        """
        is_due = {"$lte": ["$not_before", now]}
        share = {"$divide": [1, {"$max": ["$batch_size", 1]}]}
        claimed = {"running": {"$sum": {"$cond": [is_due, 0, share]}}, "due": {"$sum": {"$cond": [is_due, 1, 0]}}}
        parked = self._limited.parked_queues()
        pending = {"queue": {"$nin": parked}, "not_before": {"$gte": FIRST_DATE, "$lte": now}}
        reads: list[tuple[str, State, dict[str, Any], dict[str, Any]]] = [
            ("due", State.CLAIMED, {"not_before": {"$gte": FIRST_DATE}}, claimed),
            ("due", State.PENDING, pending, {"due": {"$sum": 1}}),
            # Only a worker finds out which of these can take their ordering keys.
            ("key_changed", State.BLOCKED, {"key_changed": True, "not_before": {"$lte": now}}, {"due": {"$max": 1}}),
        ]
        demands = []
        with translated(), pymongo.timeout(_READ_S):
            paused = set(paused_tenants(list(self._of(PAUSES).find({"lifted_at": None}))))
            for index, state, query, sums in reads:
                by: dict[str, Any] = {"queue": "$queue", "tenant_id": "$tenant_id"}
                if state is State.CLAIMED:  # The calls of a batch have no keys, and must stay in one group.
                    by[CHARGES] = {"$cond": [f"${LIMIT_KEYS}", f"${CHARGES}", None]}
                group = {"_id": by, "since": {"$min": "$not_before"}, **sums}
                pipeline: list[dict[str, Any]] = [{"$match": {"state": state.value, **query}}, {"$group": group}]
                for one in self._of("trigger_effects").aggregate(pipeline, hint=index):
                    queue, tenant_id = (stored_text(one["_id"], field) for field in ("queue", "tenant_id"))
                    running = round(one.get("running", 0))
                    due = 0 if tenant_id in paused else one["due"]
                    demands.append(QueueDemand(queue, tenant_id, running, due, one["since"], read_charges(one["_id"])))
        return demands

    def has_due_schedule(self, now: datetime) -> bool:
        """Return whether a schedule of tasks or of events is due. Those of paused tenants do not count."""
        due = {"$gte": FIRST_DATE, "$lte": now}
        schedules = self._of(SCHEDULES)
        with translated():
            active = {"$nin": paused_tenants(self._of(PAUSES).find({"lifted_at": None}))}
            apps = schedules.distinct("app", {"app": {"$gte": ""}})
            of_tasks = {"app": {"$in": apps}, "fire_at": due, "tenant": active}
            of_events = {"check_at": due, "tenant_id": active}
            return bool(
                schedules.find_one(of_tasks, ["_id"], hint="tasks_due")
                or schedules.find_one(of_events, ["_id"], hint="due")
            )

    def _was_unknown(self, queue: str, due: dict[str, Any]) -> bool:
        """Return whether a task has a stored queue of its own only because a worker lacked the task."""
        first = self._of("trigger_effects").find_one({**due, "queue": queue}, ["was_unknown"], hint="queued")
        return bool(first and first.get("was_unknown"))

    def _dead(self) -> Iterator[DeadCount]:
        failed: list[dict[str, Any]] = [
            {"$match": {"tenant_id": {"$gt": ""}, "state": State.FAILED.value}},
            {"$group": {"_id": {"kind": "$kind", "class": "$error_class"}, "rows": {"$sum": 1}}},
        ]
        for one in self._of("trigger_effects").aggregate(failed, hint="dead"):
            kind = LetterKind.EVENT if one["_id"].get("kind") == DEAD_EVENT else LetterKind.EFFECT
            yield DeadCount(kind, one["_id"].get("class"), one["rows"])
        unresolved: list[dict[str, Any]] = [
            {"$match": {"tenant_id": {"$gt": ""}, "state": {"$ne": LetterState.RESOLVED.value}}},
            {"$group": {"_id": "$failure_class", "rows": {"$sum": 1}}},
        ]
        for one in self._of(LETTERS).aggregate(unresolved, hint="dead"):
            yield DeadCount(LetterKind.DELIVERY, one["_id"], one["rows"])

    def _undrained(self, paused: Sequence[str]) -> tuple[dict[str, int], dict[str, timedelta]]:
        """Return undrained event counts and, for tenants that are not paused, the age of the first such event.

        The cursor's update time cannot rule out a tenant: a stalled drain still writes marks and failure counts.
        """
        sequences = self._of("event_sequences")
        query = {"undrained": True, "tenant_id": {"$gt": ""}}
        numbers = sequences.find(query, {"tenant_id": 1, "last_seq": 1}).hint("undrained").limit(_MAX_READ)
        heads = {str(one["_id"]): sequence_or_zero(one.get("last_seq")) for one in numbers.batch_size(_MAX_READ + 1)}
        found = self._of("trigger_cursors").find({"_id": {"$in": list(heads)}}, {"seq": 1})
        reached = {str(one["_id"]): sequence_or_zero(one.get("seq")) for one in found.batch_size(len(heads) + 1)}
        behind = {tenant: head - seq for tenant, head in heads.items() if head > (seq := reached.get(tenant, 0))}
        positions = {tenant: (tenant, reached.get(tenant, 0)) for tenant in behind.keys() - set(paused)}
        return behind, self._first_after("board_events", "seq", "recorded_at", positions)

    def _first_after(
        self, log: str, number: str, time: str, positions: Mapping[_K, tuple[str, int]]
    ) -> dict[_K, timedelta]:
        """Return the age of the first document after each (tenant, sequence number). Reads one key for each."""
        ages: dict[_K, timedelta] = {}
        later = {"$and": [{"$eq": ["$tenant_id", "$$tenant"]}, {"$gt": [f"${number}", "$$after"]}]}
        first = [
            {"$match": {"$expr": later}},
            {"$sort": {"tenant_id": 1, number: 1}},
            {"$limit": 1},
            {"$project": {"_id": 0, time: 1, "now": NOW}},
        ]
        lookup = {"from": log, "let": {"tenant": "$tenant", "after": "$after"}, "pipeline": first, "as": "first"}
        database = self._database.with_options(codec_options=TOLERANT)
        keys = list(positions)
        for start in range(0, len(keys), _POSITIONS_PER_READ):
            batch = keys[start : start + _POSITIONS_PER_READ]
            wanted = [
                {"at": at, "tenant": {"$literal": positions[key][0]}, "after": positions[key][1]}
                for at, key in enumerate(batch)
            ]
            pipeline: list[dict[str, Any]] = [{"$lookup": lookup}, {"$match": {"first": {"$ne": []}}}]
            for one in aggregate_given(database, wanted, pipeline, batchSize=_POSITIONS_PER_READ + 1):
                if (age := age_of(one["first"][0], time)) is not None:
                    ages[batch[one["at"]]] = age
        return ages

    def _ticks(self) -> dict[str, timedelta]:
        found = self._of("ticks").find({"_id": {"$nin": _ON_DEMAND}}, {"next_at": 1, "now": NOW})
        return latest_ticks((str(one["_id"]), age) for one in found if (age := age_of(one, "next_at")) is not None)

    def _consumers(self) -> list[ConsumerProgress]:
        names = ("tenant_id", "consumer_id", "last_acked_sequence", "paused_at", "stopped_for")
        fields = {**dict.fromkeys(names, 1), "now": NOW}
        query = {"tenant_id": {"$gt": ""}, "retired_at": None}
        found = self._of(CURSORS).find(query, fields).hint("by_consumer_id").limit(_MAX_READ).batch_size(_MAX_READ + 1)
        documents = [document for document in found if isinstance(document.get("tenant_id"), str)]
        tenants = sorted({document["tenant_id"] for document in documents})
        counters = self._of(SEQUENCES).find({"_id": {"$in": tenants}}, {"last_sequence": 1})
        heads = {
            one["_id"]: sequence_or_zero(one.get("last_sequence")) for one in counters.batch_size(len(tenants) + 1)
        }
        return [progress_of(document, heads.get(document["tenant_id"], 0)) for document in documents]


def _held_endpoint_queues(database: Database[dict[str, Any]]) -> list[str]:
    """Return the stored queues of the endpoints that are held."""
    held = {key for key in MongoLimiters(database).controls().holds if key.startswith(ENDPOINT)}
    if not held:
        return []
    live = {"queue": {"$gt": ""}, "state": {"$in": LIVE_STATES}}
    return [one for one in distinct_values(database, "queue", live, "queued") if StoredQueue.parse(one).key in held]


def _first_due(state: State) -> list[dict[str, Any]]:
    """Return a distinct scan for each tenant's longest overdue effect in a state."""
    return [
        {"$match": {"tenant_id": {"$gt": ""}, "state": state.value}},
        {"$sort": {"tenant_id": 1, "state": 1, "not_before": 1}},
        {"$group": {"_id": "$tenant_id", "due": {"$first": "$not_before"}}},
        _IS_OVERDUE,
    ]


def _first_due_outside(queues: list[str], now: datetime) -> list[dict[str, Any]]:
    """Return a pipeline for each tenant's longest overdue pending effect that is in none of these stored queues."""
    is_due = {"state": State.PENDING.value, "not_before": {"$gte": FIRST_DATE, "$lte": now}}
    return [
        {"$match": {**is_due, "tenant_id": {"$gt": ""}, "queue": {"$nin": queues}}},
        {"$group": {"_id": "$tenant_id", "due": {"$min": "$not_before"}}},
    ]


def _first_of_lines(lines: Sequence[DueLine]) -> list[dict[str, Any]]:
    """Return the stages that add the tenants of these lines."""
    waits = [{"_id": line.call.tenant_id, "due": line.since} for line in lines]
    return [{"$unionWith": {"pipeline": [{"$documents": {"$literal": waits}}]}}] if waits else []


def _first_staged() -> list[dict[str, Any]]:
    """Return a pipeline for each tenant's longest overdue call or event that waits to be merged or numbered."""
    is_staged = [{"ordering_key": EVENTS_KEY.name}, {"merge": {"$exists": True}}]
    return [
        {"$match": {"tenant_id": {"$gt": ""}, "key_changed": True}},
        {"$match": {"$expr": {"$eq": ["$state", State.BLOCKED.value]}, "$or": is_staged}},
        {"$group": {"_id": "$tenant_id", "due": {"$min": "$not_before"}}},
        _IS_OVERDUE,
    ]
