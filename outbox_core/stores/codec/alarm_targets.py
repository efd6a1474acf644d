"""Encode and decode the work that a stored alarm is about."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Any

from outbox_core.telemetry.meters import Target, TargetKind

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.telemetry.meters import Raised


def target_fields(condition: Raised) -> dict[str, Any]:
    """Return the fields that store an alarm's target, or that it has none. Release 0.8.0 needs `text_hash`."""
    target = condition.target
    stored = {"kind": target.kind.value, "id": target.id, "tenant_id": target.tenant_id} if target else None
    return {"target": stored, "text_hash": sha256(condition.text.encode()).hexdigest()[:16]}


def target_of(document: Mapping[str, Any]) -> Target | None:
    """Return a stored alarm's target, or None if it has none, or one that is damaged or of an unknown kind."""
    match document.get("target"):
        case {"kind": kind, "id": str(target_id), "tenant_id": str(tenant_id)} if kind in list(TargetKind):
            return Target(TargetKind(kind), target_id, tenant_id)
        case _:
            return None
