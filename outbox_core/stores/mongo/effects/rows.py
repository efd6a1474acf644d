"""Base class of the effect outbox: collections, index hint and fenced update."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from outbox_core.effects.states import LIVE, State
from outbox_core.stores.mongo.effects.transitions import edge_filter, edge_update
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.effects.model import Claim
    from outbox_core.effects.outcomes import TransitionValues
    from outbox_core.effects.states import Edge


BY_ID = [("_id", 1)]
"""Hint for all writes by id. Without it, the planner picks the `live` index and scans every live effect."""

CLAIM_ORDER = [("rank", 1), ("not_before", 1)]
LIVE_STATES = [state.value for state in LIVE]
STATE_INDEX = {
    **dict.fromkeys(LIVE, "live"),
    State.PAUSED: "paused",
    State.BLOCKED: "blocked",
    State.DONE: "done",
    State.FAILED: "dead",
}
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

# Batch reads set batch_size, because the default first batch of 101 documents would require a second command.


class EffectRows:
    """Access to a tenant's documents in trigger_effects and runs."""

    def __init__(
        self,
        database: Database[dict[str, Any]],
        tenant_id: str,
        limits: Limits,
        clock: Clock,
        entropy: Entropy,
        others: Sequence[str] = (),
    ) -> None:
        """The methods of ports.group.EffectWriter also cover the tenants in `others`."""
        self._tenant = tenant_id
        self._others = others
        self._tenants: str | dict[str, Any] = {"$in": [tenant_id, *others]} if others else tenant_id
        self._limits = limits
        self._clock = clock
        self._entropy = entropy
        self._rows = database["trigger_effects"]
        self._runs = database["runs"]

    def _move(self, edge: Edge, claim: Claim, effect_ids: Iterable[str], values: TransitionValues) -> int:
        ids = list(effect_ids)
        if not ids:
            return 0
        query = edge_filter(edge, self._tenants, ids, claim.claim_id)
        with translated():
            result = self._rows.update_many(query, edge_update(edge, values), hint=BY_ID)
        return result.matched_count


def prefix_range(prefix: str) -> dict[str, Any]:
    """Return the range of the keys that begin with a prefix."""
    return {"_id": {"$gt": prefix, "$lt": prefix + "\U0010ffff"}}
