"""The filters, updates and decoding for leases."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.leases import Ends, Lease
from outbox_core.engine.model.states import State
from outbox_core.engine.store.transitions_codec import FIRST_DATE, NOW

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import timedelta

ENDS = "ends_unrenewed"
"""The field of a worker's document that says which runs the worker ends when it cannot renew their leases."""

LEASE_FIELDS = ("tenant_id", "claim_id", "claimed_by", "not_before")


def overdue_filter(within: timedelta) -> dict[str, Any]:
    """Return the filter for leases that have ended or will end `within` this time."""
    horizon = {"$add": [NOW, int(within.total_seconds() * 1000)]}
    return {
        "state": State.CLAIMED.value,
        "not_before": {"$gte": FIRST_DATE},
        "$expr": {"$lte": ["$not_before", horizon]},
    }


def ends_update(ends: Ends) -> list[dict[str, Any]]:
    """Return the update that stores ENDS. With `seen_at`, the document expires even if the worker never reports."""
    return [{"$set": {ENDS: ends.value, "seen_at": {"$ifNull": ["$seen_at", NOW]}}}]


def decode_ends(workers: Iterable[Mapping[str, Any]]) -> dict[str, Ends]:
    """Return, by worker id, which runs each worker ends when it cannot renew their leases."""
    return {worker["_id"]: Ends(worker[ENDS]) for worker in workers if worker.get(ENDS) in list(Ends)}


def decode_leases(documents: Iterable[Mapping[str, Any]]) -> list[Lease]:
    """Return the leases of effects that were read with the server time as `now`. Damaged ids are skipped."""
    return [
        Lease(
            effect_id=document["_id"],
            tenant_id=document["tenant_id"],
            claim_id=stored_text(document, "claim_id"),
            worker=stored_text(document, "claimed_by"),
            ends=document["not_before"],
            expired=document["not_before"] <= document["now"],
        )
        for document in documents
        if isinstance(document["_id"], str) and is_id(document.get("tenant_id"))
    ]
