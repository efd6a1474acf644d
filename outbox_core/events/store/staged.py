"""The staged events of one or several tenants on MongoDB."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo import UpdateOne
from pymongo.read_concern import ReadConcern

from outbox_core.common.ids import require_own
from outbox_core.common.limits import BLOCKED_WRITE_TIME
from outbox_core.common.payload import stored_text
from outbox_core.engine.keys.staged import EVENTS_KEY
from outbox_core.engine.keys.store.staged_mongo import first_batch, next_positions, relayed_update, unstage_update
from outbox_core.engine.model.states import RELAY_STAGED, UNSTAGE, State
from outbox_core.engine.mongo.client import LINEARIZABLE, LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_all, insert_in_order
from outbox_core.engine.mongo.transactions import collection_in, session_of, take_snapshot
from outbox_core.engine.store.effects_codec import EFFECTS, task_document
from outbox_core.engine.store.transitions_codec import NOW, edge_filter
from outbox_core.errors import InvalidInputError, InvariantError
from outbox_core.events.store.codec import decode_allocation, encode_event
from outbox_core.events.store.log import MOVED, aggregate_hinted, allocating, update_counter
from outbox_core.events.store.model import Allocation, StagedEvent, Stop

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.store import Group, Tenant
    from outbox_core.events.model import Event

_SNAPSHOT = ReadConcern("snapshot")
"""Another read could see a transaction's second event without its first, if that commits during the scan."""

_RESERVATIONS = 8
"""A counter remembers this many grouped allocations, each until its worker has read it back."""

_FIELDS = dict.fromkeys(("tenant_id", "message", "created_at"), 1)


class MongoStagedEvents:
    """The staged events of one tenant or several. Any call may raise TransientError and still have taken effect."""

    def __init__(self, handle: Tenant | Group) -> None:
        self._tenant_ids = handle.tenant_ids
        self._tenants = {"$in": list(handle.tenant_ids)}
        self._entropy = handle.store.entropy
        self._effects = handle.database.get_collection(EFFECTS, codec_options=TOLERANT)
        self._sequences = handle.database["event_sequences"]
        self._events = handle.database["board_events"]

    def add(self, calls: Sequence[NewTask], transaction: Transaction | None = None) -> None:
        """Insert the calls that hold the first tenant's events, after all that have committed. Safe to repeat.

        Their positions are allocated outside the transaction, so it conflicts with no other.
        """
        tenant_id = self._tenant_ids[0]
        for call in calls:
            require_own(tenant_id, call.tenant_id, "an event")
        take_snapshot(transaction)
        fields = {
            "tenant_id": tenant_id,
            "last_seq": {"$ifNull": ["$last_seq", 0]},
            "staged": next_positions("$staged", len(calls)),
            "staged_at": NOW,
        }
        counter = update_counter(self._sequences, tenant_id, fields)
        positions = range(counter["staged"] - len(calls), counter["staged"])
        now = counter["staged_at"]
        documents = [task_document(call, now, {}, position) for call, position in zip(calls, positions, strict=True)]
        if transaction is None:
            rejections = insert_in_order(self._effects, documents)
        else:
            rejections = insert_all(collection_in(transaction, self._effects), documents, session_of(transaction))
        for rejection in rejections:
            if rejection.code != DUPLICATE_KEY:
                raise InvalidInputError(f"an event cannot be stored: {rejection.reason}")

    def exist(self, *, to_move: bool = False) -> bool:
        """Return whether a committed event is staged. With `to_move`, wait until `waiting` can see all of those."""
        pipeline: list[dict[str, Any]] = [{"$match": self._blocked()}, {"$limit": 1}, {"$project": {"_id": 1}}]
        found = aggregate_hinted(self._effects.with_options(read_concern=LOCAL), pipeline, "ordered")
        if found and to_move:  # The snapshot that `waiting` reads has only what a majority is known to have.
            query = {"_id": found[0]["_id"], "tenant_id": self._tenants}
            with translated():
                self._effects.with_options(read_concern=LINEARIZABLE).find_one(query, ["_id"])
        return bool(found)

    def waiting(self, limit: int) -> tuple[Sequence[StagedEvent], Sequence[str]]:
        """Return about `limit` events, the first of each tenant in order, and the tenants that may have more."""
        pipeline: list[dict[str, Any]] = [
            {"$match": self._blocked()},
            {"$sort": {"tenant_id": 1, "ordering_key": 1, "position": 1}},
            {"$limit": limit},
            {"$project": _FIELDS},
        ]
        effects = self._effects.with_options(read_concern=_SNAPSHOT)
        with translated():
            found = list(effects.aggregate(pipeline, hint="ordered", batchSize=limit + 1))
        taken, is_complete = first_batch(found, limit)
        more = [] if is_complete else [one for one in self._tenant_ids if one >= taken[-1]["tenant_id"]]
        return [staged_event(one) for one in taken], more

    def _require_own(self, tenant_ids: Iterable[str]) -> None:
        for tenant_id in set(tenant_ids).difference(self._tenant_ids):
            require_own(self._tenant_ids[0], tenant_id, "an event")

    def _blocked(self) -> dict[str, Any]:
        return {"tenant_id": self._tenants, "ordering_key": EVENTS_KEY.name, "state": State.BLOCKED.value}

    def allocate(self, counts: Mapping[str, int]) -> Mapping[str, Allocation]:
        """Like `MongoEventLog.allocate`, for each tenant. One whose numbers are not known afterwards is left out."""
        self._require_own(counts)
        if len(counts) > 1:
            return self._allocate_together(counts)
        ((tenant_id, count),) = counts.items()
        counter = update_counter(self._sequences, tenant_id, allocating(tenant_id, count, MOVED))
        return {tenant_id: decode_allocation(tenant_id, counter, count)}

    def _allocate_together(self, counts: Mapping[str, int]) -> dict[str, Allocation]:
        """A bulk write returns no documents, so each counter notes how far this allocation has reached."""
        token = self._entropy.token()
        reservations = {"$concatArrays": [{"$ifNull": ["$reserved", []]}, [[{"$literal": token}, "$last_seq"]]]}
        noting = {"$set": {"reserved": {"$slice": [reservations, -_RESERVATIONS]}}}
        writes = [
            UpdateOne({"_id": tenant_id}, [{"$set": allocating(tenant_id, count, MOVED)}, noting], upsert=True)
            for tenant_id, count in counts.items()
        ]
        with translated():
            self._sequences.bulk_write(writes, ordered=False)
            # A new primary's majority snapshot may be older than the write.
            counters = list(self._sequences.with_options(read_concern=LOCAL).find({"_id": {"$in": list(counts)}}))
        allocations = {}
        for counter in counters:
            tenant_id = counter["_id"]
            own = {**counter, "last_seq": dict(counter.get("reserved", ())).get(token), "was_undrained": False}
            with suppress(InvariantError):  # The tenant is tried again, and its own allocation reports any damage.
                allocations[tenant_id] = decode_allocation(tenant_id, own, counts[tenant_id])
        return allocations

    def insert(self, events: Sequence[Event]) -> Sequence[Stop]:
        """Store each tenant's events in the log in order, up to the first that is rejected."""
        self._require_own(event.tenant_id for event in events)
        stops = []
        remaining = list(events)
        while remaining:
            documents = [encode_event(event.tenant_id, event) for event in remaining]
            with pymongo.timeout(BLOCKED_WRITE_TIME.total_seconds()):
                rejections = insert_all(self._events, documents, ordered=True)
            if not rejections:
                break
            rejected, *later = remaining[rejections[0].index :]
            stops.append(Stop(rejected, is_refused=rejections[0].code != DUPLICATE_KEY))
            remaining = [event for event in later if event.tenant_id != rejected.tenant_id]
        return stops

    def end(self, effect_ids: Sequence[str]) -> None:
        """Mark the effects as done, and remove their content. One that a worker has claimed is left to it."""
        if effect_ids:
            query = edge_filter(RELAY_STAGED, self._tenants, effect_ids)
            with translated(), pymongo.timeout(BLOCKED_WRITE_TIME.total_seconds()):
                self._effects.update_many(query, relayed_update(has_own_key=False), hint=BY_ID)

    def set_aside(self, effect_id: str) -> None:
        """Make an effect an ordinary task, for which no later event waits."""
        with translated():
            self._effects.update_one(edge_filter(UNSTAGE, self._tenants, [effect_id]), unstage_update(), hint=BY_ID)


def staged_event(effect: Mapping[str, Any]) -> StagedEvent:
    """Read the effect that holds an event."""
    created_at = effect.get("created_at")
    published_at = created_at if isinstance(created_at, datetime) else None
    return StagedEvent(effect["_id"], effect["tenant_id"], stored_text(effect, "message"), published_at)
