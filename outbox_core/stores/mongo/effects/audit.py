"""Effect queries for audits, and repair of missing effects."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import dead_event_key, join_key, require_own
from outbox_core.effects.dead_letters import REPAIRED
from outbox_core.effects.store import CreatedEffect
from outbox_core.errors import ContentionError
from outbox_core.stores.codec.base import StoredAttributes, document_id
from outbox_core.stores.mongo.audit import AUDIT, write_audit
from outbox_core.stores.mongo.documents import decode_leniently, raw
from outbox_core.stores.mongo.effects.documents import new_row_document
from outbox_core.stores.mongo.effects.rows import BY_ID, EffectRows, prefix_range
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.event_log import whole_number
from outbox_core.stores.mongo.inserts import insert_all
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.effects.model import Attributes, NewEffect

_BATCH_SIZE = 5_000
_IDENTITY_FIELDS = dict.fromkeys(("seq", "event_id", "kind", "sub_id"), 1)


class AuditedRows(EffectRows):
    """Reads effects by key and recreates missing ones."""

    def made(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[CreatedEffect]:
        ranges = [prefix_range(join_key(self._tenant, event_id, "")) for event_id in event_ids]
        dead = [dead_event_key(self._tenant, stored_id) for stored_id in document_ids]
        clauses = [*ranges, *([{"_id": {"$in": dead}}] if dead else [])]
        if not clauses:
            return []
        query = {"$or": clauses, "tenant_id": self._tenant}
        with translated():
            found = (
                raw(self._rows).find(query, {**_IDENTITY_FIELDS, "attributes": 1}).hint(BY_ID).batch_size(_BATCH_SIZE)
            )
            return [_made(decode_leniently(document)) for document in found]

    def walk(self, after: str, limit: int) -> Sequence[CreatedEffect]:
        key_range = prefix_range(join_key(self._tenant, ""))["_id"]
        query = {"_id": {**key_range, "$gt": max(after, key_range["$gt"])}, "tenant_id": self._tenant}
        with translated():
            found = raw(self._rows).find(query, _IDENTITY_FIELDS).sort(BY_ID).hint(BY_ID).limit(limit).batch_size(limit)
            return [_made(decode_leniently(document)) for document in found]

    def restore(
        self, transaction: Transaction, effects: Sequence[NewEffect], now: datetime, said: OperatorRequest
    ) -> frozenset[str]:
        for effect in effects:
            require_own(self._tenant, effect.tenant_id, "an effect")
        database, session = transaction.database, session_of(transaction)
        rows = database[self._rows.name]
        audits = {effect.effect_id: join_key(REPAIRED, effect.effect_id, said.operation) for effect in effects}
        with translated():
            # No tenant filter: `_id` is unique across tenants.
            query = {"_id": {"$in": list(audits)}}
            existing = {
                document["_id"]
                for document in rows.find(query, {"_id": 1}, session=session).batch_size(len(audits) + 1)
            }
            query = {"_id": {"$in": [join_key(self._tenant, key) for key in audits.values()]}}
            found = database[AUDIT].find(query, {"_id": 1}, session=session).batch_size(len(audits) + 1)
            audited = {document["_id"] for document in found}
        already_repaired = {key for key, audit in audits.items() if join_key(self._tenant, audit) in audited}
        missing = [effect for effect in effects if effect.effect_id not in existing]
        if missing and insert_all(rows, [_restored(effect, now, said) for effect in missing], session):
            raise ContentionError("an effect was created concurrently")
        for effect in missing:
            detail: dict[str, str | int] = {"event_id": effect.event_id, "seq": effect.seq, "operation": said.operation}
            if effect.effect_id not in already_repaired and not write_audit(
                transaction,
                self._tenant,
                key=audits[effect.effect_id],
                code=REPAIRED,
                subject=effect.effect_id,
                at=now,
                by=said.by,
                why=said.why,
                detail=detail,
            ):
                raise ContentionError("a concurrent repair wrote the effect's audit record")
        return frozenset(
            effect.effect_id for effect in effects if effect in missing or effect.effect_id in already_repaired
        )


def _restored(effect: NewEffect, now: datetime, request: OperatorRequest) -> dict[str, Any]:
    entry = {"edge": effect.birth.name, "at": now, "by": request.by, "why": request.why, "operation": request.operation}
    return {**new_row_document(effect, now), "history": [entry]}


def _made(document: Mapping[str, Any]) -> CreatedEffect:
    seq = document.get("seq")
    return CreatedEffect(
        effect_id=document_id(document),
        seq=None if isinstance(seq, bool) else whole_number(seq),
        event_id=_text(document, "event_id"),
        kind=_text(document, "kind"),
        sub_id=_text(document, "sub_id"),
        attributes=_attributes(document.get("attributes")),
    )


def _text(document: Mapping[str, Any], name: str) -> str:
    value = document.get(name)
    return value if isinstance(value, str) else ""


def _attributes(stored: object) -> Attributes | None:
    if stored is None:
        return None
    try:
        return StoredAttributes.model_validate(stored).to_domain()
    except ValueError:
        return None
