"""Prune a tenant's old events, journal entries and subscription history, and end the retention of run records.

The cursor's `floor` is raised before anything at or below it is deleted, so a crash leaves only extra documents. Events
that an unfinished effect needs stay below the floor, and each pass checks them again.

A worker's role can delete neither a run record nor its launch, so TTL indexes do.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

from pymongo import UpdateMany

from outbox_core.common.ids import ID_PATTERN, dead_event_key, is_id, join_key, split_key
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.engine.keys.unique import receipt_key
from outbox_core.engine.model.matches import call_id_of
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.outcomes import ENQUEUED
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.engine.store.results_codec import RESULTS
from outbox_core.engine.store.runs_codec import LAUNCHED, split_launch_id
from outbox_core.engine.store.transitions_codec import NOW, own_entry
from outbox_core.operations.events.store.search import MongoEventSearch, called_task_id
from outbox_core.operations.tasks.store.retention import chords_to_review, remove_erased_progress, tasks_to_review
from outbox_core.subscriptions.store.subscriptions import SubscriptionHistory
from outbox_core.telemetry.metrics import sequence_or_zero

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

_TOMBSTONE_AGE = timedelta(days=1)
"""A tombstone refuses a stalled writer's late insert, so a shorter retention keeps it."""

_FIELDS = ["tenant_id", "finished_at", "result.task_id", "error"]
_DETAILS = ("args", "claims", "claim_id", "claimed_by", "started_at", "result_dropped", "error")
"""Without `claims`, no later claim can replace the record, so a launch that is stored again cannot commit a call."""


class MongoRetention:
    """The retention of all tenants' tasks and events. Every call can be repeated, and may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._database = store.database

    def to_review(self, now: datetime, limit: int, built_in: str = "") -> Sequence[StoredEffect]:
        """Return the done tasks whose retention may have ended, without their data. `built_in` selects one name."""
        return tasks_to_review(self._database, now, limit, built_in)

    def remove_erased_progress(self) -> None:
        """Remove the progress of the erased tasks that still have one."""
        remove_erased_progress(self._database)

    def chords_to_review(self, now: datetime, limit: int) -> Mapping[str, Sequence[str]]:
        """Return the ids of the ended chords that hold tags and whose tasks may have expired, by tenant."""
        return chords_to_review(self._database, now, limit)

    def event_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return a page of the tenants that may have drained events, in ascending order."""
        cursors = self._database.get_collection("trigger_cursors", codec_options=TOLERANT)
        with translated():
            found = cursors.find({"_id": {"$gt": after}}, ["_id"]).sort("_id").limit(limit)
            return [cursor["_id"] for cursor in found if is_id(cursor["_id"])]

    def prune_events(self, tenant_id: str, keep: timedelta, limit: int) -> bool:
        """Delete up to `limit` of a tenant's old events that nothing needs. Returns whether more may remain."""
        return EventRetention(self._store, keep, limit).prune(tenant_id)


class EventRetention:
    """Prunes what is older than `keep`, at most `batch` events and as many journal entries per call."""

    def __init__(self, store: Store, keep: timedelta, batch: int) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)
        self._store = store
        self._keep = keep
        self._batch = min(batch, MAX_COMMAND_ROWS)

    def tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return a page of the tenants that have a cursor."""
        return self._store.part(MongoRetention).event_tenants(after, limit)

    def prune(self, tenant_id: str) -> bool:
        """Prune one batch, and return whether the tenant needs another. Raises TransientError."""
        cursors = self._database["trigger_cursors"]
        own = {"_id": tenant_id}
        with translated():
            cursor = cursors.find_one(own, {"seq": 1, "floor": 1, "pruning_after": 1, "now": NOW})
            if cursor is None:
                return False
            floor = sequence_or_zero(cursor.get("floor"))
            after = sequence_or_zero(cursor.get("pruning_after"))
            events, more = self._old_events(tenant_id, after, floor, cursor)
            if events:
                floor = max(floor, sequence_or_zero(events[-1]["seq"]))
                cursors.update_one(own, {"$max": {"floor": floor}})
                self._delete_events(tenant_id, events)
            if more or after:
                cursors.update_one(own, {"$set": {"pruning_after": events[-1]["seq"] if more else 0}})
            if not floor:
                return False
            return self._prune_journal(tenant_id, floor) or more or self._prune_history(tenant_id)

    def _old_events(self, tenant_id: str, after: int, floor: int, cursor: Mapping[str, Any]) -> tuple[list[Any], bool]:
        """Return the next old entries, and whether more may follow. A tombstone is as old as the next event."""
        log = self._database["board_events"]
        cutoff = cursor["now"] - self._keep
        drained = sequence_or_zero(cursor.get("seq"))
        query = {"tenant_id": tenant_id, "seq": {"$gt": after, "$lte": drained}}

        def first(**condition: object) -> list[dict[str, Any]]:
            found = log.find({**query, **condition}, ["seq", "recorded_at", "void"]).sort("seq").hint("by_seq")
            return list(found.limit(self._batch).batch_size(self._batch))

        entries = first()
        dated = [one for one in entries if isinstance(one.get("recorded_at"), datetime)]
        if entries and not dated:
            dated = first(recorded_at={"$type": "date"})
        old = list(takewhile(lambda event: event["recorded_at"] < cutoff, dated))
        last = max([floor, *(sequence_or_zero(event["seq"]) for event in old)])
        expired = [entry for entry in entries if 0 < sequence_or_zero(entry["seq"]) <= last]
        return expired, bool(expired) and len(entries) == self._batch

    def _delete_events(self, tenant_id: str, events: Sequence[Mapping[str, Any]]) -> None:
        ids = {str(event["_id"]) for event in events if not event.get("void") or self._keep >= _TOMBSTONE_AGE}
        effects = self._database["trigger_effects"]
        unfinished = {"tenant_id": tenant_id, "state": {"$ne": State.DONE.value}}
        # Dead events first: a replay creates their effects before it settles them.
        dead = {dead_event_key(tenant_id, key): key for key in ids}
        found = effects.find({"_id": {"$in": list(dead)}, **unfinished}, ["_id"]).hint(BY_ID)
        ids -= {dead[effect["_id"]] for effect in found}
        if ids:
            query = {"$or": [prefix_range(join_key(key, "")) for key in ids], **unfinished}
            found = effects.find(query, ["_id"]).hint(BY_ID)
            ids -= {join_key(*split_key(effect["_id"])[:2]) for effect in found}
            # Tasks last, because a match makes its call before it is done. An erasure finds them through their event.
            ids -= self._store.part(MongoEventSearch).with_open_tasks(tenant_id, ids)
        # By sequence number, because a pruned id may already belong to a new event.
        seqs = [event["seq"] for event in events if str(event["_id"]) in ids]
        self._database["board_events"].delete_many({"tenant_id": tenant_id, "seq": {"$in": seqs}}, hint="by_seq")

    def _prune_journal(self, tenant_id: str, floor: int) -> bool:
        """Keep the entry that contains the floor, which the next one names as its predecessor."""
        journal = self._database["drain_journal"]
        query = {"tenant_id": tenant_id, "last_seq": {"$lt": floor}}
        ids = [entry["_id"] for entry in journal.find(query, ["_id"]).hint("range").limit(self._batch)]
        if not ids:
            return False
        return journal.delete_many({"_id": {"$in": ids}, **query}, hint=BY_ID).deleted_count == self._batch

    def _prune_history(self, tenant_id: str) -> bool:
        """Prune the subscription sets that were last used before the oldest remaining batch was drained."""
        # The cursor first, because entries move from there to the journal.
        cursor = self._database["trigger_cursors"].find_one({"_id": tenant_id}, ["journal", "floor"]) or {}
        buffered = cursor["journal"] if isinstance(cursor.get("journal"), list) else []
        moved = self._database["drain_journal"].find_one({"tenant_id": tenant_id}, sort=[("last_seq", 1)], hint="range")
        times: list[Any] = [
            entry.get("drained_at")
            for entry in (moved, *buffered)
            if isinstance(entry, dict)
            and sequence_or_zero(entry.get("last_seq")) >= sequence_or_zero(cursor.get("floor"))
        ]
        if not times or not all(isinstance(at, datetime) for at in times):
            return False
        return self._store.part(SubscriptionHistory).prune(tenant_id, min(times), self._batch)


class StoredRun(NamedTuple):
    """A run record. `task_id` is the task that its launch has called or was merged into, or ""."""

    launch_id: str
    tenant_id: str
    task_id: str
    finished_at: datetime
    has_succeeded: bool

    @property
    def event_id(self) -> str:
        """The event of its launch."""
        return split_key(self.launch_id)[1]


class MongoRunRecords:
    """All tenants' run records. Every call can be repeated, and may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)
        self._runs = self._database[RUNS]

    def to_review(self, retentions: Mapping[str, timedelta], now: datetime, limit: int) -> Sequence[StoredRun]:
        """Return records that are older than the retention of their name, unless their review has been postponed."""
        names_by_retention = defaultdict(list)
        for name, keep in retentions.items():
            names_by_retention[keep].append(name)
        unreviewed = [
            {"review_at": None, "bot_id": {"$in": names}, "finished_at": {"$gt": EPOCH, "$lte": now - keep}}
            for keep, names in names_by_retention.items()
        ]
        postponed = {"review_at": {"$lte": now}, "finished_at": {"$gt": EPOCH, "$lte": now}}
        query = {
            "$or": [postponed, *unreviewed],
            "_id": {"$regex": rf"^{ID_PATTERN}\|"},
            "tenant_id": {"$type": "string"},
        }
        with UnlessIndexIsPending(), translated():
            found = self._runs.find(query, _FIELDS, hint="review", limit=limit, batch_size=limit + 1)
            return list(map(_stored_run, found))
        return []

    def expire_launches(self, runs: Sequence[StoredRun]) -> None:
        """Expire the launches that have called their tasks. Their run records keep them from running again."""
        query = {
            **_with_ids([run for run in runs if run.has_succeeded]),
            "state": State.DONE.value,
            "outcome": ENQUEUED,
            "key_changed": {"$ne": True},
            "consume_marked": {"$ne": True},  # If it were stored again, it would lack this mark of its removed labels.
        }
        with translated():
            self._database[EFFECTS].update_many(query, [{"$set": {"expires_at": NOW}}], hint=BY_ID)

    def postpone(self, times: Mapping[StoredRun, datetime]) -> int:
        """Set each record's next review, and return how many changed. That of a task keeps little more than its ids."""
        fields = {name: {"$cond": ["$result.task_id", "$$REMOVE", f"${name}"]} for name in _DETAILS}
        review_at = own_entry({run.launch_id: at for run, at in times.items()})
        update = [{"$set": {**fields, "review_at": review_at}}]
        with translated():
            return self._runs.update_many(_with_ids(times), update, hint=BY_ID).modified_count

    def mark_in_events(self, runs: Sequence[StoredRun]) -> None:
        """Record the successes in their events, where `finished_runs` also finds them."""
        names_by_event = defaultdict(set)
        for run in runs:
            if run.has_succeeded:
                event_key, name = split_launch_id(run.launch_id)
                names_by_event[run.tenant_id, event_key].add(name)
        event_keys = defaultdict(list)
        for (tenant_id, event_key), names in names_by_event.items():
            event_keys[tenant_id, frozenset(names)].append(event_key)
        writes = [_marking(tenant_id, keys, names) for (tenant_id, names), keys in event_keys.items()]
        if writes:
            with translated():
                self._database["board_events"].bulk_write(writes, ordered=False)

    def expire(self, runs: Sequence[StoredRun]) -> int:
        """Expire the records, delete the receipts of their merged calls, and return how many records changed."""
        merged = [run for run in runs if run.task_id != call_id_of(run.launch_id)]
        receipts = [receipt_key(call_id_of(run.launch_id)) for run in merged]
        not_run_since = {**_with_ids(runs), "finished_at": {"$lte": max(run.finished_at for run in runs)}}
        update = {"$set": {"finished_at": EPOCH}, "$unset": {"started_at": "", "review_at": ""}}
        with translated():
            if receipts:
                self._database[RESULTS].delete_many({"_id": {"$in": receipts}})
            return self._runs.update_many(not_run_since, update, hint=BY_ID).modified_count


def _stored_run(document: Mapping[str, Any]) -> StoredRun:
    return StoredRun(
        launch_id=document["_id"],
        tenant_id=document["tenant_id"],
        task_id=called_task_id(document),
        finished_at=document["finished_at"],
        has_succeeded=document.get("error") is None,
    )


def _with_ids(runs: Collection[StoredRun]) -> dict[str, Any]:
    tenant_ids = sorted({run.tenant_id for run in runs})
    return {"_id": {"$in": [run.launch_id for run in runs]}, "tenant_id": {"$in": tenant_ids}}


def _marking(tenant_id: str, event_keys: list[str], names: Collection[str]) -> UpdateMany:
    earlier = {"$cond": [{"$isArray": f"${LAUNCHED}"}, f"${LAUNCHED}", []]}
    update = [{"$set": {LAUNCHED: {"$setUnion": [earlier, {"$literal": sorted(names)}]}}}]
    return UpdateMany({"_id": {"$in": event_keys}, "tenant_id": tenant_id}, update, hint={"_id": 1})
