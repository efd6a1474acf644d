"""Read, write and delete limiters, the stored state of concurrency and rate limits, on MongoDB.

The reads include what decides whether the permits of some effects still count.

`delete_idle` deletes the documents of idle tenants and keys. A TTL index cannot do this, because it could delete a
limiter whose permits are still in use.
"""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import split_key, task_key
from outbox_core.common.payload import stored_count, stored_time
from outbox_core.engine.limits.lasting import LASTING_PERMIT
from outbox_core.engine.limits.limiters import IDLE_AFTER, ROW_FIELDS, TURN_KEPT, UNDO_STATE, Limiter
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.limits.quotas import limit_of
from outbox_core.engine.limits.store import limiters_codec as codec
from outbox_core.engine.limits.store.limiters_codec import IDLE_AT, adding_starts, decode_override, stored_minute
from outbox_core.engine.limits.store.lines_mongo import waking
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import LOCAL, TOLERANT, estimated_now, server_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import upserted
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.transitions_codec import NOW

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from pymongo.collection import Collection as MongoCollection
    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.limits.controls import Controls, Hold, Override
    from outbox_core.engine.limits.limiters import Permit, PermitRequest, Ticket, Unused, WaitingQueue
    from outbox_core.engine.limits.lines import Row

    Documents = MongoCollection[dict[str, Any]]

IDLE_PAGE = 500
_CHANGING = (IDLE_AT, "granted_at", "held_until", "override.at", "of_queue")
"""Every write that makes a document needed again changes one of these fields."""

_UNDO_IDS = ("kept_by", "undone_by")
ENDING_FIELDS = ("tenant_id", "state", "claim_id", "queue", *_UNDO_IDS, LASTING_PERMIT)
"""The fields of an effect that show whether its permit has ended."""

PERMITTED_FIELDS = dict.fromkeys((*ROW_FIELDS, *ENDING_FIELDS), 1)


class MongoLimiters:
    """The reads and writes of limiters, and of their overrides and holds. Calls may raise TransientError."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        latest = database.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        self._limiters = latest[codec.LIMITERS]
        self._effects = latest["trigger_effects"]

    def read(self, key: str) -> Limiter:
        """Return a limiter with the server time. One that is not stored is empty."""
        with translated():
            found = next(self._limiters.aggregate([{"$match": {"_id": key}}, {"$set": {"now": NOW}}]), None)
        return Limiter.of(found or {}, found["now"] if found else server_now(self._database))

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        """Return the effects that have the limiter's permits, including writes that are not on a majority yet."""
        return list(read_permitted(self._effects, limiter.permits, PERMITTED_FIELDS).values())

    def grant(self, requests: Mapping[str, PermitRequest]) -> Mapping[str, Limiter]:
        """Grant as much of each limiter's request as `Limiter.allows`, atomically. Returns the new states."""
        found = upserted(self._limiters, {key: codec.granting(request) for key, request in requests.items()})
        return {stored["_id"]: Limiter.of(stored, stored["granted_at"]) for stored in found}

    def set_waiting(self, queues: Mapping[str, WaitingQueue], tickets: Mapping[str, Ticket] | None = None) -> None:
        """Set how long a queue waits for its turn in some limiters, and add or replace a ticket in others.

        A queue that has never been served comes first.
        """
        updates = [UpdateOne({"_id": key}, codec.waiting_update(one)) for key, one in queues.items()]
        updates += [UpdateOne({"_id": key}, codec.ticket_update(one)) for key, one in (tickets or {}).items()]
        self._write(updates)

    def _write(self, updates: Sequence[UpdateOne | UpdateMany]) -> None:
        with translated():
            if updates:
                self._limiters.bulk_write(list(updates))

    def _waking(self, keys: Iterable[str]) -> list[UpdateMany]:
        """Return the writes that wake the lines of those limiters that belong to a tenant or key."""
        now = estimated_now(self._database)
        return [waking(key, now) for key in dict.fromkeys(keys) if codec.divided_mark(key)]

    def hold(self, key: str, length: timedelta, by: str) -> None:
        """Implement `MongoEffectStore.hold_limiter`."""
        with translated():
            self._limiters.update_one({"_id": key}, codec.holding(key, length, by), upsert=True)

    def wake(self, keys: Sequence[str]) -> None:
        """Implement `MongoEffectStore.wake_lines`."""
        update = codec.renewing_turns(estimated_now(self._database) + TURN_KEPT)
        self._write([*(UpdateOne({"_id": key}, update) for key in keys), *self._waking(keys)])

    def remaining_hold(self, key: str) -> timedelta:
        """Implement `MongoEffectStore.remaining_hold`."""
        with translated():
            found = self._limiters.find_one({"_id": key}, {"held_until": 1, "now": NOW}) or {}
        held_until = stored_time(found, "held_until")
        return max(held_until - found["now"], timedelta(0)) if held_until else timedelta(0)

    def give_back(self, unused: Sequence[Unused]) -> None:
        """Remove unused permits, refund their costs, and wake their lines. It must not be repeated after an error.

        What the rate had covered by a limiter's last grant is not refunded, because that grant may have relied on it.
        """
        updates = []
        for one in unused:
            if one.effect_ids:
                permits = {"claim_id": one.claim_id, "effect_id": {"$in": list(one.effect_ids)}}
                updates.append(UpdateOne({"_id": one.key}, {"$pull": {"permits": permits}}))
            if one.cost:
                updates.append(UpdateOne({"_id": one.key, **codec.HAS_RATE}, codec.refunding(one)))
        self._write([*updates, *self._waking(one.key for one in unused)])

    def add_cost(self, key: str, difference: float) -> None:
        """Add to what a limiter owes now, or subtract from it and wake its lines. Each call counts."""
        update = UpdateOne({"_id": key, **codec.HAS_GRANTED}, codec.adding_cost(difference))
        self._write([update, *self._waking([key] if difference < 0 else [])])

    def delete_idle(self) -> int:
        """Delete the documents of tenants and keys that have no permit, debt, hold, override or call.

        It checks one page of them, and returns the page's size.
        """
        return delete_idle(self._limiters, self._effects)

    def exempt(self, queue: str, effect_ids: Collection[str], to: str, default_queue: str = "") -> None:
        """Move those of the effects that are still pending in a limit's stored queue to one that needs no permits."""
        query = {
            "_id": {"$in": list(effect_ids)},
            "tenant_id": {"$in": list({split_key(effect_id)[0] for effect_id in effect_ids})},
            "state": State.PENDING.value,
            "queue": one_queue(queue, default_queue, with_parked=True),
        }
        update = {"$set": {"queue": to or None}, "$unset": {LINE: ""}}
        with translated():
            self._effects.update_many(query, update, hint=BY_ID)

    def controls(self) -> Controls:
        """Return the overrides and unfinished holds of whole limits, and those that `mark_divided` has not marked."""
        with translated():
            return codec.decode_controls(self._limiters.aggregate(codec.control_stages(estimated_now(self._database))))

    def controls_of(self, keys: Collection[str]) -> Controls:
        """Return the overrides and holds that apply to these limiters. A hold may have ended."""
        ids = [*keys, *codec.control_ids(keys)]
        with translated():
            found = self._limiters.find({"_id": {"$in": ids}}, ["held_until", "held_by", "override"])
            return codec.decode_controls(found.batch_size(len(ids) + 1))

    def mark_divided(self, keys: Collection[str]) -> None:
        """Give the field `limit` to the controls of these tenants' limiters, which takes them out of `controls`."""
        marks = [
            UpdateMany({"_id": {"$in": [key, codec.OPERATED + key]}}, [{"$set": codec.divided_mark(key)}])
            for key in keys
        ]
        self._write([*self._waking(keys), *marks])

    def operated(self, key: str, transaction: Transaction) -> tuple[Override | None, Hold | None]:
        """Return the override and the hold that operators have given a limiter."""
        with translated():
            found = self._limiters.find_one({"_id": codec.OPERATED + key}, session=session_of(transaction))
        return codec.decode_override(found or {}), codec.decode_hold(found or {})

    def operate(
        self,
        key: str,
        override: Override | None,
        hold: Hold | None,
        transaction: Transaction,
        key_text: str | None = None,
    ) -> None:
        """Replace the override and the hold that operators have given a limiter. This does not lock the limiter.

        `key_text` is the plain key, which is kept only as long as there is an override.
        """
        update = codec.operating(key, override, hold, key_text)
        with translated():
            self._limiters.update_one(
                {"_id": codec.OPERATED + key}, update, upsert=True, session=session_of(transaction)
            )

    def release(self, keys: Collection[str]) -> None:
        """End the holds of these limiters, whoever made them, and wake their lines."""
        ids = [*keys, *(codec.OPERATED + key for key in keys)]
        idle_at = {"$cond": [f"${codec.IDLE_AT}", NOW, "$$REMOVE"]}
        released = {"held_until": "$$REMOVE", "held_by": "$$REMOVE", codec.IDLE_AT: idle_at}
        self._write([UpdateMany({"_id": {"$in": ids}}, [{"$set": released}]), *self._waking(keys)])


def delete_idle(limiters: Documents, effects: Documents) -> int:
    """Check a page of the documents whose IDLE_AT has passed, and delete the unneeded ones. Return the page's size."""
    join = {"from": effects.name, "localField": "permits.effect_id", "foreignField": "_id", "as": "permitted"}
    pipeline: list[dict[str, Any]] = [
        {"$match": {IDLE_AT: {"$lte": estimated_now(limiters.database)}}},
        {"$limit": IDLE_PAGE},
        {"$lookup": {**join, "pipeline": [{"$project": PERMITTED_FIELDS}]}},
        {"$set": {"now": NOW}},
    ]
    with translated():
        found = list(limiters.aggregate(pipeline, batchSize=IDLE_PAGE + 1))
        rows = with_undo_states(effects, (row for document in found for row in document["permitted"]))
        idle = []
        writes = []
        for document in found:
            if update := _keeping(document, rows):
                writes.append(UpdateOne(_unchanged(document), update))
            else:
                idle.append(document)
        if idle and limiters.delete_many({"$or": list(map(_unchanged, idle))}).deleted_count:
            writes += _keeping_starts(idle)
        if writes:
            limiters.bulk_write(writes)
    return len(found)


def _keeping(document: Mapping[str, Any], rows: Mapping[str, Row]) -> dict[str, Any] | None:
    """Return the update that postpones the next check of a document that is still needed, or else None."""
    if decode_override(document):
        return {"$unset": {IDLE_AT: ""}}
    now: datetime = document["now"]
    limiter = Limiter.of(document, now)
    has_permits = any(not permit.has_ended(rows.get(permit.effect_id), now) for permit in limiter.permits)
    has_turns = limiter.tickets or any(map(limiter.is_waiting, limiter.queues))
    owes = limiter.rate and limiter.owed_now
    if has_permits or has_turns or owes or limiter.held_until > now:
        return {"$set": {IDLE_AT: max(now + IDLE_AFTER, limiter.held_until)}}
    return None


def _unchanged(document: Mapping[str, Any]) -> dict[str, Any]:
    values = {**document, "override.at": None}
    return {"_id": document["_id"], **{name: {"$eq": values.get(name)} for name in _CHANGING}}


def _keeping_starts(deleted: Sequence[Mapping[str, Any]]) -> list[UpdateOne]:
    """Return the writes that add the recent starts of deleted limiters to those of their whole limits."""
    starts: Counter[tuple[str, int]] = Counter()
    for document in deleted:
        limit = limit_of(str(document["_id"]))
        minute = stored_minute(document)
        starts[limit, minute] += stored_count(document, "starts")
        starts[limit, minute - 1] += stored_count(document, "earlier_starts")
    return [
        UpdateOne({"_id": limit}, adding_starts(minute, count), upsert=True)
        for (limit, minute), count in sorted(starts.items())
        if count
    ]


def read_permitted(
    effects: MongoCollection[dict[str, Any]], permits: Iterable[Permit], fields: Iterable[str]
) -> dict[str, Row]:
    """Read the effects that have these permits, and return them by id."""
    ids = [permit.effect_id for permit in permits]
    query = {"_id": {"$in": ids}, "tenant_id": {"$in": list({split_key(key)[0] for key in ids})}}
    with translated():
        rows = list(effects.find(query, list(fields), hint=BY_ID, batch_size=len(ids) + 1)) if ids else []
    return with_undo_states(effects, rows)


def with_undo_states(effects: MongoCollection[dict[str, Any]], permitted: Iterable[Row]) -> dict[str, Row]:
    """Return the effects by id. If any with a lasting permit was undone, one more read adds their UNDO_STATE.

    Only an undo that has the same permit counts. A failed call without undos is marked as undone by its caller's.
    """
    rows = {row["_id"]: row for row in permitted}
    undone = [
        (row, task_key(row["tenant_id"], str(row[name])))
        for row in rows.values()
        for name in _UNDO_IDS
        if row.get(name) and LASTING_PERMIT in row
    ]
    if not undone:
        return rows
    ids = [undo_id for _row, undo_id in undone]
    query = {"_id": {"$in": ids}, "tenant_id": {"$in": list({row["tenant_id"] for row, _undo_id in undone})}}
    with translated():
        found = effects.find(query, ["state", LASTING_PERMIT], hint=BY_ID, batch_size=len(ids) + 1)
        undos = {undo["_id"]: undo for undo in found}
    for row, undo_id in undone:
        undo = undos.get(undo_id, {})
        if undo.get(LASTING_PERMIT) == row[LASTING_PERMIT]:
            rows[row["_id"]] = {**row, UNDO_STATE: undo.get("state")}
    return rows
