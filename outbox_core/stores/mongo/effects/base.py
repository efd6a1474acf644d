"""The reads and fenced updates on which the MongoDB effect store is built."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.errors import InvariantError
from outbox_core.stores.codec.effects import EFFECTS, RUNS
from outbox_core.stores.codec.transitions import edge_filter, edge_update
from outbox_core.stores.effects import BY_ID, BaseEffectStore
from outbox_core.stores.mongo.client import LOCAL, TOLERANT, estimated_now
from outbox_core.stores.mongo.documents import decode_leniently, raw
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.locks import locked_ids
from outbox_core.stores.mongo.transactions import session_of
from outbox_core.stores.steps import INBOX_FIELDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.outcomes import TransitionValues
    from outbox_core.effects.states import Edge


class EffectCollections(BaseEffectStore):
    """Access to a tenant's documents in trigger_effects and runs."""

    def __init__(
        self,
        database: Database[dict[str, Any]],
        tenant_id: str,
        limits: Limits,
        clock: Clock,
        entropy: Entropy,
        others: Sequence[str] = (),
    ) -> None:
        super().__init__(tenant_id, limits, clock, entropy, others)
        self._database = database
        self._effects = database[EFFECTS]
        self._runs = database[RUNS]

    def _find(
        self,
        collection: str,
        query: Mapping[str, Any],
        fields: Sequence[str] | None = None,
        *,
        lenient: bool = False,
        latest: bool = False,
        **options: Any,  # noqa: ANN401 - typed in the base class
    ) -> Sequence[dict[str, Any]]:
        documents = self._effects if collection == EFFECTS else self._database[collection]
        if latest:
            documents = documents.with_options(read_concern=LOCAL)
        with translated():
            if lenient:
                return [decode_leniently(document) for document in raw(documents).find(query, fields, **options)]
            return list(documents.find(query, fields, **options))

    def _move(self, edge: Edge, effect_ids: Iterable[Any], values: TransitionValues, claim_id: str = "") -> int:
        ids = list(effect_ids)
        if not ids:
            return 0
        query = edge_filter(edge, self._tenants, ids, claim_id)
        with translated():
            return self._effects.update_many(query, edge_update(edge, values), hint=BY_ID).matched_count

    def _read(
        self, query: Mapping[str, Any], fields: Sequence[str], transaction: Transaction | None = None
    ) -> Sequence[Mapping[str, Any]]:
        effects = self._in(transaction, EFFECTS).with_options(codec_options=TOLERANT)
        with translated():
            return list(effects.find(query, fields, hint=BY_ID, session=session_of(transaction)))

    def _read_inbox(
        self, query: Mapping[str, Any], signal_id: str, transaction: Transaction | None
    ) -> Mapping[str, Any] | None:
        signals = {"$objectToArray": {"$cond": [{"$eq": [{"$type": "$signals"}, "object"]}, "$signals", {}]}}
        size = {"$strLenBytes": {"$convert": {"input": "$$this.v.value", "to": "string", "onError": "", "onNull": ""}}}
        fields = {
            **dict.fromkeys(INBOX_FIELDS, True),
            "is_damaged": {"$not": {"$in": [{"$type": "$signals"}, ["object", "missing"]]}},
            "signal_count": {"$size": signals},
            "signal_bytes": {"$sum": {"$map": {"input": signals, "in": size}}},
            "has_signal": {"$in": [{"$literal": signal_id}, {"$map": {"input": signals, "in": "$$this.v.signal_id"}}]},
        }
        with translated():
            return self._in(transaction, EFFECTS).find_one(query, fields, hint=BY_ID, session=session_of(transaction))

    def _update_all(
        self, query: Mapping[str, Any], update: Sequence[Mapping[str, Any]], transaction: Transaction | None = None
    ) -> None:
        with translated():
            self._effects.update_many(query, update, hint=BY_ID, session=session_of(transaction))

    def _update(
        self,
        query: Mapping[str, Any],
        update: Mapping[str, Any] | Sequence[Mapping[str, Any]],
        transaction: Transaction | None = None,
    ) -> bool:
        with translated():
            return (
                self._effects.update_one(query, update, hint=BY_ID, session=session_of(transaction)).matched_count > 0
            )

    def _find_in(
        self,
        transaction: Transaction | None,
        collection: str,
        query: Mapping[str, Any],
        fields: Sequence[str],
    ) -> Sequence[Mapping[str, Any]]:
        hint = BY_ID if "_id" in query else None  # Other indexes are missing until the schema is applied.
        if transaction is None:
            raise InvariantError("a unique call needs a transaction")
        with translated():
            return list(self._in(transaction, collection).find(query, fields, hint=hint, session=transaction.session))

    def _set_in(self, transaction: Transaction | None, collection: str, changes: Sequence[Mapping[str, Any]]) -> None:
        writes = [
            UpdateOne({"_id": one["_id"], "tenant_id": one["tenant_id"]}, {"$set": one}, upsert=True, hint=BY_ID)
            for one in changes
        ]
        if writes:
            with translated():
                self._in(transaction, collection).bulk_write(writes, session=session_of(transaction))

    def _now(self) -> datetime:
        return estimated_now(self._database)

    def _locked(self, effects: Iterable[Mapping[str, Any]]) -> Sequence[Any]:
        return list(locked_ids(self._effects, self._tenants, effects))

    def _in(self, transaction: Transaction | None, collection: str) -> Collection[dict[str, Any]]:
        documents: Collection[dict[str, Any]] = (self._database if transaction is None else transaction.database)[
            collection
        ]
        return documents
