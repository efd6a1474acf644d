"""The stored form of run records, each of which has the result or error of a bot's run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, split_key
from outbox_core.common.limits import MAX_RESULT_BYTES
from outbox_core.common.payload import json_bytes

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import Claim, Effect
    from outbox_core.engine.model.outcomes import RunRecord

LAUNCHED = "launched"
"""The field of an event that lists its successful launches whose run records have expired."""


def split_launch_id(launch_id: str) -> tuple[str, str]:
    """Return the key of a launch's event, and the launch's entry in LAUNCHED."""
    parts = split_key(launch_id)
    return join_key(*parts[:2]), join_key(*parts[2:])


def run_document(tenant_id: str, effect: Effect, claim: Claim, run: RunRecord) -> dict[str, Any]:
    """Build the document for a run record."""
    return {"_id": effect.effect_id, "tenant_id": tenant_id, **run_fields(effect, claim, run)}


def run_fields(effect: Effect, claim: Claim, run: RunRecord) -> dict[str, Any]:
    """Return the fields of a run record that a later run replaces."""
    result_fits = run.result is None or json_bytes(run.result, "the result") <= MAX_RESULT_BYTES
    return {
        "claims": effect.claims,
        "claim_id": claim.claim_id,
        "claimed_by": claim.worker,
        "bot_id": run.bot_id,
        "args": dict(run.args),
        "started_at": run.started_at,
        "finished_at": run.finished_at,
        "result": run.result if result_fits else None,
        "result_dropped": not result_fits,
        "error": run.error,
    }
