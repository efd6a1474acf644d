"""Listing, counting, replaying and discarding dead-lettered effects."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.effects import states as lifecycle
from outbox_core.effects.dead_letters import (
    AUDIT_CANCELLED,
    AUDIT_DISCARDED,
    AUDIT_MADE_DUE,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    LetterGroup,
    LetterKind,
    kind_of_effect,
    order_of,
    settled_detail,
)
from outbox_core.effects.outcomes import CANCELLED, DISCARDED, REMATCHED, TransitionValues
from outbox_core.effects.states import State
from outbox_core.stores.memory.audit import MemoryAuditLog
from outbox_core.stores.memory.documents import document_id
from outbox_core.stores.memory.effects.rows import apply_edge, may_take
from outbox_core.stores.memory.transactions import inside

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import DeadFilter, LetterPosition, OperatorRequest
    from outbox_core.effects.states import Edge
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_EFFECTS = "trigger_effects"


class DeadRows:
    """Operators' reads and audited changes of a tenant's dead-lettered and waiting effects."""

    _database: MemoryDatabase
    _tenant_id: str

    def dead(
        self, asked: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        with self._database.lock:
            found = sorted(self._dead(asked), key=lambda row: order_of(row["updated_at"], row["_id"]))
        if after is not None:
            place = order_of(after.parked_at, after.key)
            found = [row for row in found if order_of(row["updated_at"], row["_id"]) > place]
        return deepcopy(found[:limit])

    def dead_counts(self, asked: DeadFilter) -> Mapping[LetterGroup, int]:
        with self._database.lock:
            return Counter(
                LetterGroup(
                    kind=kind_of_effect(row), name=_text(row.get("bot_id")), error_class=_text(row.get("error_class"))
                )
                for row in self._dead(asked)
            )

    def replay(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        said: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        only, edge = frozenset({LetterKind.EFFECT}), lifecycle.REPLAY
        return self._audited(transaction, effect_ids, said, edge, AUDIT_REPLAYED, only=only, upto=upto)

    def discard(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        said: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        edge = lifecycle.DISCARD
        return self._audited(transaction, effect_ids, said, edge, AUDIT_DISCARDED, outcome=DISCARDED, upto=upto)

    def rematched(self, transaction: Transaction, effect_id: str, said: OperatorRequest, rows: int) -> bool:
        only, edge, told = frozenset({LetterKind.EVENT}), lifecycle.REMATCH, {"rows": rows}
        return effect_id in self._audited(
            transaction, [effect_id], said, edge, AUDIT_REMATCHED, only=only, outcome=REMATCHED, told=told
        )

    def cancel(self, transaction: Transaction, effect_id: str, said: OperatorRequest) -> bool:
        return bool(self._audited(transaction, [effect_id], said, lifecycle.CANCEL, AUDIT_CANCELLED, outcome=CANCELLED))

    def run_now(self, transaction: Transaction, effect_id: str, said: OperatorRequest) -> bool:
        return bool(self._audited(transaction, [effect_id], said, lifecycle.RUN_NOW, AUDIT_MADE_DUE))

    def _audited(  # noqa: PLR0913 - shared by all operator actions
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        said: OperatorRequest,
        edge: Edge,
        code: str,
        *,
        only: frozenset[LetterKind] = frozenset(LetterKind),
        outcome: str = "",
        told: Mapping[str, str | int] | None = None,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        opened, audit = inside(transaction), MemoryAuditLog(self._database, self._tenant_id)
        values = TransitionValues(outcome=outcome, by=said.by, why=said.why, operation=said.operation)
        settled: set[str] = set()
        with self._database.lock:
            now = self._database.clock.now()
            for key in effect_ids:
                named = document_id({"_id": key})
                what = join_key(named, said.operation)
                if self._database.get("run_audit", join_key(self._tenant_id, code, what), opened) is not None:
                    settled.add(named)
                    continue
                row = self._database.get(_EFFECTS, key, opened)
                if row is None or row.get("tenant_id") != self._tenant_id:
                    continue
                if (
                    kind_of_effect(row) not in only
                    or (edge is lifecycle.RUN_NOW and not is_after(row.get("not_before"), now))
                    or not may_take(row, edge, now)
                    or is_after(row.get("updated_at"), upto)
                ):
                    continue
                self._database.put(_EFFECTS, apply_edge(row, edge, now, values), opened)
                detail = {**settled_detail(row), **(told or {}), "operation": said.operation}
                audit.write(code, named, what, said.by, said.why, detail, opened)
                settled.add(named)
        return frozenset(settled)

    def _dead(self, asked: DeadFilter) -> list[Document]:
        return [
            row
            for row in self._database.documents(_EFFECTS).values()
            if row.get("tenant_id") == self._tenant_id
            and row.get("state") == State.FAILED
            and asked.asks_for(kind_of_effect(row))
            and isinstance(parked := row.get("updated_at"), datetime)
            and asked.covers(parked)
            and asked.bot_id in {"", row.get("bot_id")}
            and asked.sub_id in {"", row.get("sub_id")}
            and asked.error_class in {"", row.get("error_class")}
        ]


def is_after(parked_at: object, upto: datetime | None) -> bool:
    """Return whether the dead-letter time is later than `upto`."""
    return upto is not None and isinstance(parked_at, datetime) and parked_at > upto


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""
