"""The filters and updates of consumers, derived from the delivery state table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import InvariantError
from outbox_core.observers.consumers import Lease, LetterState
from outbox_core.observers.states import (
    REGISTER,
    CursorChange,
    DeliveryFence,
    FailureChange,
)

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.observers.consumers import Lease
    from outbox_core.observers.states import DeliveryEdge


OPEN_STATES = [LetterState.UNRESOLVED.value, LetterState.REPLAYING.value]

DUE_NOW: dict[str, Any] = {"idle_polls": 0, "next_poll_at": NOW}

Filter: TypeAlias = dict[str, Any]
Pipeline: TypeAlias = list[dict[str, Any]]


def edge_filter(edge: DeliveryEdge, lease: Lease | None = None, read: int | None = None) -> Filter:
    """Return what a consumer must match to take this edge. `read` is its cursor as last read."""
    query: Filter = {} if edge is REGISTER else {"retired_at": None}
    if edge.fence is DeliveryFence.HOLD:
        if lease is None:
            raise InvariantError(f"{edge.name} without a lease")
        # Also check the owner, because a released or revoked lease keeps its fence.
        query |= {"fence": lease.fence, "lease_owner": lease.consumer.lease_owner}
    if edge.cursor is CursorChange.EVENT:
        # An invalid cursor cannot advance. It must be reconciled.
        query["last_acked_sequence"] = read if read is None or read >= 0 else {"$in": []}
    return query


def edge_update(edge: DeliveryEdge, *, cursor: int | None = None, failing: object = None, **more: object) -> Pipeline:
    """Return an edge's update pipeline. `more` holds expressions for fields outside the state table."""
    fields = dict(more)
    if edge.fence is DeliveryFence.MINT:
        fields["fence"] = plus_one("fence")
    if edge.cursor is not CursorChange.KEEP:
        fields["last_acked_sequence"] = cursor
    if edge.failing is FailureChange.COUNT:
        fields["failing"] = failing
    elif edge.failing is FailureChange.CLEAR:
        fields["failing"] = None
    if edge.releases_lease:
        fields |= {"lease_owner": "", "lease_until": None}
    return setting(**fields)


def setting(**expressions: object) -> Pipeline:
    """Return a pipeline that sets these fields and `updated_at`. Other fields, even unknown ones, are kept."""
    return [{"$set": {"updated_at": NOW, **expressions}}]


def literal(text: str) -> dict[str, Any]:
    """Wrap a string so that a pipeline does not read a leading $ as a field path."""
    return {"$literal": text}


def plus_one(field: str) -> dict[str, Any]:
    """Increment a counter, resetting it first if it is not numeric."""
    return {"$add": [{"$cond": [{"$isNumber": f"${field}"}, f"${field}", 0]}, 1]}


def from_now(duration: timedelta) -> dict[str, Any]:
    """Return an expression for the server time plus `duration`."""
    return {"$add": [NOW, int(duration.total_seconds() * 1_000)]}
