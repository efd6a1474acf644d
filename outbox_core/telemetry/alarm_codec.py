"""Encode and decode the work that a stored alarm is about."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.telemetry.meters import Target, TargetKind

if TYPE_CHECKING:
    from collections.abc import Mapping


def target_document(target: Target | None) -> dict[str, Any] | None:
    """Return an alarm's target as it is stored."""
    return {"kind": target.kind.value, "id": target.id, "tenant_id": target.tenant_id} if target else None


def target_of(document: Mapping[str, Any]) -> Target | None:
    """Return a stored alarm's target, or None if it has none, or one that is damaged or of an unknown kind."""
    match document.get("target"):
        case {"kind": kind, "id": str(target_id), "tenant_id": str(tenant_id)} if kind in list(TargetKind):
            return Target(TargetKind(kind), target_id, tenant_id)
        case _:
            return None
