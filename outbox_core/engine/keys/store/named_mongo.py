"""Put calls by name and relayed calls in their places, if later calls were stored with their keys first.

See `named.py` and `running/order.py`.
"""

from __future__ import annotations

from bisect import bisect_left
from datetime import datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.payload import stored_count, stored_text, stored_time
from outbox_core.engine.keys.named import AWAITS_RELAY, CALLED_AT, NAMED, OlderCalls
from outbox_core.engine.keys.store.named_codec import LACKS_KEYS, NAMED_POSITION, keys_update
from outbox_core.engine.keys.store.staged_mongo import first_batch
from outbox_core.engine.keys.store.unique_keys_mongo import UNIQUE_KEYS, stored_receipts
from outbox_core.engine.limits.lasting import LASTING_PERMIT
from outbox_core.engine.model.order import EPOCH, in_ms
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, TransitionValues
from outbox_core.engine.model.states import BLOCK, PASS_OVER, REROUTE, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.joins import aggregate_given
from outbox_core.engine.store.transitions_codec import edge_filter, edge_update

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.store.protocols import CallKeys

_BATCH = 200
_CLOCK_ERROR = timedelta(milliseconds=2)
"""The tolerance in comparing calls' times. A sender's estimate of the server time is early by up to a round trip."""


class NamedCalls(EffectCollections):
    """The methods for calls that get their places late."""

    def without_keys(
        self, names: Collection[str], skipped_ids: Collection[str], spared_workers: Collection[str], before: int = 0
    ) -> Sequence[StoredEffect]:
        """Return the first calls by name of the tasks in `names` that still lack their keys.

        The calls in `skipped_ids` are omitted, and so are the calls that one of `spared_workers` has claimed. If
        `before` is set, so are the calls from that position on.
        """
        query = {**self._lacks_keys(spared_workers, before), "bot_id": {"$in": list(names)}}
        query["_id"] = {"$nin": list(skipped_ids)}
        # A claim can find a call that is not on a majority yet.
        effects = self._effects.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        in_order = [(NAMED_POSITION, 1), ("_id", 1)]
        # There is no hint, because the index is missing until the schema is applied.
        with translated(), effects.find(query, sort=in_order, limit=_BATCH, batch_size=_BATCH) as found:
            return list(map(StoredEffect, first_batch(found, _BATCH).documents))

    def give_keys(self, calls: Sequence[tuple[StoredEffect, CallKeys]], spared_workers: Collection[str]) -> None:
        """Store the keys of calls by name, in order, so that the calls wait for them. Their claims end.

        A call is skipped if it already has its keys, or if one of `spared_workers` has claimed it.

        Give the calls their keys in order, so that no crash or concurrent worker lets one overtake another.
        """
        lacks_keys = self._lacks_keys(spared_workers)
        writes = [
            UpdateOne({"_id": call.effect_id, **lacks_keys}, keys_update(call, keys), hint=BY_ID)
            for call, keys in calls
        ]
        if writes:
            with translated():
                self._effects.bulk_write(writes, ordered=True)

    def older_calls(self, key: str, position: int, names: Collection[str]) -> OlderCalls:
        """Look for calls before a position that wait for an ordering key, or are of `names` and lack their keys.

        Read the blocked calls last, so that a call is found even if another worker is giving it the key.
        """
        reads = {
            NAMED_POSITION: {**self._lacks_keys((), position), "bot_id": {"$in": list(names)}},
            "position": {**self._blocked(key), "position": {"$lt": position}},
        }
        first = [{"$limit": 1}, {"$project": {"_id": 1}}]
        stages = [
            {"$lookup": {"from": EFFECTS, "pipeline": [{"$match": query}, {"$sort": {field: 1}}, *first], "as": field}}
            for field, query in reads.items()
        ]
        with translated():
            (found,) = aggregate_given(self._database.with_options(read_concern=LOCAL), {"$literal": [{}]}, stages)
        return OlderCalls(lack_keys=bool(found[NAMED_POSITION]), are_blocked=bool(found["position"]))

    def put_back(self, claim: Claim, effect_id: str, delay: timedelta = timedelta(0), *, frees_key: bool) -> bool:
        """End the claim of a call that has not started, and its lasting permit. Returns False if it is revoked or lost.

        With `frees_key`, the call waits for its ordering key again, at the same position, and no longer for the relay.
        """
        edge = BLOCK if frees_key else PASS_OVER if delay else REROUTE
        # The call that goes ahead may need its lasting permit.
        fields: dict[str, Any] = {
            "queue": {"$ifNull": [f"${LASTING_PERMIT}.queue", "$queue"]},
            LASTING_PERMIT: {"$ifNull": [f"${LASTING_PERMIT}.claim_id", f"${LASTING_PERMIT}"]},
        }
        if frees_key:
            fields |= {"key_held": "$$REMOVE", "key_changed": True, AWAITS_RELAY: "$$REMOVE"}
        query = {**edge_filter(edge, self._tenant, [effect_id], claim.claim_id), "revoked": {"$ne": True}}
        return self._update(query, [*edge_update(edge, TransitionValues(duration=delay)), {"$set": fields}])

    def place_relayed(self, key: str, holder_id: str, until: datetime) -> None:
        """Move an ordering key's relayed calls ahead of the later calls that have waited for the relay.

        All calls that were made before `until` must have been relayed. Blocked calls up to then stop waiting for that.

        Move the calls from the front and clear the marks last, so that the next claim continues after a crash.
        """
        fields = ["position", CALLED_AT, AWAITS_RELAY]
        options: dict[str, Any] = {"sort": [("position", 1), ("_id", 1)], "hint": "ordered", "batch_size": 10_000}
        blocked = self._find(EFFECTS, self._blocked(key), fields, latest=True, **options)
        holder = self._read({"_id": holder_id, "tenant_id": self._tenant}, fields)
        own = {"tenant_id": self._tenant, "ordering_key": key}
        writes: list[UpdateOne | UpdateMany] = [
            UpdateOne({"_id": effect_id, **own}, {"$set": {"position": position}}, hint=BY_ID)
            for effect_id, position in _new_positions([*holder, *blocked], until)
        ]
        caught_up = {**self._blocked(key), AWAITS_RELAY: {"$lte": until}}
        writes.append(UpdateMany(caught_up, {"$unset": {AWAITS_RELAY: ""}}, hint="ordered"))
        with translated():
            self._effects.bulk_write(writes, ordered=True)

    def overtaking_call(self, effect_id: str, key: str) -> str | None:
        """Return the message of a later debounced call that started before a named or relayed one got the key."""
        of_key = {"_id": join_key(self._tenant, key), "tenant_id": self._tenant}
        found = self._find(UNIQUE_KEYS, of_key, ["receipts"], hint=BY_ID)
        in_order = (task_key(self._tenant, task_id) for one in found for _write_id, task_id in stored_receipts(one))
        ids = set(takewhile(lambda one: one != effect_id, in_order))
        if not ids:
            return None
        query = {"_id": {"$in": [effect_id, *ids]}, "tenant_id": self._tenant, "debounce_key": key}
        query |= {"claims": {"$gt": 0}, "revoked": {"$ne": True}, "outcome": {"$nin": list(CANCELLED_OUTCOMES)}}
        tasks = {one["_id"]: one for one in self._read(query, ["created_at", CALLED_AT, AWAITS_RELAY, NAMED])}
        own = tasks.get(effect_id)
        if own is None:
            return None
        # A relayed call can only have been overtaken by one whose sender could not ask PostgreSQL.
        newest = max((one for one in tasks.values() if NAMED in own or AWAITS_RELAY in one), key=_called, default=own)
        if _called(newest) <= _called(own) + _CLOCK_ERROR:
            return None
        return next((stored_text(one, "message") for one in self._read({**query, "_id": newest["_id"]}, None)), None)

    def _blocked(self, key: str) -> dict[str, Any]:
        return {"tenant_id": self._tenant, "ordering_key": key, "state": State.BLOCKED.value}

    def _lacks_keys(self, spared_workers: Collection[str], before: int = 0) -> dict[str, Any]:
        """Return the filter for calls that lack keys and are not revoked, suspended or claimed by a spared worker."""
        may_be_running = {"state": State.CLAIMED.value, "claimed_by": {"$in": list(spared_workers)}}
        is_suspended = {"waits_for": {"$exists": True}}
        return {
            "tenant_id": self._tenant,
            **LACKS_KEYS,
            **({NAMED_POSITION: {"$gt": 0, "$lt": before}} if before else {}),
            "revoked": {"$ne": True},
            "$nor": [may_be_running, is_suspended],
        }


def _new_positions(calls: Sequence[Mapping[str, Any]], until: datetime) -> list[tuple[str, int]]:
    """Return the ids and the new positions of the calls that must move forward, from the front.

    A relayed call goes just ahead of the first call that has waited for the relay, and is not from an earlier
    millisecond. Its time errs early, so it passes no others, and those move forward if it needs the room.
    """
    stored = sorted(calls, key=lambda call: stored_count(call, "position"))
    marked = [index for index, call in enumerate(stored) if AWAITS_RELAY in call]
    positions = [stored_count(call, "position") for call in stored]
    places = list(range(len(stored)))
    place = 0
    for index, call in enumerate(stored):
        if (called := stored_time(call, CALLED_AT)) and called <= until:
            later = bisect_left(marked, in_ms(called) * 1000, key=positions.__getitem__)
            if later < len(marked):  # Relayed calls keep their order, whatever their times.
                place = max(marked[later], place)
                places[index] = min(place, index)
    moves = []
    position = max(positions, default=0) + 1
    for index in sorted(range(len(stored)), key=lambda one: (places[one], places[one] == one, one), reverse=True):
        position = min(positions[index], position - 1)
        if position != positions[index]:
            moves.append((stored[index]["_id"], position))
    return moves[::-1]


def _called(task: Mapping[str, Any]) -> datetime:
    """Return the time of the call whose arguments a debounced task has."""
    return stored_time(task, CALLED_AT if CALLED_AT in task else "created_at") or EPOCH
