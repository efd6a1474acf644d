"""Decode leases, and what workers have recorded about them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.leases import Ends, Lease

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

ENDS = "ends_unrenewed"
"""The field of a worker's document that says which runs the worker ends when it cannot renew their leases."""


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
