"""A tenant's slots. Slice slots are stored in tenant_slots, and the drain slot on the cursor document."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import ReturnDocument, UpdateOne
from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from outbox_core.adapters.mongo.errors import translated
from outbox_core.adapters.mongo.inserts import write_unless_duplicate
from outbox_core.ports.slots import AnyLane, Lane

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import timedelta

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.domain.limits import Limits
    from outbox_core.ports.runtime import Entropy

_CHUNK = 1_000
PAUSED = {"$eq": [{"$type": "$paused_at"}, "date"]}
"""Whether the tenant is paused. The marker is in the slots' document, so the check needs no extra read."""

_PRIMARY_ACK, _LOCAL = WriteConcern(w=1), ReadConcern("local")
"""Slots do not need majority writes: one that is rolled back in a failover only expires early."""


class MongoSlots:
    """Implements ports.slots.Slots."""

    def __init__(self, database: Database[dict[str, Any]], tenant_id: str, limits: Limits, entropy: Entropy) -> None:
        self._tenant = tenant_id
        self._limits = limits
        self._entropy = entropy
        self._database = database

    def take(self, lane: AnyLane, hold: timedelta) -> str | None:
        """See the port."""
        token = self._entropy.token()
        with translated():
            found = slots_of(self._database, lane).find_one_and_update(
                {"_id": self._tenant},
                acquire_update(self._tenant, lane, token, hold, self._limits),
                upsert=True,
                return_document=ReturnDocument.AFTER,
            )
        return token if holds(found, lane, token) else None

    def rotate(self, lane: AnyLane, token: str, hold: timedelta) -> str | None:
        """See the port."""
        new_token = self._entropy.token()
        found = self._replace(lane, token, new_token, hold)
        return new_token if holds(found, lane, new_token) else None

    def extend(self, lane: AnyLane, token: str, hold: timedelta) -> bool:
        """See the port."""
        return holds(self._replace(lane, token, token, hold), lane, token)

    def give_back(self, lane: AnyLane, token: str) -> bool:
        """See the port."""
        with translated():
            before = slots_of(self._database, lane).find_one_and_update(
                {"_id": self._tenant, f"{lane.value}.token": token},
                {"$pull": {lane.value: {"token": token}}},
                return_document=ReturnDocument.BEFORE,
            )
        slots = None if before is None else before[lane.value]
        return isinstance(slots, list) and len(slots) >= _cap(lane, self._limits)

    def _replace(self, lane: AnyLane, token: str, new_token: str, hold: timedelta) -> dict[str, Any] | None:
        with translated():
            return slots_of(self._database, lane).find_one_and_update(
                {"_id": self._tenant, f"{lane.value}.token": token},
                replacement(lane, token, new_token, hold, self._limits),
                return_document=ReturnDocument.AFTER,
            )


def slots_of(database: Database[dict[str, Any]], lane: AnyLane) -> Collection[dict[str, Any]]:
    """Return the collection that stores a lane's slots."""
    name = "trigger_cursors" if lane is Lane.DRAIN else "tenant_slots"
    return database.get_collection(name, write_concern=_PRIMARY_ACK, read_concern=_LOCAL)


def take_slots(
    database: Database[dict[str, Any]],
    lane: AnyLane,
    tenants: Sequence[str],
    hold: timedelta,
    limits: Limits,
    token: str,
) -> Mapping[str, str]:
    """Acquire one free slot per tenant under a shared token, in two commands per 1,000 tenants."""
    slots = slots_of(database, lane)
    taken: dict[str, str] = {}
    for start in range(0, len(tenants), _CHUNK):
        chunk = tenants[start : start + _CHUNK]
        writes = [
            UpdateOne({"_id": tenant}, acquire_update(tenant, lane, token, hold, limits), upsert=True)
            for tenant in chunk
        ]
        # A duplicate key means that a concurrent dispatch acquired the tenant's first slot.
        write_unless_duplicate(slots, writes)
        with translated():
            found = slots.find({"_id": {"$in": list(chunk)}, f"{lane.value}.token": token}, {"_id": 1})
            taken |= {document["_id"]: token for document in found}
    return taken


def acquire_update(tenant_id: str, lane: AnyLane, token: str, hold: timedelta, limits: Limits) -> list[dict[str, Any]]:
    """Return the update that acquires a slot under `token` if one is free and the tenant is not paused."""
    free = {"$lt": [{"$size": f"${lane.value}"}, _cap(lane, limits)]} if hold else True
    return [
        {
            "$set": {
                "tenant_id": {"$literal": tenant_id},
                lane.value: _live(lane, limits.longest_hold + limits.op_timeout),
            }
        },
        {
            "$set": {
                lane.value: {
                    "$cond": [
                        {"$and": [free, {"$not": [PAUSED]}]},
                        {"$concatArrays": [f"${lane.value}", [_slot(token, hold)]]},
                        f"${lane.value}",
                    ]
                }
            }
        },
    ]


def replacement(lane: AnyLane, token: str, fresh: str, hold: timedelta, limits: Limits) -> list[dict[str, Any]]:
    """Return the update that renews a held slot under a new token.

    If the tenant is paused, the slot is released instead, so that it is available on resume.
    """
    live, has_token = (
        _live(lane, limits.longest_hold + limits.op_timeout),
        {"$eq": ["$$slot.token", {"$literal": token}]},
    )
    renewed = {"$map": {"input": live, "as": "slot", "in": {"$cond": [has_token, _slot(fresh, hold), "$$slot"]}}}
    others = {"$filter": {"input": live, "as": "slot", "cond": {"$not": [has_token]}}}
    return [{"$set": {lane.value: {"$cond": [PAUSED, others, renewed]}}}]


def unavailable(lane: AnyLane, limits: Limits) -> dict[str, Any]:
    """Return an expression for whether the tenant is paused or has no free slot."""
    live = _live(lane, limits.longest_hold + limits.op_timeout)
    return {"$or": [PAUSED, {"$gte": [{"$size": live}, _cap(lane, limits)]}]}


def _cap(lane: AnyLane, limits: Limits) -> int:
    return 1 if lane is Lane.DRAIN else limits.slice_slots


def _live(lane: AnyLane, reach: timedelta) -> dict[str, Any]:
    """Select unexpired slots that end within `reach`, in case the server clock moved backward.

    $$NOW is the command's start time, so a delayed command can see valid slots that exceed the longest hold by up to
    the duration of a command.
    """
    field = f"${lane.value}"
    return {
        "$filter": {
            "input": {"$cond": [{"$isArray": field}, field, []]},
            "as": "slot",
            "cond": {"$and": [{"$gt": ["$$slot.until", "$$NOW"]}, {"$lte": ["$$slot.until", _ahead(reach)]}]},
        }
    }


def _slot(token: str, hold: timedelta) -> dict[str, Any]:
    return {"token": {"$literal": token}, "until": _ahead(hold)}


def _ahead(duration: timedelta) -> dict[str, Any]:
    return {"$add": ["$$NOW", int(duration.total_seconds() * 1000)]}


def holds(document: Mapping[str, Any] | None, lane: AnyLane, token: str) -> bool:
    """Return whether `token` holds a slot. A malformed slot has no holder and expires normally."""
    slots = None if document is None else document.get(lane.value)
    return isinstance(slots, list) and any(isinstance(slot, dict) and slot.get("token") == token for slot in slots)
