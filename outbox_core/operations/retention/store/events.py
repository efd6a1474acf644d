"""Prune a tenant's old events, journal entries and subscription history.

The cursor's `floor` is raised before anything at or below it is deleted, so a crash leaves only extra documents. Events
that an unfinished effect needs stay below the floor, and each pass checks them again.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import dead_event_key, is_id, join_key, split_key
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.tasks.store.chord_bodies import chords_to_review
from outbox_core.operations.tasks.store.expiring import remove_erased_progress, tasks_to_review
from outbox_core.subscriptions.store.subscriptions import SubscriptionHistory
from outbox_core.telemetry.metrics import sequence_or_zero

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

_TOMBSTONE_AGE = timedelta(days=1)
"""A tombstone refuses a stalled writer's late insert, so a shorter retention keeps it."""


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
