"""Read and write limiters, the stored state of concurrency and rate limits, on MongoDB."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import split_key
from outbox_core.common.payload import stored_time
from outbox_core.engine.limits.limiters import TURN_KEPT, Limiter
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.limits.store import limiters_codec as codec
from outbox_core.engine.limits.store.idle_mongo import delete_idle
from outbox_core.engine.limits.store.lines_mongo import waking
from outbox_core.engine.limits.store.permitted_mongo import PERMITTED_FIELDS, with_undo_states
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

    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.limits.controls import Controls, Hold, Override
    from outbox_core.engine.limits.limiters import PermitRequest, Ticket, Unused, WaitingQueue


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
        ids = [permit.effect_id for permit in limiter.permits]
        query = {"_id": {"$in": ids}, "tenant_id": {"$in": list({split_key(key)[0] for key in ids})}}
        with translated():
            rows = list(self._effects.find(query, PERMITTED_FIELDS, hint=BY_ID, batch_size=len(ids) + 1)) if ids else []
        return list(with_undo_states(self._effects, rows).values())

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
