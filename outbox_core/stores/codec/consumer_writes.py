"""The condition and the changes of each write to a consumer document, derived from the delivery state table."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.errors import InvariantError
from outbox_core.lifecycle.states import REGISTER, CursorChange, DeliveryFence, FailureChange

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.lifecycle.consumers import Lease
    from outbox_core.lifecycle.states import DeliveryEdge

Changes: TypeAlias = dict[str, Any]
"""The fields to set. Each value is a constant, `Computed`, `FromNow` or nested `Changes`. Other fields are kept."""

Condition: TypeAlias = dict[str, Any]
"""The values that fields must have. None also matches a missing field, and NO_VALUE matches nothing."""

NO_VALUE = object()


class Computed(Enum):
    """A value that the store computes as it writes."""

    NOW = auto()
    INCREMENT = auto()
    """The stored value plus one, or 1 if it is not a number."""

    STORED_OR_ZERO = auto()


@dataclass(frozen=True, slots=True)
class FromNow:
    """The server time plus `delay`. With `keep_later`, a later stored time stays."""

    delay: timedelta
    keep_later: bool = False


DUE_NOW: Changes = {"idle_polls": 0, "next_poll_at": Computed.NOW}


def edge_condition(edge: DeliveryEdge, lease: Lease | None = None, read: int | None = None) -> Condition:
    """Return what a consumer must match to take this edge. `read` is its cursor as last read."""
    condition: Condition = {} if edge is REGISTER else {"retired_at": None}
    if edge.fence is DeliveryFence.HOLD:
        if lease is None:
            raise InvariantError(f"{edge.name} without a lease")
        # Also check the owner, because a released or revoked lease keeps its fence.
        condition |= {"fence": lease.fence, "lease_owner": lease.consumer.lease_owner}
    if edge.cursor is CursorChange.EVENT:
        # An invalid cursor cannot advance. It must be reconciled.
        condition["last_acked_sequence"] = read if read is None or read >= 0 else NO_VALUE
    return condition


def edge_changes(
    edge: DeliveryEdge, *, cursor: int | None = None, failing: Changes | None = None, **more: object
) -> Changes:
    """Return what this edge writes. `more` holds fields outside the state table."""
    changes: Changes = dict(more)
    if edge.fence is DeliveryFence.MINT:
        changes["fence"] = Computed.INCREMENT
    if edge.cursor is not CursorChange.KEEP:
        changes["last_acked_sequence"] = cursor
    if edge.failing is FailureChange.COUNT:
        changes["failing"] = failing
    elif edge.failing is FailureChange.CLEAR:
        changes["failing"] = None
    if edge.releases_lease:
        changes |= {"lease_owner": "", "lease_until": None}
    return changes
