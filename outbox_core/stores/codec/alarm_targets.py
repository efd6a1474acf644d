"""Encode and decode the work that a stored alarm is about.

Release 0.7.0 stores no target. When it raises an alarm again, it replaces the text and leaves unknown fields as they
are. A target is therefore stored with a hash of its text, and applies only while the document has that text.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from outbox_core.telemetry.meters import Target, TargetKind

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.telemetry.meters import Raised

_TEXTS_OF_0_7 = {
    r"`outbox tasks show (?P<id>\S+) --tenant (?P<tenant_id>\S+)`": TargetKind.TASK,
    r"^task .+\[(?P<id>\S+)\] waits for it$": TargetKind.TASK,
    r"^effect (?P<id>.+) waits for it$": TargetKind.EFFECT,
    r"`outbox tasks list --name (?P<id>\S+)`": TargetKind.TASK_NAME,
    r"`outbox events show --tenant (?P<tenant_id>\S+) (?P<id>.+)`": TargetKind.EVENT,
    r"\(for example in (?P<id>.+?)\)\. ": TargetKind.EXAMPLE,
}


def target_fields(condition: Raised) -> dict[str, Any]:
    """Return the fields that store an alarm's target, or that it has none."""
    target = condition.target
    stored = {"kind": target.kind.value, "id": target.id, "tenant_id": target.tenant_id} if target else None
    return {"target": stored, "text_hash": _hash_of(condition.text)}


def target_of(document: Mapping[str, Any]) -> Target | None:
    """Return a stored alarm's target, or None if it has none, or one that is damaged or of an unknown kind."""
    text = str(document.get("text", ""))
    if document.get("text_hash") != _hash_of(text):
        return _target_in_text_of_0_7(text)
    match document.get("target"):
        case {"kind": kind, "id": str(target_id), "tenant_id": str(tenant_id)} if kind in list(TargetKind):
            return Target(TargetKind(kind), target_id, tenant_id)
        case _:
            return None


def _target_in_text_of_0_7(text: str) -> Target | None:
    """Find the target in a text that release 0.7.0 has stored. Its patterns do not follow later wording."""
    for pattern, kind in _TEXTS_OF_0_7.items():
        if found := re.search(pattern, text):
            return Target(kind, **found.groupdict())
    return None


def _hash_of(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]
