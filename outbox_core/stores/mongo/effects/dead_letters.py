"""Listing, counting, replaying and discarding dead-lettered effects."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.effects import states as lifecycle
from outbox_core.effects.dead_letters import (
    AUDIT_CANCELLED,
    AUDIT_DISCARDED,
    AUDIT_MADE_DUE,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    LetterKind,
    settled_detail,
)
from outbox_core.effects.model import DEAD_EVENT
from outbox_core.effects.outcomes import CANCELLED, DISCARDED, REMATCHED, TransitionValues
from outbox_core.effects.states import State
from outbox_core.errors import ContentionError
from outbox_core.stores.codec.audit import audit_document
from outbox_core.stores.codec.base import document_id
from outbox_core.stores.mongo.audit import audited, write_audits
from outbox_core.stores.mongo.dead_pages import dead_groups, dead_page, group_of
from outbox_core.stores.mongo.documents import raw, readable
from outbox_core.stores.mongo.effects.rows import BY_ID, EffectRows
from outbox_core.stores.mongo.effects.transitions import NOW, edge_filter, edge_update
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import DeadFilter, LetterGroup, LetterPosition, OperatorRequest
    from outbox_core.effects.states import Edge

_AUDIT_FIELDS = dict.fromkeys(("seq", "event_id", "kind", "error_class", "attempts"), 1)
_NO_EVENT: dict[str, Any] = {"kind": {"$ne": DEAD_EVENT}}
_EVENT: dict[str, Any] = {"kind": DEAD_EVENT}


class DeadRows(EffectRows):
    """Operators' reads and audited changes of a tenant's dead-lettered and waiting effects."""

    def dead(
        self, asked: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        query = self._dead_query(asked)
        if query is None:
            return []
        return dead_page(self._rows, query, "updated_at", asked=asked, after=after, limit=limit)

    def dead_counts(self, asked: DeadFilter) -> Mapping[LetterGroup, int]:
        query = self._dead_query(asked)
        if query is None:
            return {}
        group = {"event": {"$eq": ["$kind", DEAD_EVENT]}, "name": "$bot_id", "error_class": "$error_class"}
        counted: Counter[LetterGroup] = Counter()
        for group_key, count in dead_groups(self._rows, query, "updated_at", asked, group):
            kind = LetterKind.EVENT if group_key["event"] else LetterKind.EFFECT
            counted[group_of(kind, group_key)] += count
        return counted

    def replay(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        said: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        only = {**_NO_EVENT, **_parked_by(upto)}
        return self._audited(transaction, effect_ids, said, lifecycle.REPLAY, AUDIT_REPLAYED, only=only)

    def discard(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        said: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        edge, only = lifecycle.DISCARD, _parked_by(upto)
        return self._audited(transaction, effect_ids, said, edge, AUDIT_DISCARDED, only=only, outcome=DISCARDED)

    def rematched(self, transaction: Transaction, effect_id: str, said: OperatorRequest, rows: int) -> bool:
        edge, extra_detail = lifecycle.REMATCH, {"rows": rows}
        return effect_id in self._audited(
            transaction,
            [effect_id],
            said,
            edge,
            AUDIT_REMATCHED,
            only=_EVENT,
            outcome=REMATCHED,
            extra_detail=extra_detail,
        )

    def cancel(self, transaction: Transaction, effect_id: str, said: OperatorRequest) -> bool:
        return bool(self._audited(transaction, [effect_id], said, lifecycle.CANCEL, AUDIT_CANCELLED, outcome=CANCELLED))

    def run_now(self, transaction: Transaction, effect_id: str, said: OperatorRequest) -> bool:
        return bool(
            self._audited(
                transaction,
                [effect_id],
                said,
                lifecycle.RUN_NOW,
                AUDIT_MADE_DUE,
                only={"$expr": {"$gt": ["$not_before", NOW]}},
            )
        )

    def _audited(  # noqa: PLR0913 - shared by all operator actions
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        request: OperatorRequest,
        edge: Edge,
        code: str,
        *,
        only: Mapping[str, Any] | None = None,
        outcome: str = "",
        extra_detail: Mapping[str, str | int] | None = None,
    ) -> frozenset[str]:
        """Apply a transition and audit it for each effect, skipping those that this operation already settled."""
        stored_ids = {document_id({"_id": key}): key for key in effect_ids}
        if not stored_ids:
            return frozenset()
        keys = {effect_id: join_key(code, effect_id, request.operation) for effect_id in stored_ids}
        audited_keys = audited(transaction, self._tenant, list(keys.values()))
        already_settled = {effect_id for effect_id, key in keys.items() if key in audited_keys}
        query = {
            **edge_filter(
                edge, self._tenant, [stored_ids[effect_id] for effect_id in stored_ids.keys() - already_settled]
            ),
            **(only or {}),
        }
        rows, session = transaction.database[self._rows.name], session_of(transaction)
        with translated():
            found = (
                raw(rows)
                .find(query, {**_AUDIT_FIELDS, "now": NOW}, session=session)
                .hint(BY_ID)
                .batch_size(len(stored_ids) + 1)
            )
            failed = [readable(document) for document in found]
        if not failed:
            return frozenset(already_settled)
        update_filter = edge_filter(edge, self._tenant, [row["_id"] for row in failed])
        values = TransitionValues(outcome=outcome, by=request.by, why=request.why, operation=request.operation)
        with translated():
            result = rows.update_many(
                {**update_filter, **(only or {})}, edge_update(edge, values), hint=BY_ID, session=session
            )
        audits = [
            audit_document(
                self._tenant,
                key=keys[document_id(row)],
                code=code,
                subject=document_id(row),
                at=row["now"],
                by=request.by,
                why=request.why,
                detail={**settled_detail(row), **(extra_detail or {}), "operation": request.operation},
            )
            for row in failed
        ]
        if result.matched_count != len(failed) or not write_audits(transaction, audits):
            raise ContentionError("a dead letter was settled concurrently")
        return frozenset(already_settled | {document_id(row) for row in failed})

    def _dead_query(self, filters: DeadFilter) -> dict[str, Any] | None:
        """Build the query without its time range. Return None if no effect can match."""
        effects, events = filters.asks_for(LetterKind.EFFECT), filters.asks_for(LetterKind.EVENT)
        if not effects and not events:
            return None
        terms = (("bot_id", filters.bot_id), ("sub_id", filters.sub_id), ("error_class", filters.error_class))
        return {
            "tenant_id": self._tenant,
            "state": State.FAILED.value,
            **({} if effects and events else _NO_EVENT if effects else _EVENT),
            **{name: value for name, value in terms if value},
        }


def _parked_by(upto: datetime | None) -> dict[str, Any]:
    """Return a filter for effects dead-lettered by `upto`. Malformed timestamps also match."""
    return {} if upto is None else {"updated_at": {"$not": {"$gt": upto}}}
