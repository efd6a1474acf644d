"""Document formats for effects and run records."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

from pydantic import Field
from pymongo import UpdateOne

from outbox_core.common.ids import split_key
from outbox_core.common.limits import MAX_RESULT_BYTES
from outbox_core.common.payload import json_bytes
from outbox_core.effects.model import LAUNCH, TASK, Effect, StoredCall, key_of
from outbox_core.effects.states import State
from outbox_core.stores.codec.base import StoredAttributes, StoredDocument, Text

if TYPE_CHECKING:
    from outbox_core.effects.model import Claim, NewEffect
    from outbox_core.effects.outcomes import RunRecord


class EffectDocument(StoredDocument):
    """The fields of a trigger_effects document that a claim reads."""

    id: str = Field(alias="_id")
    tenant_id: str
    seq: int
    event_id: str
    kind: Text = LAUNCH
    attributes: StoredAttributes
    sub_id: Text = ""
    bot_id: Text = ""
    attempts: int = Field(default=0, ge=0)
    claims: int = Field(ge=1)
    due_at: datetime | None = None
    created_at: datetime
    waiting_since: datetime | None = None
    consume_marked: bool = False
    trace: dict[str, str] | None = None
    rank: int = 0
    queue: Text = ""
    ordering_key: Text = ""
    message: str = ""
    retries: int = Field(default=0, ge=0)
    revoked: bool = False
    runs_alone: Any = False


def decode_effect(document: dict[str, Any]) -> Effect:
    """Decode a claimed effect. Raises ValueError if it is malformed (E45).

    The key must match the fields, which rejects an effect forged under another event's key. If only the tenant differs,
    `owner` reports the key's tenant and execution rejects the effect.
    """
    stored = EffectDocument.model_validate(document)
    kind = stored.kind or LAUNCH
    owner = split_key(stored.id)[0]
    if key_of(kind, owner, stored.event_id, stored.sub_id) not in {stored.id, None}:
        raise ValueError("the key does not match the effect's kind, tenant, event and subscription")
    return Effect(
        effect_id=stored.id,
        owner=owner,
        tenant_id=stored.tenant_id,
        seq=stored.seq,
        event_id=stored.event_id,
        kind=kind,
        attributes=stored.attributes.to_domain(),
        sub_id=stored.sub_id,
        bot_id=stored.bot_id,
        attempts=stored.attempts,
        claims=stored.claims,
        due_at=stored.due_at or stored.created_at,
        created_at=stored.created_at,
        waiting_since=stored.waiting_since,
        consume_marked=stored.consume_marked,
        trace=stored.trace or {},
        rank=stored.rank,
        queue=stored.queue,
        ordering_key=stored.ordering_key,
        runs_alone=stored.runs_alone is True,
        call=StoredCall(stored.message, stored.retries, stored.revoked) if kind == TASK else None,
    )


def new_row_document(effect: NewEffect, now: datetime) -> dict[str, Any]:
    """Build the document for a new effect."""
    edge = effect.birth
    return {
        "_id": effect.effect_id,
        "tenant_id": effect.tenant_id,
        "seq": effect.seq,
        "event_id": effect.event_id,
        "kind": effect.kind,
        "state": edge.target.value,
        "attributes": None if effect.attributes is None else effect.attributes.document(),
        "sub_id": effect.sub_id,
        "bot_id": effect.bot_id,
        "attempts": 0,
        "claims": int(effect.again),
        "not_before": now,
        "due_at": now,
        "rank": 0,
        "claim_id": None,
        "runs_alone": False,
        "trace": dict(effect.trace),
        "created_at": now,
        "updated_at": now,
        **effect.flow_fields(),
        **({"last_error": effect.error, "error_class": effect.error_class} if edge.target is State.FAILED else {}),
    }


def run_document(tenant_id: str, effect: Effect, claim: Claim, run: RunRecord) -> dict[str, Any]:
    """Build the document for a run record."""
    return {"_id": effect.effect_id, "tenant_id": tenant_id, **_run_fields(effect, claim, run)}


def run_update(tenant_id: str, effect: Effect, claim: Claim, run: RunRecord) -> UpdateOne:
    """Build a fenced upsert for a run record.

    It fails with a duplicate key error if a newer claim has written the record.
    """
    claims = effect.claims
    return UpdateOne(
        {
            "_id": effect.effect_id,
            "tenant_id": tenant_id,
            "$or": [{"claims": {"$lt": claims}}, {"claims": claims, "claim_id": claim.claim_id}],
        },
        {"$set": _run_fields(effect, claim, run)},
        upsert=True,
    )


def _run_fields(effect: Effect, claim: Claim, run: RunRecord) -> dict[str, Any]:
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
