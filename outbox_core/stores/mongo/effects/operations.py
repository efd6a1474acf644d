"""Operators' reads and audited changes of effects on MongoDB."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, require_own
from outbox_core.effects.dead_letters import REPAIRED, LetterKind, repaired_detail
from outbox_core.effects.model import DEAD_EVENT
from outbox_core.effects.states import State
from outbox_core.errors import ContentionError, EffectNotFoundError
from outbox_core.stores.codec.audit import audit_document
from outbox_core.stores.codec.base import document_id
from outbox_core.stores.codec.effects import EFFECTS, decode_created, restored_document
from outbox_core.stores.codec.transitions import FIRST_DATE, LAST_DATE, NOW, edge_filter, edge_update
from outbox_core.stores.effects import BY_ID, LIVE_STATES, STATE_INDEX, ids_of
from outbox_core.stores.mongo.audit import audited, write_audits
from outbox_core.stores.mongo.dead_pages import dead_groups, dead_page, group_of
from outbox_core.stores.mongo.documents import raw, readable, whole_number
from outbox_core.stores.mongo.effects.base import EffectCollections
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.inserts import insert_all
from outbox_core.stores.mongo.limiters import MongoLimiters
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import DeadFilter, LetterGroup, LetterPosition, OperatorRequest
    from outbox_core.effects.limits import Limiter
    from outbox_core.effects.model import NewEffect
    from outbox_core.effects.store import CreatedEffect
    from outbox_core.stores.effects import AuditedChange

_AUDIT_FIELDS = {**dict.fromkeys(("seq", "event_id", "kind", "error_class", "attempts"), 1), "now": NOW}


class Operations(EffectCollections):
    """Inspects, counts, changes and recreates effects."""

    def get(self, effect_id: str) -> Mapping[str, Any]:
        query = {"_id": effect_id, "tenant_id": self._tenant}
        with translated():
            effect = raw(self._effects).find_one(query)
            run = raw(self._runs).find_one(query)
        if effect is None:
            raise EffectNotFoundError(f"tenant {self._tenant} has no effect {effect_id[:200]!r}")
        return {**readable(effect), "run": None if run is None else readable(run)}

    def next_due(self) -> datetime | None:
        times = []
        for state in LIVE_STATES:
            query = {"tenant_id": self._tenant, "state": state, "not_before": {"$gte": FIRST_DATE, "$lte": LAST_DATE}}
            with translated():
                found = self._effects.find_one(query, {"_id": 0, "not_before": 1}, sort=[("not_before", 1)])
            if found is not None:
                times.append(found["not_before"])
        return min(times, default=None)

    def counts(self) -> Mapping[str, int]:
        total = {"$count": "rows"}
        by_outcome = {"$group": {"_id": "$outcome", "rows": {"$sum": 1}}}
        stages: dict[State, Mapping[str, Any]] = {state: total for state in STATE_INDEX if state is not State.DONE}
        stages[State.DONE] = by_outcome
        counted: Counter[str] = Counter()
        # Without a snapshot, an effect that changes state between commands would be counted twice or missed.
        with translated(), self._database.client.start_session(snapshot=True) as session:
            for state, stage in stages.items():
                match = {"$match": {"tenant_id": self._tenant, "state": state.value}}
                for group in self._effects.aggregate([match, stage], hint=STATE_INDEX[state], session=session):
                    name = f"{state}:{group['_id']}" if state is State.DONE else state.value
                    counted[name] += group["rows"]
        return dict(counted)

    def dead(
        self, filters: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        query = self._dead_filter(filters)
        if query is None:
            return []
        return dead_page(self._effects, query, "updated_at", filters=filters, after=after, limit=limit)

    def dead_counts(self, filters: DeadFilter) -> Mapping[LetterGroup, int]:
        query = self._dead_filter(filters)
        if query is None:
            return {}
        group = {"event": {"$eq": ["$kind", DEAD_EVENT]}, "name": "$bot_id", "error_class": "$error_class"}
        counted: Counter[LetterGroup] = Counter()
        for group_key, count in dead_groups(self._effects, query, "updated_at", filters, group):
            kind = LetterKind.EVENT if group_key["event"] else LetterKind.EFFECT
            counted[group_of(kind, group_key)] += count
        return counted

    def restore(
        self, transaction: Transaction, effects: Sequence[NewEffect], now: datetime, request: OperatorRequest
    ) -> frozenset[str]:
        for effect in effects:
            require_own(self._tenant, effect.tenant_id, "an effect")
        collection = transaction.database[EFFECTS]
        session = session_of(transaction)
        ids = [effect.effect_id for effect in effects]
        with translated():
            # No tenant filter: `_id` is unique across tenants.
            found = collection.find({"_id": {"$in": ids}}, {"_id": 1}, session=session)
            existing = set(ids_of(found.batch_size(len(ids) + 1)))
        already_repaired = self._already_audited(transaction, REPAIRED, ids, request)
        missing = [effect for effect in effects if effect.effect_id not in existing]
        if missing and insert_all(collection, [restored_document(one, now, request) for one in missing], session):
            raise ContentionError("an effect was created concurrently")
        for effect in missing:
            record = self._audit_record(REPAIRED, effect.effect_id, now, request, repaired_detail(effect, request))
            if effect.effect_id not in already_repaired and not write_audits(transaction, [record]):
                raise ContentionError("a concurrent repair wrote the effect's audit record")
        return already_repaired | {effect.effect_id for effect in missing}

    def _audited(self, transaction: Transaction, effect_ids: Iterable[Any], change: AuditedChange) -> frozenset[str]:
        stored_ids = {document_id({"_id": key}): key for key in effect_ids}
        if not stored_ids:
            return frozenset()
        already_settled = self._already_audited(transaction, change.code, stored_ids, change.request)
        remaining = [key for effect_id, key in stored_ids.items() if effect_id not in already_settled]
        collection = transaction.database[EFFECTS]
        session = session_of(transaction)
        query = {**edge_filter(change.edge, self._tenant, remaining), **change.only}
        with translated():
            found = raw(collection).find(query, _AUDIT_FIELDS, session=session).hint(BY_ID)
            effects = [readable(document) for document in found.batch_size(len(stored_ids) + 1)]
        if not effects:
            return already_settled
        query = {**edge_filter(change.edge, self._tenant, ids_of(effects)), **change.only}
        update = edge_update(change.edge, change.transition_values())
        with translated():
            result = collection.update_many(query, update, hint=BY_ID, session=session)
        records = [
            self._audit_record(change.code, document_id(effect), effect["now"], change.request, change.detail(effect))
            for effect in effects
        ]
        if result.matched_count != len(effects) or not write_audits(transaction, records):
            raise ContentionError("a dead letter was settled concurrently")
        return already_settled | {document_id(effect) for effect in effects}

    def _already_audited(
        self, transaction: Transaction, code: str, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Return the effects that an earlier attempt of this operation changed."""
        by_key = {join_key(code, effect_id, request.operation): effect_id for effect_id in effect_ids}
        return frozenset(by_key[key] for key in audited(transaction, self._tenant, list(by_key)))

    def _audit_record(
        self, code: str, effect_id: str, at: datetime, request: OperatorRequest, detail: Mapping[str, str | int]
    ) -> dict[str, Any]:
        key = join_key(code, effect_id, request.operation)
        return audit_document(
            self._tenant, key=key, code=code, subject=effect_id, at=at, by=request.by, why=request.why, detail=detail
        )

    def _decode_created(self, document: dict[str, Any]) -> CreatedEffect:
        seq = document.get("seq")
        return decode_created({**document, "seq": None if isinstance(seq, bool) else whole_number(seq)})

    def _read_limiter(self, key: str) -> Limiter:
        return MongoLimiters(self._database).read(key)
