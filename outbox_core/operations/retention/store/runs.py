"""End the retention of run records and their launches. A worker's role cannot delete either, so TTL indexes do."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany

from outbox_core.common.ids import ID_PATTERN
from outbox_core.engine.keys.unique import receipt_key
from outbox_core.engine.model.matches import call_id_of
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.outcomes import ENQUEUED
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.features import UnlessIndexIsPending
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.engine.store.results_codec import RESULTS
from outbox_core.engine.store.runs_codec import LAUNCHED, split_launch_id
from outbox_core.engine.store.transitions_codec import NOW, own_entry
from outbox_core.operations.events.store.search import called_task_id
from outbox_core.operations.retention.run_records import StoredRun

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.store.store import Store

_FIELDS = ["tenant_id", "finished_at", "result.task_id", "error"]
_DETAILS = ("args", "claims", "claim_id", "claimed_by", "started_at", "result_dropped", "error")
"""Without `claims`, no later claim can replace the record, so a launch that is stored again cannot commit a call."""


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
