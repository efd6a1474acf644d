"""Deployment-wide metrics: counters reported by processes and index scans across tenants."""

from __future__ import annotations

from collections import Counter
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import pymongo
from bson import MinKey
from pymongo import UpdateOne
from pymongo.errors import BulkWriteError, PyMongoError

from outbox_core.effects.dead_letters import LetterKind
from outbox_core.effects.flow import limited_bot
from outbox_core.effects.model import DEAD_EVENT
from outbox_core.effects.pauses import PauseKind
from outbox_core.effects.states import LIVE, State
from outbox_core.lifecycle.consumers import LetterState, lag
from outbox_core.stores.codec.lifecycle import CURSORS, LETTERS, OUTBOX, SEQUENCES
from outbox_core.stores.codec.transitions import FIRST_DATE, NOW
from outbox_core.stores.effects import LIVE_STATES, STATE_INDEX
from outbox_core.stores.mongo.client import TOLERANT, estimated_now, server_now
from outbox_core.stores.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.stores.mongo.schema import pending_steps
from outbox_core.telemetry.metrics import (
    ACTIVITY_TTL,
    ALARM_ACTIVE_FOR,
    FAILURES_PER_MINUTE,
    REST,
    Overview,
    active_alarm_of,
    activity_of,
    first_of,
    is_number,
    latest_ticks,
    longest_of,
    sequence_or_zero,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.telemetry.metrics import ActiveAlarm, Activity, Failure, Raised

_K = TypeVar("_K")
_READ_S = 60.0
_MOST = 20_000
"""Maximum number of undrained tenants, and of consumers, per read."""

_PLACES = 1_000
"""Maximum number of log positions looked up per command."""

_INDEXES = [(state, index) for state, index in STATE_INDEX.items() if state is not State.DONE]
_JOIN = "|"


class MongoMetricsStore:
    """Implements ports.metrics.MetricsStore."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        _write(
            self._of("counters"),
            [
                UpdateOne({"_id": _JOIN.join(key)}, {"$inc": {"value": by}}, upsert=True)
                for key, by in sorted(counts.items())
            ],
        )

    def add_activity(self, done: int, failed: int, failures: Sequence[Failure]) -> None:
        minute = estimated_now(self._database).replace(second=0, microsecond=0)
        update = {
            "$set": {"minute": minute},
            "$inc": {"done": done, "failed": failed},
            "$push": {"failures": {"$each": failures, "$slice": -FAILURES_PER_MINUTE}},
        }
        _write(self._of("activity"), [UpdateOne({"_id": minute.isoformat()}, update, upsert=True)])

    def activity(self) -> Sequence[Activity]:
        now = server_now(self._database)
        with translated():
            found = self._of("activity").find({"minute": {"$gt": now - ACTIVITY_TTL, "$lte": now}}).sort("minute")
            return [activity_of(one) for one in found if isinstance(one["minute"], datetime)]

    def raised(self, conditions: Iterable[Raised]) -> None:
        _write(self._of("alarms"), [_raising(one) for one in conditions])

    def read(self, top: int) -> Overview:
        """Malformed documents are skipped so that they cannot break monitoring."""
        with translated():
            # The first read uses the normal timeout, so that an outage is reported quickly.
            paused, paused_tenants, oldest_pause = self._paused()
        with translated(), pymongo.timeout(_READ_S):
            oldest_due, due_tenants = self._due(top, paused_tenants)
            undrained, oldest_undrained, undrained_tenants = self._undrained(top, paused_tenants)
            consumers = self._consumers()
            held = [age for _, one in consumers.values() if (age := _age(one, "paused_at")) is not None]
            dead, classes = self._dead()
            alarms, conditions = self._standing(top)
            lags = first_of(((key, behind) for key, (behind, _) in consumers.items()), top, (REST, REST))
            now = server_now(self._database)
            return Overview(
                now=now,
                due=first_of(self._due_by_queue(now, paused_tenants).items(), top, REST),
                rows=self._rows(top),
                oldest_due=oldest_due,
                due_tenants=due_tenants,
                dead=dead,
                dead_by_class=first_of(classes.items(), top, REST),
                undrained=undrained,
                oldest_undrained=oldest_undrained,
                undrained_tenants=undrained_tenants,
                ticks_overdue=self._ticks(),
                paused={**paused, "consumer": len(held)},
                oldest_pause=max([oldest_pause, *held]),
                lags={key: behind for key, behind in lags.items() if behind},
                waiting=longest_of(self._waiting(consumers), top),
                consumers_stopped=sum(bool(one.get("stopped_for")) for _, one in consumers.values()),
                schema_steps_pending=len(pending_steps(self._database)),
                alarms=alarms,
                conditions=conditions,
                counts=self._counts(),
            )

    def _rows(self, top: int) -> dict[tuple[str, str], int]:
        counted: dict[tuple[str, str], int] = {}
        for state, index in _INDEXES:
            pipeline: list[dict[str, Any]] = [
                {"$match": {"tenant_id": {"$gt": ""}, "state": state.value}},
                {"$group": {"_id": "$tenant_id", "rows": {"$sum": 1}}},
                _first(top, {"rows": -1, "_id": 1}, {"rows": {"$sum": "$rows"}}),
            ]
            found = self._of("trigger_effects").aggregate(pipeline, hint=index).next()
            first = {one["_id"]: one["rows"] for one in found["first"]}
            rest = sum(one["rows"] for one in found["all"]) - sum(first.values())
            counted |= {(state.value, tenant): rows for tenant, rows in first.items()}
            counted |= {(state.value, REST): rest} if rest else {}
        return counted

    def _due(self, top: int, paused: Sequence[str]) -> tuple[dict[str, timedelta], int]:
        """Return the longest waits by tenant and the number of tenants with due effects. Reads one key per tenant.

        Paused tenants are excluded after `$facet`. An earlier filter would become a scan predicate and force a read of
        every key.
        """
        pending, claimed = ([*_first_due(state)] for state in LIVE)
        others = {"$match": {"_id": {"$nin": list(paused)}}}
        pipeline: list[dict[str, Any]] = [
            *pending,
            {"$unionWith": {"coll": "trigger_effects", "pipeline": claimed}},
            {"$group": {"_id": "$_id", "due": {"$min": "$due"}}},
            {"$set": {"age": {"$dateDiff": {"startDate": "$due", "endDate": NOW, "unit": "millisecond"}}}},
            {
                "$facet": {
                    "first": [others, {"$sort": {"age": -1, "_id": 1}}, {"$limit": top}],
                    "tenants": [others, {"$count": "n"}],
                }
            },
        ]
        found = self._of("trigger_effects").aggregate(pipeline).next()
        ages = {str(one["_id"]): timedelta(milliseconds=int(one["age"])) for one in found["first"]}
        return ages, sum(one["n"] for one in found["tenants"])

    def _due_by_queue(self, now: datetime, paused: Sequence[str]) -> Counter[str]:
        query = {
            "tenant_id": {"$gt": "", "$nin": list(paused)},
            "state": {"$in": LIVE_STATES},
            "not_before": {"$lte": now},
        }
        everywhere = {"queue": {"$gte": MinKey()}}  # Without a bound on its first field, the index is not searched.
        pipeline: list[dict[str, Any]] = [{"$match": {**everywhere, **query}}, {"$sortByCount": "$queue"}]
        found = self._of("trigger_effects").aggregate(pipeline, hint="queued")
        return Counter({queue: one["count"] for one in found if not limited_bot(queue := str(one["_id"] or ""))})

    def _dead(self) -> tuple[dict[str, int], dict[str, int]]:
        kinds: dict[str, int] = dict.fromkeys((kind.value for kind in LetterKind), 0)
        classes: dict[str, int] = {}
        failed: list[dict[str, Any]] = [
            {"$match": {"tenant_id": {"$gt": ""}, "state": State.FAILED.value}},
            {"$group": {"_id": {"kind": "$kind", "class": "$error_class"}, "rows": {"$sum": 1}}},
        ]
        for one in self._of("trigger_effects").aggregate(failed, hint="dead"):
            kind = LetterKind.EVENT if one["_id"].get("kind") == DEAD_EVENT else LetterKind.EFFECT
            _count(kinds, classes, kind, one["_id"].get("class"), one["rows"])
        unresolved: list[dict[str, Any]] = [
            {"$match": {"tenant_id": {"$gt": ""}, "state": {"$ne": LetterState.RESOLVED.value}}},
            {"$group": {"_id": "$failure_class", "rows": {"$sum": 1}}},
        ]
        for one in self._of(LETTERS).aggregate(unresolved, hint="dead"):
            _count(kinds, classes, LetterKind.DELIVERY, one["_id"], one["rows"])
        return kinds, classes

    def _undrained(self, top: int, paused: Sequence[str]) -> tuple[dict[str, int], dict[str, timedelta], int]:
        """Return undrained event counts and, for the top tenants, the age of the first undrained event.

        The cursor's update time cannot rule out a tenant: a stalled drain still writes marks and failure counts.
        """
        sequences = self._of("event_sequences")
        query = {"undrained": True, "tenant_id": {"$gt": ""}}
        numbers = sequences.find(query, {"tenant_id": 1, "last_seq": 1}).hint("undrained").limit(_MOST)
        heads = {str(one["_id"]): sequence_or_zero(one.get("last_seq")) for one in numbers.batch_size(_MOST + 1)}
        found = self._of("trigger_cursors").find({"_id": {"$in": list(heads)}}, {"seq": 1})
        reached = {str(one["_id"]): sequence_or_zero(one.get("seq")) for one in found.batch_size(len(heads) + 1)}
        behind = {tenant: head - seq for tenant, head in heads.items() if head > (seq := reached.get(tenant, 0))}
        places = {tenant: (tenant, reached.get(tenant, 0)) for tenant in behind.keys() - set(paused)}
        ages = self._first_after("board_events", "seq", "recorded_at", places)
        return first_of(behind.items(), top, REST), longest_of(ages, top), len(behind)

    def _first_after(
        self, log: str, number: str, time: str, places: Mapping[_K, tuple[str, int]]
    ) -> dict[_K, timedelta]:
        """Return the age of the first document after each (tenant, sequence number). Reads one key for each."""
        ages: dict[_K, timedelta] = {}
        keys = list(places)
        for some in (keys[at : at + _PLACES] for at in range(0, len(keys), _PLACES)):
            first = {"$and": [{"$eq": ["$tenant_id", "$$tenant"]}, {"$gt": [f"${number}", "$$after"]}]}
            inside = [
                {"$match": {"$expr": first}},
                {"$sort": {"tenant_id": 1, number: 1}},
                {"$limit": 1},
                {"$project": {"_id": 0, time: 1, "now": NOW}},
            ]
            let = {"tenant": "$tenant", "after": "$after"}
            pipeline: list[dict[str, Any]] = [
                {
                    "$documents": [
                        {"at": at, "tenant": {"$literal": places[key][0]}, "after": places[key][1]}
                        for at, key in enumerate(some)
                    ]
                },
                {"$lookup": {"from": log, "let": let, "pipeline": inside, "as": "first"}},
                {"$match": {"first": {"$ne": []}}},
            ]
            for one in self._database.with_options(codec_options=TOLERANT).aggregate(pipeline, batchSize=_PLACES + 1):
                if (age := _age(one["first"][0], time)) is not None:
                    ages[some[one["at"]]] = age
        return ages

    def _ticks(self) -> dict[str, timedelta]:
        found = self._of("ticks").find({}, {"next_at": 1, "now": NOW})
        return latest_ticks((str(one["_id"]), age) for one in found if (age := _age(one, "next_at")) is not None)

    def _paused(self) -> tuple[dict[str, int], Sequence[str], timedelta]:
        """Return how many pauses there are of each kind, which tenants are paused, and the age of the oldest pause."""
        counted: dict[str, int] = {"tenant": 0, "subscription": 0, "bot": 0}
        tenants: list[str] = []
        oldest = timedelta(0)
        for one in self._of("pauses").find({"lifted_at": None}, {"kind": 1, "tenant_id": 1, "at": 1, "now": NOW}):
            kind = str(one.get("kind"))
            counted[kind] = counted.get(kind, 0) + 1
            oldest = max(oldest, _age(one, "at") or oldest)
            if kind == PauseKind.TENANT:
                tenants.append(str(one.get("tenant_id")))
        return counted, tenants, oldest

    def _consumers(self) -> dict[tuple[str, str], tuple[int, Mapping[str, Any]]]:
        """Return the lag and document of each consumer that is not retired."""
        names = ("tenant_id", "consumer_id", "last_acked_sequence", "paused_at", "stopped_for")
        fields = {**dict.fromkeys(names, 1), "now": NOW}
        query = {"tenant_id": {"$gt": ""}, "retired_at": None}
        found = self._of(CURSORS).find(query, fields).hint("by_consumer_id").limit(_MOST).batch_size(_MOST + 1)
        rows = [row for row in found if isinstance(row.get("tenant_id"), str)]
        tenants = sorted({row["tenant_id"] for row in rows})
        counters = self._of(SEQUENCES).find({"_id": {"$in": tenants}}, {"last_sequence": 1})
        heads = {
            one["_id"]: sequence_or_zero(one.get("last_sequence")) for one in counters.batch_size(len(tenants) + 1)
        }
        return {
            (row["tenant_id"], str(row.get("consumer_id"))): (
                lag(_cursor(row.get("last_acked_sequence")), heads.get(row["tenant_id"], 0)),
                row,
            )
            for row in rows
        }

    def _waiting(
        self, consumers: Mapping[tuple[str, str], tuple[int, Mapping[str, Any]]]
    ) -> dict[tuple[str, str], timedelta]:
        """Return the age of each unpaused consumer's next event."""
        behind = {key: one for key, (lag, one) in consumers.items() if lag and one.get("paused_at") is None}
        places = {
            key: (key[0], max(0, sequence_or_zero(one.get("last_acked_sequence")))) for key, one in behind.items()
        }
        return self._first_after(OUTBOX, "sequence", "occurred_at", places)

    def _standing(self, top: int) -> tuple[dict[str, int], Sequence[ActiveAlarm]]:
        """Return the number of active conditions per alarm and the first `top` of each."""
        since = {"$subtract": [NOW, int(ALARM_ACTIVE_FOR.total_seconds() * 1_000)]}
        told = {"subject": "$subject", "text": "$text", "since": "$first_at"}
        first = {"$topN": {"n": top, "sortBy": {"first_at": 1, "_id": 1}, "output": told}}
        pipeline: list[dict[str, Any]] = [
            {"$match": {"$expr": {"$gt": ["$last_at", since]}}},
            {"$group": {"_id": "$alarm", "conditions": {"$sum": 1}, "first": first}},
            {"$sort": {"_id": 1}},
        ]
        found = list(self._of("alarms").aggregate(pipeline, hint="alarm_ttl"))
        standing = [active_alarm_of(str(one["_id"]), condition) for one in found for condition in one["first"]]
        return {str(one["_id"]): one["conditions"] for one in found}, standing

    def _counts(self) -> dict[tuple[str, str], float]:
        counted: dict[tuple[str, str], float] = {}
        for one in self._of("counters").find({}, {"value": 1}):
            name, _, label = str(one["_id"]).partition(_JOIN)
            if is_number(value := one.get("value")):
                counted[name, label] = float(value)
        return counted

    def _of(self, collection: str) -> Collection[dict[str, Any]]:
        return self._database[collection].with_options(codec_options=TOLERANT)


def _first_due(state: State) -> list[dict[str, Any]]:
    """Return a distinct scan for each tenant's longest overdue effect in a state."""
    return [
        {"$match": {"tenant_id": {"$gt": ""}, "state": state.value}},
        {"$sort": {"tenant_id": 1, "state": 1, "not_before": 1}},
        {"$group": {"_id": "$tenant_id", "due": {"$first": "$not_before"}}},
        {"$match": {"$expr": {"$and": [{"$gte": ["$due", FIRST_DATE]}, {"$lte": ["$due", NOW]}]}}},
    ]


def _raising(condition: Raised) -> UpdateOne:
    told = {"alarm": condition.alarm, "subject": condition.subject, "text": condition.text}
    fields = {name: {"$literal": text} for name, text in told.items()}
    first = {"$ifNull": ["$first_at", NOW]}
    times = {"$add": [{"$cond": [{"$isNumber": "$times"}, "$times", 0]}, 1]}
    key = f"{condition.alarm}{_JOIN}{condition.subject}"
    return UpdateOne(
        {"_id": key}, [{"$set": {**fields, "first_at": first, "last_at": NOW, "times": times}}], upsert=True
    )


def _write(collection: Collection[dict[str, Any]], writes: list[UpdateOne]) -> None:
    """Apply the upserts, retrying those that lost a race to create a document."""
    if not writes:
        return
    with translated():
        try:
            collection.bulk_write(writes, ordered=False)
        except BulkWriteError as error:
            refused = error.details.get("writeErrors", [])
            if {one.get("code") for one in refused} != {DUPLICATE_KEY}:
                raise
            try:
                collection.bulk_write([writes[one["index"]] for one in refused], ordered=False)
            except PyMongoError:
                # Raise the first error. The second may imply that nothing was written.
                raise error from None


def _first(top: int, order: dict[str, int], total: dict[str, Any]) -> dict[str, Any]:
    return {"$facet": {"first": [{"$sort": order}, {"$limit": top}], "all": [{"$group": {"_id": None, **total}}]}}


def _count(kinds: dict[str, int], classes: dict[str, int], kind: LetterKind, error_class: object, rows: int) -> None:
    kinds[kind.value] += rows
    name = str(error_class or "unknown")
    classes[name] = classes.get(name, 0) + rows


def _age(document: Mapping[str, Any] | None, field: str) -> timedelta | None:
    """Return the age of a stored time: zero if it is in the future, None if it is missing."""
    since = None if document is None else document.get(field)
    if document is None or not isinstance(since, datetime):
        return None
    now: datetime = document["now"]
    return max(timedelta(0), now - since)


def _cursor(value: object) -> int | None:
    return value if isinstance(value, int) else None
