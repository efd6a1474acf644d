"""Filters and updates for lifecycle_consumer_cursors, derived from the edges of the delivery state machine."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.errors import InvariantError
from outbox_core.lifecycle.states import CursorChange, DeliveryEdge, DeliveryFence, FailureChange
from outbox_core.stores.mongo.effects.transitions import NOW

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.lifecycle.consumers import Lease

STANDING: dict[str, Any] = {"retired_at": None}
"""Matches null and a missing field alike."""

ACTIVE: dict[str, Any] = {"retired_at": None, "paused_at": None}
"""Matches consumers that can be polled. The `due` index contains only these."""

RUNNING: dict[str, Any] = {**ACTIVE, "stopped_for": {"$in": ["", None]}}


def edge_filter(
    edge: DeliveryEdge, tenant_id: str, key: str, lease: Lease | None = None, read: int | None = None
) -> dict[str, Any]:
    """Return a filter that matches the consumer only if it can take this edge."""
    query: dict[str, Any] = {"_id": key, "tenant_id": tenant_id}
    if edge.name != "register":
        query |= STANDING
    if edge.fence is DeliveryFence.HOLD:
        if lease is None:
            raise InvariantError(f"{edge.name} without a lease")
        # Also check the owner, because a released or revoked lease keeps its fence.
        query |= {"fence": lease.fence, "lease_owner": lease.consumer.lease_owner}
    if edge.cursor is CursorChange.EVENT:
        # An invalid cursor cannot advance. It must be reconciled.
        query["last_acked_sequence"] = read if read is None or read >= 0 else {"$in": []}
    return query


def edge_update(
    edge: DeliveryEdge,
    *,
    number: int | None = None,
    failing: dict[str, Any] | None = None,
    **more: Any,  # noqa: ANN401 - aggregation expressions
) -> list[dict[str, Any]]:
    """Return an edge's update pipeline. `more` holds fields outside the state machine.

    Unknown fields are preserved (O08).
    """
    fields: dict[str, Any] = {"updated_at": NOW, **more}
    if edge.fence is DeliveryFence.MINT:
        fields["fence"] = plus_one("fence")
    if edge.cursor is not CursorChange.KEEP:
        fields["last_acked_sequence"] = number
    if edge.failing is FailureChange.COUNT:
        fields["failing"] = failing
    elif edge.failing is FailureChange.CLEAR:
        fields["failing"] = None
    if edge.voids:
        fields |= {"lease_owner": "", "lease_until": None}
    return [{"$set": fields}]


def ahead(duration: timedelta) -> dict[str, Any]:
    """Return an expression for the server time plus `duration`."""
    return {"$add": [NOW, int(duration.total_seconds() * 1_000)]}


def literal(text: str) -> dict[str, Any]:
    """Wrap a string so that a pipeline does not read a leading $ as a field path."""
    return {"$literal": text}


def plus_one(field: str) -> dict[str, Any]:
    """Increment a counter, resetting it first if it is not numeric."""
    return {"$add": [{"$cond": [{"$isNumber": f"${field}"}, f"${field}", 0]}, 1]}


def lease_expired(reach: timedelta) -> dict[str, Any]:
    """Return a condition that matches a missing, expired or invalid lease.

    A lease that ends more than `reach` ahead is invalid: it was written before the server clock moved backward.
    """
    until = "$lease_until"
    return {
        "$or": [
            {"$ne": [{"$type": until}, "date"]},
            {"$lte": [until, NOW]},
            {"$gt": [until, ahead(reach)]},
        ]
    }
