"""The in-memory server's storage: collections, indexes and transactions behind one lock.

Writes replace documents and never mutate them, so a snapshot is a shallow copy of the tables. A transaction buffers its
writes until it commits. As in MongoDB, it locks the keys it writes, and a second transaction that writes them gets a
write conflict. A write outside a transaction, which MongoDB would block, times out at once.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime, timedelta
from threading import RLock
from typing import TYPE_CHECKING, Any, cast

from pymongo.errors import DuplicateKeyError, ExecutionTimeout, OperationFailure

from outbox_core.local.memory.filters import matching
from outbox_core.local.memory.scans import Wanted, scan
from outbox_core.local.memory.tables import Table
from outbox_core.local.memory.values import order

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator, Mapping, Sequence

    from outbox_core.local.memory.clock import MemoryClock
    from outbox_core.local.memory.values import Document

    Documents = dict[Hashable, Any]

_EXPIRY_PASS = timedelta(seconds=1)


@dataclass(frozen=True, slots=True)
class Index:
    """An index. It has the documents that match `partial`."""

    name: str
    keys: Sequence[tuple[str, int]]
    partial: Document
    is_unique: bool = False
    time_to_live: timedelta | None = None


ID_INDEX = Index("_id_", [("_id", 1)], {}, is_unique=True)


def key_of(identity: Any) -> Hashable:
    """Return the key of an `_id` in its table."""
    return order(identity) if isinstance(identity, dict | list) else identity


def aborted(reason: str) -> OperationFailure:
    """Return the error after which a transaction can be tried again."""
    return OperationFailure(reason, 112, {"errorLabels": ["TransientTransactionError"]})


class MemoryDatabase:
    """The documents of all collections. Callers must hold `lock`, which is reentrant."""

    def __init__(self, clock: MemoryClock, indexes: Mapping[str, Sequence[Index]]) -> None:
        self.clock = clock
        self.indexes = indexes
        self._unique = {name: [one for one in own if one.is_unique] for name, own in indexes.items()}
        self.with_ttl = {name: [one for one in own if one.time_to_live is not None] for name, own in indexes.items()}
        self.lock = RLock()
        self.tables: defaultdict[str, Documents] = defaultdict(Table)
        self.holders: dict[tuple[str, Hashable], MemoryTransaction] = {}
        self._expired_at: dict[str, datetime] = {}

    def documents(self, collection: str, transaction: MemoryTransaction | None = None) -> Mapping[Hashable, Document]:
        """Return a collection's documents by `_id`. A transaction sees its snapshot and its own writes."""
        return (self.tables if transaction is None else transaction.tables)[collection]

    def table(self, collection: str) -> Table:
        """Return a collection's committed documents, with their views."""
        return cast("Table", self.tables[collection])

    def write(
        self, collection: str, old: Document | None, new: Document | None, transaction: MemoryTransaction | None = None
    ) -> None:
        """Insert, replace or remove a document. Raises the driver's errors."""
        removed = dict(self._entries(collection, old))
        added = dict(self._entries(collection, new))
        tables = self.tables if transaction is None else transaction.tables
        kept = {entry for entry in added if entry in removed and entry[0] != collection}
        changed = [entry for entry in {**removed, **added} if entry not in kept]
        for table, key in changed:
            self._require_free(table, key, transaction)
        for (table, key), index in added.items():
            if (table, key) not in removed and key in tables[table]:
                details = {"keyPattern": dict(index.keys), "code": 11000}
                raise DuplicateKeyError(f"duplicate key in {collection}, index {index.name}", 11000, details)
        for table, key in changed:
            _put(tables[table], key, new if (table, key) in added else None)
            if transaction is not None:
                self.holders[table, key] = transaction

    def _entries(self, collection: str, document: Document | None) -> Iterator[tuple[tuple[str, Hashable], Index]]:
        """Yield a document's table and key in each unique index."""
        if document is None:
            return
        yield (collection, key_of(document["_id"])), ID_INDEX
        for index in self._unique.get(collection, ()):
            if not index.partial or matching([document], index.partial, {}):
                key = tuple(order(document.get(name)) for name, _ in index.keys)
                yield (f"{collection} {index.name}", key), index

    def _require_free(self, table: str, key: Hashable, transaction: MemoryTransaction | None) -> None:
        """Raise if another transaction has locked the key, or written it since this one's snapshot."""
        holder = self.holders.get((table, key))
        if holder is transaction and holder is not None:
            return
        if transaction is None:
            if holder is not None:
                raise ExecutionTimeout(f"{table}: this write is blocked by an open transaction", 50)
        elif holder is not None or transaction.tables[table].get(key) is not self.tables[table].get(key):
            raise aborted(f"{table}: write conflict with another transaction")

    def expire(self, collection: str = "", *, at_once: bool = False) -> None:
        """Apply the TTL indexes of one collection, or of all. Unless `at_once`, once a second."""
        now = self.clock.now()
        if at_once or now >= self._expired_at.get(collection, now - _EXPIRY_PASS) + _EXPIRY_PASS:
            self._expired_at[collection] = now
            for name in [collection] if collection else self.indexes:
                self._expire(name, now)

    def _expire(self, collection: str, now: datetime) -> None:
        for index in self.with_ttl.get(collection, ()):
            if index.time_to_live is not None:
                expired = {**index.partial, index.keys[0][0]: {"$lte": now - index.time_to_live}}
                for document in scan(self.tables[collection], expired, Wanted(), {}):
                    if (collection, key_of(document["_id"])) not in self.holders:
                        self.write(collection, document, None)


def _put(table: Documents, key: Hashable, value: Document | None) -> None:
    if value is None:
        table.pop(key, None)
    else:
        table[key] = value


class MemoryTransaction:
    """An open transaction. Its `tables` are the snapshot with its own writes."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database
        self.tables: defaultdict[str, Documents] = defaultdict(dict)
        self.tables.update({name: dict(table) for name, table in database.tables.items()})
        self.is_aborted = False

    def commit(self) -> None:
        """Make the writes visible."""
        for table, key in self._release():
            _put(self._database.tables[table], key, self.tables[table].get(key))

    def abort(self) -> None:
        """Discard the writes."""
        self._release()
        self.is_aborted = True

    def _release(self) -> list[tuple[str, Hashable]]:
        holders = self._database.holders
        held = [entry for entry, holder in holders.items() if holder is self]
        for entry in held:
            del holders[entry]
        return held
