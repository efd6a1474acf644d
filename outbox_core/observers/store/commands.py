"""The MongoDB commands for a tenant's consumers and their dead letters."""

from __future__ import annotations

from collections import Counter
from datetime import UTC
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeVar

from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument
from pymongo import ReturnDocument

from outbox_core.common.ids import join_key
from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.engine.mongo.documents import raw, whole_number
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.transactions import session_of, transacted
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.pauses.store.pauses_mongo import CURSORS
from outbox_core.engine.store.audit import audited, fresh_key, write_audit
from outbox_core.engine.store.dead_pages import dead_groups, dead_page, group_of
from outbox_core.engine.store.joins import aggregate_given
from outbox_core.engine.store.transitions_codec import NOW, before_now
from outbox_core.observers.consumers import ConsumerSnapshot, LetterState
from outbox_core.observers.store.codec import LETTERS, OUTBOX, SEQUENCES
from outbox_core.observers.store.documents import POLLABLE, decode_consumer, lease_expired, written_at
from outbox_core.observers.store.stream import head_of, read_head
from outbox_core.observers.store.updates import DUE_NOW, setting

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.dead_letters import DeadFilter, LetterGroup, LetterPosition
    from outbox_core.engine.store.store import Tenant
    from outbox_core.observers.consumers import Consumer
    from outbox_core.observers.store.updates import Filter, Pipeline

_T = TypeVar("_T")

_RAW = CodecOptions(document_class=RawBSONDocument)
_BATCH = 1_000


class ConsumerCommands:
    """Reads and writes. An update that returns a time returns the server's, or None if nothing matched."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant_id = tenant.tenant_id
        self._limits = tenant.store.limits
        self._database = tenant.database
        self._clock = tenant.store.clock
        self._entropy = tenant.store.entropy
        self._transactions = tenant.store.transactions
        self._cursors = tenant.database[CURSORS]
        self._letters = tenant.database[LETTERS]

    def _transact(self, write: Callable[[Transaction], _T]) -> _T:
        return transacted(self._transactions, self._clock, self._entropy, self._limits, write)

    def _collection(self, name: str, transaction: Transaction | None) -> Collection[dict[str, Any]]:
        database: Database[dict[str, Any]] = self._database if transaction is None else transaction.database
        return database[name]

    # Reading consumers and their stream.

    def look(self, consumer_id: str) -> ConsumerSnapshot:
        """Reads the consumer before the head, so an advancing cursor never appears beyond the head."""
        replaying = {"tenant_id": self._tenant_id, "state": LetterState.REPLAYING.value}
        pipeline: list[dict[str, Any]] = [
            _join_one(CURSORS, "rows", self._filter(consumer_id, {})),
            _join_one(SEQUENCES, "heads", {"_id": self._tenant_id}),
            _join_one(LETTERS, "replays", {**replaying, "_id": keys_under(self._key(consumer_id))}),
        ]
        with translated():
            (found,) = aggregate_given(self._database.with_options(codec_options=_RAW), [{"now": NOW}], pipeline)
            consumers = [decode_consumer(document) for document in found["rows"]]
            return ConsumerSnapshot(
                consumer=consumers[0] if consumers else None,
                head=head_of(next(iter(found["heads"]), None), self._tenant_id),
                now=found["now"].replace(tzinfo=UTC),
                replays=bool(list(found["replays"])),
            )

    def all(self) -> Sequence[Consumer]:
        """Includes malformed registrations, which block pruning of the stream."""
        with translated():
            found = raw(self._cursors).find({"tenant_id": self._tenant_id}).sort("consumer_id", 1)
            return [decode_consumer(document) for document in found.batch_size(_BATCH)]

    def _find(self, consumer_id: str, transaction: Transaction | None = None) -> Consumer | None:
        cursors = raw(self._collection(CURSORS, transaction))
        with translated():
            found = cursors.find_one(self._filter(consumer_id, {}), session=session_of(transaction), hint=BY_ID)
        return None if found is None else decode_consumer(found)

    def _head(self, transaction: Transaction | None = None) -> int:
        with translated():
            return read_head(self._collection(SEQUENCES, transaction), self._tenant_id, session_of(transaction))

    def _event_times(self, sequences: list[int]) -> Mapping[int, object]:
        """Return `occurred_at` by sequence number, for at least these events and the oldest stored one."""
        outbox = self._database[OUTBOX]
        wanted = {"_id": 0, "sequence": 1, "occurred_at": 1}
        with translated():
            events = outbox.find({"tenant_id": self._tenant_id, "sequence": {"$gt": 0}}, wanted)
            oldest = events.sort("sequence", 1).limit(1)
            exact = outbox.find({"tenant_id": self._tenant_id, "sequence": {"$in": sequences}}, wanted)
            times = {whole_number(event["sequence"]): event.get("occurred_at") for event in chain(oldest, exact)}
        return {sequence: at for sequence, at in times.items() if sequence is not None}

    # Writing consumers.

    def wake(self, consumer_ids: Iterable[str]) -> Sequence[str]:
        unleased = lease_expired(self._limits.longest_consumer_lease + self._limits.op_timeout)
        no_cursor = {"$not": {"$isNumber": "$last_acked_sequence"}}
        behind = {"$lt": ["$last_acked_sequence", self._head()]}
        waiting = {
            "_id": {"$in": [self._key(consumer_id) for consumer_id in consumer_ids]},
            "tenant_id": self._tenant_id,
            **POLLABLE,
            "failing": None,
            "$expr": {"$and": [unleased, {"$or": [no_cursor, behind]}]},
        }
        with translated():
            found = self._cursors.find(waiting, {"consumer_id": 1}, hint=BY_ID)
            woken = {document["_id"]: document["consumer_id"] for document in found}
            if woken:
                still_waiting = {**waiting, "_id": {"$in": list(woken)}}
                self._cursors.update_many(still_waiting, setting(**DUE_NOW), hint=BY_ID)
        return sorted(woken.values())

    def _update_in(
        self, transaction: Transaction, consumer_id: str, query: Filter, update: Pipeline
    ) -> datetime | None:
        found = self._modify(self._filter(consumer_id, query), update, transaction)
        return None if found is None else written_at(found)

    def _modify(
        self, query: Filter, update: Pipeline, transaction: Transaction | None = None, *, upsert: bool = False
    ) -> RawBSONDocument | None:
        with translated():
            return raw(self._collection(CURSORS, transaction)).find_one_and_update(
                query,
                update,
                upsert=upsert,
                return_document=ReturnDocument.AFTER,
                hint=BY_ID,
                session=session_of(transaction),
            )

    def _filter(self, consumer_id: str, query: Filter) -> Filter:
        return {"_id": self._key(consumer_id), "tenant_id": self._tenant_id, **query}

    # Dead letters.

    def dead(
        self, criteria: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        if not criteria.asks_for(LetterKind.DELIVERY):
            return []
        query = self._dead_filter(criteria)
        return dead_page(self._letters, query, "parked_at", filters=criteria, after=after, limit=limit)

    def dead_counts(self, criteria: DeadFilter) -> Mapping[LetterGroup, int]:
        if not criteria.asks_for(LetterKind.DELIVERY):
            return {}
        group = {"name": "$consumer_id", "error_class": "$failure_class"}
        counts: Counter[LetterGroup] = Counter()
        for keys, letters in dead_groups(self._letters, self._dead_filter(criteria), "parked_at", criteria, group):
            counts[group_of(LetterKind.DELIVERY, keys)] += letters
        return counts

    def _dead_filter(self, criteria: DeadFilter) -> dict[str, Any]:
        query = {"tenant_id": self._tenant_id, "state": LetterState.UNRESOLVED.value}
        if criteria.consumer_id:
            query["consumer_id"] = criteria.consumer_id
        if criteria.error_class:
            query["failure_class"] = criteria.error_class
        return query

    def prune_letters(self, older_than: timedelta, limit: int) -> int:
        resolved = {"tenant_id": self._tenant_id, "state": LetterState.RESOLVED.value}
        old = {**resolved, "$expr": {"$lt": ["$settled_at", before_now(older_than)]}}
        with translated():
            found = self._letters.find(old, {"_id": 1}).limit(limit).batch_size(limit + 1)
            keys = [document["_id"] for document in found]
            if not keys:
                return 0
            return self._letters.delete_many({"_id": {"$in": keys}, **resolved}, hint=BY_ID).deleted_count

    def _update_letter(self, transaction: Transaction, key: str, query: Filter, update: Pipeline) -> datetime | None:
        with translated():
            found = self._collection(LETTERS, transaction).find_one_and_update(
                {"_id": key, "tenant_id": self._tenant_id, **query},
                update,
                return_document=ReturnDocument.AFTER,
                hint=BY_ID,
                session=session_of(transaction),
            )
        return None if found is None else found["updated_at"]

    # Audit records.

    def _audit(  # noqa: PLR0913 - the fields of a record
        self,
        transaction: Transaction,
        code: str,
        consumer_id: str,
        at: datetime,
        detail: Mapping[str, str | int],
        *,
        by: str = "",
        why: str = "",
        key: str = "",
    ) -> bool:
        """Write an audit record. Return False if its key exists. Without a `key`, it gets a unique one."""
        detail = {"consumer_id": consumer_id, **detail}
        key = key or fresh_key()
        return write_audit(
            transaction, self._tenant_id, key=key, code=code, subject=consumer_id, at=at, by=by, why=why, detail=detail
        )

    def _was_audited(self, transaction: Transaction, key: str) -> bool:
        return bool(audited(transaction, self._tenant_id, [key]))

    def _key(self, *ids: str) -> str:
        """Return the key of a consumer or, with an event id too, of its dead letter."""
        return join_key(self._tenant_id, *ids)

    def _scope(self, consumer_id: str) -> Scope:
        return Scope(PauseKind.CONSUMER, self._tenant_id, consumer_id)


def keys_under(parent: str) -> dict[str, str]:
    """Return the range of keys that start with `parent|`. The character after `|` is `}`."""
    return {"$gt": parent + "|", "$lt": parent + "}"}


def _join_one(collection: str, name: str, query: dict[str, Any]) -> dict[str, Any]:
    """Return a stage that joins at most one document from another collection."""
    return {"$lookup": {"from": collection, "pipeline": [{"$match": query}, {"$limit": 1}], "as": name}}
