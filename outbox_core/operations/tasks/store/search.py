"""Cross-tenant lookups for operators.

They include what the workers hold, and the newest launches of one subscription with their run records.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import pymongo
from pymongo.read_concern import ReadConcern

from outbox_core.common.ids import TASKS, is_id, join_key, task_key
from outbox_core.common.payload import stored_text, stored_time
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.effect import LAUNCH, PROJECTION, TASK
from outbox_core.engine.model.outcomes import RunRecord
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending
from outbox_core.engine.mongo.documents import ids_of, raw, readable
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, COUNT_S, STATE_INDEX
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.engine.store.workers import WORKERS, decode_workers
from outbox_core.engine.workflows.versions import VERSION
from outbox_core.errors import AccessDeniedError
from outbox_core.tasks.parameters import KnownParameters
from outbox_core.tasks.scan import (
    MATCH,
    UNKNOWN_PLACE,
    CountsBySubscription,
    ErrorCount,
    PathCount,
    ScanExtent,
    TaskPosition,
)
from outbox_core.tasks.states import MAX_CLAIMED, TaskState, started_ids
from outbox_core.tasks.store.effects.reading import FINISHED_AT
from outbox_core.tasks.store.matches import MongoMatches
from outbox_core.tasks.store.scan_codec import (
    HELD,
    blocked_range,
    candidate_ranges,
    error_filter,
    error_stages,
    scan_filter,
    scan_index,
    scan_order,
    scan_range,
    time_field,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from pymongo.database import Database

    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.scan import TaskScan

_MAX_ERROR_GROUPS = 2_000
_MAX_MAYBE_HELD = 10_000
_NEWEST_FIRST = [("created_at", -1), ("seq", -1)]
_RUN_FIELDS = ["bot_id", "started_at", "finished_at", "result", "error"]
_T = TypeVar("_T")

OWNED = {"subscriptions": "trigger_subscriptions", "consumers": "lifecycle_consumer_cursors", "schedules": "schedules"}

_FIELDS = [
    *("tenant_id", "kind", "bot_id", "queue", "rank", "due_at", "not_before"),
    *("claim_id", "claimed_by", "claimed_at", "batch_size"),
]


class FirstEffect(NamedTuple):
    """The time of the first effect in a tenant's listing. Paused effects have a listing per subscription."""

    at: datetime
    tenant_id: str
    sub_id: str


class MongoSearch:
    """Every call may raise TransientError. Except for tasks, a call reads about one index key per tenant."""

    def __init__(self, store: Store) -> None:
        self._parameters = store.part(KnownParameters)
        self._database = store.database.with_options(codec_options=TOLERANT)
        self._matches = store.part(MongoMatches)

    def subscribed_tasks(self) -> frozenset[str]:
        """Return the names of the tasks that may have matches."""
        return self._matches.task_names()

    def count_by_subscription(
        self, name: str, tenant_ids: Sequence[str] | None, *, failed: bool
    ) -> CountsBySubscription | None:
        """Count the failed, or else the waiting, work of a task or bot. Returns None until its indexes are built."""
        return self._matches.count_by_subscription(name, tenant_ids, failed=failed)

    def recent_launches(
        self, sub_id: str, tenant_id: str | None, limit: int
    ) -> Sequence[tuple[StoredEffect, RunRecord | None]] | None:
        """Return a subscription's newest launches in one tenant or in all, with their last runs, which lack `args`.

        Examines only those that it returns. Returns None until its indexes are built.
        """
        of_tenant = {} if tenant_id is None else {"tenant_id": tenant_id}
        index = "launches" if tenant_id is None else "launches_by_tenant"
        query = {"kind": LAUNCH, "sub_id": sub_id, **of_tenant}
        with UnlessIndexIsPending(), translated():
            found = raw(self._database[EFFECTS]).find(query, sort=_NEWEST_FIRST, hint=index).limit(limit)
            launches = [StoredEffect(readable(document)) for document in found]
            ids = [launch.effect_id for launch in launches]
            records = self._database[RUNS].find({"_id": {"$in": ids}, **of_tenant}, _RUN_FIELDS, hint=BY_ID)
            runs = {record["_id"]: _run_record(record) for record in records}
            return [(launch, runs.get(launch.effect_id)) for launch in launches]
        return None

    def extent(self, scan: TaskScan, size: int) -> ScanExtent:
        """Return how far the first `size` tasks of a scan reach, so that a caller can bound each command."""
        found = [_with_best_index(part, partial(self._extent, size=size)) for part in scan.parts()]
        if ends := [one.last for one in found if one.last]:
            return ScanExtent(size, min(ends) if scan.oldest_first else max(ends))
        return ScanExtent(sum(one.size for one in found), None)

    def _extent(self, scan: TaskScan, size: int) -> ScanExtent:
        keys: list[dict[str, Any]] = [{"$match": scan_range(scan)}, {"$sort": dict(scan_order(scan))}, {"$limit": size}]
        last = {"$max" if scan.oldest_first else "$min": f"${time_field(scan)}"}
        group = {"$group": {"_id": None, "size": {"$sum": 1}, "last": last}}
        for found in self._database[EFFECTS].aggregate([*keys, group], hint=scan_index(scan)):
            return ScanExtent(found["size"], found["last"] if found["size"] == size else None)
        return ScanExtent(0, None)

    def candidates(self, scan: TaskScan, limit: int) -> Sequence[TaskPosition] | None:
        """Return the positions of the matches of a scan, in its order.

        Reads only the work in its `candidate_ranges`, and returns None if they have `limit` or more effects.
        """
        with UnlessIndexIsPending():
            return self._candidates(scan, limit)
        return None

    def _candidates(self, scan: TaskScan, limit: int) -> Sequence[TaskPosition] | None:
        effects = self._database[EFFECTS]
        ranges = []
        ids: list[str] = []
        positions: list[TaskPosition] = []
        with translated():
            for index, query in candidate_ranges(scan):
                count = effects.count_documents(query, hint=index, limit=limit)
                limit -= count
                if limit <= 0:
                    return None
                if count:
                    ranges.append((index, query))
            for index, query in ranges:
                ids += ids_of(effects.find(query, ["_id"], hint=index))
            for part in replace(scan, candidates=tuple(ids)).parts():
                found = effects.find(scan_filter(part), ["updated_at"], hint=scan_index(part))
                positions += (TaskPosition.of(StoredEffect(document)) for document in found)
        return sorted(positions, reverse=not scan.oldest_first)

    def blocked_ids(self, scan: TaskScan, limit: int) -> tuple[str, ...] | None:
        """Return the blocked tasks other than signals, or None if they are `limit` or more, or would not help the scan.

        Waiting signals share the index of a scan, which would have to read each of them to leave it out.
        """
        without_signals = blocked_range(scan)
        if not without_signals or TaskState.WAITING not in scan.states or scan_index(scan) != "tasks":
            return None
        query = {"state": State.BLOCKED.value, "kind": TASK, **without_signals}
        with translated():
            ids = ids_of(self._database[EFFECTS].find(query, ["_id"], hint="tasks_by_name", limit=limit))
        return tuple(ids) if len(ids) < limit else None

    def may_have_held(self, name: str, next_try_by: datetime) -> bool:
        """Return whether a call of a task is held, or too many of its calls are due by that time to tell."""
        effects = self._database[EFFECTS]
        of_task = {"kind": TASK, "bot_id": name}
        states = {"$in": [State.PENDING.value, State.PAUSED.value]}
        between_tries = ("tasks_by_name", {**of_task, "state": states, "not_before": {"$lte": next_try_by}})
        claimed = ("tasks", {**of_task, "state": State.CLAIMED.value})
        with UnlessIndexIsPending(), translated():
            return any(  # A try may begin or end between two reads.
                effects.count_documents(keys, hint=index, limit=_MAX_MAYBE_HELD) == _MAX_MAYBE_HELD
                or effects.count_documents({**keys, **HELD}, hint=index, limit=1)
                for index, keys in (between_tries, claimed, between_tries)
            )
        return True

    def tasks(self, scan: TaskScan, limit: int) -> Sequence[StoredEffect]:
        """Return the first tasks that match."""

        def read(part: TaskScan) -> list[Mapping[str, Any]]:
            found = raw(self._database[EFFECTS]).find(scan_filter(part), sort=scan_order(part), hint=scan_index(part))
            return list(map(readable, found.limit(limit).batch_size(limit)))

        # Launches first, so that a call that is made meanwhile is found.
        rows = [row for part in reversed(scan.parts()) for row in _with_best_index(part, read)]
        rows.sort(key=lambda row: (row[time_field(scan)], str(row["_id"])), reverse=not scan.oldest_first)
        return [self._parameters.in_effect(StoredEffect(row)).with_subscribed(scan.subscribed) for row in rows[:limit]]

    def count_tasks(self, scan: TaskScan) -> int:
        """Count the tasks that match."""

        def count(part: TaskScan) -> int:
            return self._database[EFFECTS].count_documents(scan_filter(part), hint=scan_index(part))

        with pymongo.timeout(COUNT_S):
            return sum(_with_best_index(part, count) for part in scan.parts())

    def outlines(self, scan: TaskScan) -> list[StoredEffect]:
        """Return the tasks that match, with only their ids and the trace entry that marks an undo."""

        def read(part: TaskScan) -> list[StoredEffect]:
            found = self._database[EFFECTS].find(scan_filter(part), [f"trace.{UNDOING}"], hint=scan_index(part))
            return list(map(StoredEffect, found.sort(scan_order(part))))

        with pymongo.timeout(COUNT_S):
            return [task for part in scan.parts() for task in _with_best_index(part, read)]

    def tasks_with_id(self, scan: TaskScan, task_id: str) -> Sequence[StoredEffect]:
        """Return the tasks that match and have this id."""
        query = {**scan_filter(replace(scan, kinds=(TASK,))), "event_id": task_id}
        with translated():
            found = raw(self._database[EFFECTS]).find(query, hint="by_task_id") if TASK in scan.kinds else ()
            tasks = [self._parameters.in_effect(StoredEffect(readable(document))) for document in found]
        if tasks or MATCH not in scan.kinds:
            return tasks
        launch_ids = {match.effect_id for match in self._matches.with_ids([task_id], scan.tenant_id)}
        if scan.among is not None:
            launch_ids &= set(scan.among)
        return self.tasks(replace(scan, kinds=(MATCH,), among=tuple(launch_ids)), 1) if launch_ids else []

    def started(self, now: datetime, limit: int = MAX_CLAIMED) -> frozenset[str] | None:
        """Return the ids of the claimed effects that have started, or None if `limit` or more are claimed."""
        return read_claimed(self._database, now, limit).started

    def count_errors(self, scan: TaskScan) -> Sequence[ErrorCount]:
        """Return the largest groups of the failed and retrying tasks that match. Patterns are not applied."""
        largest = [{"$sort": {"tasks": -1}}, {"$limit": _MAX_ERROR_GROUPS}]
        return [
            _error_count(one) for part in scan.parts() for one in self._by_error(part, *error_stages(part), *largest)
        ]

    def count_paths(self, scan: TaskScan, names: Sequence[str] = ()) -> Sequence[PathCount]:
        """Count the matches of a scan of started tasks as of one moment, only of these names if any are given."""
        # Without a snapshot, a call that changes its state could move to a part of the index that was already read.
        effects = self._database[EFFECTS].with_options(read_concern=ReadConcern("snapshot"))
        group = {"_id": {field: f"${field}" for field in ("bot_id", VERSION, "patches")}, "tasks": {"$sum": 1}}

        def count(part: TaskScan) -> list[dict[str, Any]]:
            query = scan_filter(part) | ({"bot_id": {"$in": list(names)}} if names else {})
            return list(effects.aggregate([{"$match": query}, {"$group": group}], hint=scan_index(part)))

        with pymongo.timeout(COUNT_S):
            groups = [(StoredEffect(one["_id"]), one["tasks"]) for one in _with_best_index(scan, count)]
        return [PathCount(task.name, task.version or 1, task.patches, tasks) for task, tasks in groups]

    def last_errors(self, effect_ids: Sequence[str]) -> Sequence[tuple[str, str]]:
        """Return the id and the unmasked error of each of these effects that has one, in their order."""
        with translated():
            query = {"_id": {"$in": list(effect_ids)}}
            found = raw(self._database[EFFECTS]).find(query, {"last_error": 1}, hint=BY_ID, batch_size=len(effect_ids))
            errors = {stored_text(row, "_id"): stored_text(row, "last_error") for row in map(readable, found)}
        return [(effect_id, errors[effect_id]) for effect_id in effect_ids if errors.get(effect_id)]

    def error_classes(self, scan: TaskScan) -> Sequence[str]:
        """Return the exception classes of the matching tasks that have failed, or that wait after an error."""
        group = {"$group": {"_id": "$error_class"}}
        return [
            one["_id"] for part in scan.parts() for one in self._by_error(part, {"$match": error_filter(part)}, group)
        ]

    def _by_error(self, part: TaskScan, *stages: Any) -> list[dict[str, Any]]:  # noqa: ANN401 - of a pipeline
        index = scan_index(part, by_error=True)
        with translated(), pymongo.timeout(COUNT_S):
            return list(self._database[EFFECTS].aggregate(list(stages), hint=index, batchSize=_MAX_ERROR_GROUPS))

    def heads(self, state: State, tenant_id: str | None, first: datetime, last: datetime) -> Sequence[FirstEffect]:
        """Return the heads of one tenant's listings, or of all, within an inclusive time range."""
        time = FINISHED_AT.get(state, "not_before")
        query = {"tenant_id": tenant_id or {"$gt": ""}, "state": state.value, time: {"$gte": first, "$lte": last}}
        if state in FINISHED_AT:
            order = {"tenant_id": -1, time: -1}
        elif state is State.PAUSED:
            order = {"tenant_id": 1, "sub_id": 1, time: 1}
        else:
            order = {"tenant_id": 1, "state": 1, time: 1}

        def first_by(field: str, **narrowed: object) -> list[tuple[str, datetime]]:
            group = {"_id": f"${field}", "at": {"$first": f"${time}"}}
            pipeline: list[dict[str, Any]] = [{"$match": {**query, **narrowed}}, {"$sort": order}, {"$group": group}]
            with translated():
                found = list(self._database[EFFECTS].aggregate(pipeline, hint=STATE_INDEX[state]))
            valid = (one for one in found if is_id(one["_id"]) or (field, one["_id"]) == ("sub_id", TASKS))
            return [(one["_id"], one["at"]) for one in valid if isinstance(one["at"], datetime)]

        tenants = first_by("tenant_id")
        if state is not State.PAUSED:
            return [FirstEffect(at, tenant, "") for tenant, at in tenants]
        return [
            FirstEffect(at, one, sub)
            for one, _ in tenants
            for sub, at in first_by("sub_id", tenant_id=one, sub_id={"$gt": ""})
        ]

    def locate(self, tenant_ids: Sequence[str], item_id: str) -> Sequence[str]:
        """Return those of the tenants that have an event or a task with this id."""
        found = set()
        with translated():
            for collection, key in (("board_events", join_key), (EFFECTS, task_key)):
                keys = {key(tenant, item_id): tenant for tenant in tenant_ids}
                found |= {keys[one] for one in self._database[collection].distinct("_id", {"_id": {"$in": list(keys)}})}
        return sorted(found)

    def owners(self, kind: str, after: str, limit: int) -> Sequence[str]:
        """Return a page of the tenants that have something of a kind in OWNED.

        Each read skips the rest of the previous one's last tenant.
        """
        collection = self._database[OWNED[kind]]
        owners: list[str] = []
        while len(owners) < limit:
            with translated():
                keys = collection.find({"tenant_id": {"$gt": after}}, {"_id": 0, "tenant_id": 1})
                page = [stored_text(key, "tenant_id") for key in keys.sort("tenant_id").limit(limit).batch_size(limit)]
            owners += sorted(set(filter(is_id, page)))
            if len(page) < limit or max(page) <= after:
                break
            after = max(page)
        return owners[:limit]


def _with_best_index(part: TaskScan, read: Callable[[TaskScan], _T]) -> _T:
    """Read a part of a scan. If its index is still being built, read it among all tasks, which is only slower."""
    with UnlessIndexIsPending(), translated():
        return read(part)
    with translated():
        return read(replace(part, index_pending=True))


def _run_record(document: Mapping[str, Any]) -> RunRecord | None:
    started_at = stored_time(document, "started_at")
    finished_at = stored_time(document, "finished_at")
    if started_at is None or finished_at is None:
        return None
    return RunRecord(
        bot_id=stored_text(document, "bot_id"),
        args={},
        started_at=started_at,
        finished_at=finished_at,
        result=document.get("result"),
        error=stored_text(document, "error") or None,
    )


def _error_count(group: Mapping[str, Any]) -> ErrorCount:
    key = group["_id"]
    return ErrorCount(
        name=stored_text(key, "name") or PROJECTION,
        error=stored_text(key, "error"),
        error_at=stored_text(key, "at") or UNKNOWN_PLACE,
        failed=key["state"] == State.FAILED,
        tasks=group["tasks"],
        first_at=group["first_at"],
        last_at=group["last_at"],
        latest=list(map(str, group["latest"])),
    )


class Claimed(NamedTuple):
    """Claimed effects, and the ids of those that have `started`. That is None if there may be more than were read."""

    rows: Sequence[Mapping[str, Any]]
    started: frozenset[str] | None


def read_claimed(database: Database[dict[str, Any]], now: datetime, limit: int = MAX_CLAIMED) -> Claimed:
    """Read up to `limit` claimed effects of all tenants, and the reports of their workers. Raises TransientError."""
    database = database.with_options(codec_options=TOLERANT)
    with translated():
        found = database[EFFECTS].find({"state": State.CLAIMED.value}, _FIELDS, hint="due")
        rows = list(found.limit(limit).batch_size(limit))
    if len(rows) == limit:
        return Claimed(rows, None)
    return Claimed(rows, started_ids(map(StoredEffect, rows), _workers(database, now) if rows else (), now))


def _workers(database: Database[dict[str, Any]], now: datetime) -> Sequence[Worker]:
    try:
        with translated():
            return decode_workers(database[WORKERS].find({}, {"tasks": 0}), now)
    except AccessDeniedError:
        return ()
