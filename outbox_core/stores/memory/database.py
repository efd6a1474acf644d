"""The in-memory database: a clock, and collections, unique indexes and transactions behind one lock.

Writes replace documents and never mutate them, so a snapshot is a shallow copy of the tables. A transaction buffers its
writes until it commits. As in MongoDB, it locks the keys it writes, and a second transaction that writes them gets
ContentionError. A non-transactional write, which would block in MongoDB, raises TransientError immediately.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Hashable
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from threading import Lock, RLock
from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import DONE_TTL, RUN_TTL
from outbox_core.effects.states import State
from outbox_core.effects.workers import WORKER_TTL
from outbox_core.errors import ContentionError, InvalidInputError, InvariantError, TransientError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from contextlib import AbstractContextManager

    from outbox_core.common.transactions import CallersTransaction, Transaction

FROZEN_START = datetime(2030, 1, 1, tzinfo=UTC)

Document = dict[str, Any]
Table = dict[Hashable, Any]

UNIQUE: dict[str, tuple[tuple[str, ...], ...]] = {
    "board_events": (("tenant_id", "event_id"), ("tenant_id", "seq")),
    "lifecycle_outbox": (("tenant_id", "event_id"), ("tenant_id", "sequence")),
}
"""The unique indexes besides the one on `_id`, by collection."""

TIME_TO_LIVE = {
    "trigger_effects": ("done_at", DONE_TTL, State.DONE),
    "runs": ("finished_at", RUN_TTL, None),
    "chords": ("expires_at", timedelta(0), None),
    "results": ("expires_at", timedelta(0), None),
    "unique_keys": ("at", DONE_TTL, None),
    "workers": ("seen_at", WORKER_TTL, None),
}
"""The timestamp field, retention period and required state of each TTL index."""

_MAX_DEPTH = 100
_INTEGERS = range(-(2**63), 2**63)


class MemoryClock:
    """A server clock that tests can adjust. It also implements the process's Clock.

    A frozen clock moves only through `advance` and `sleep`, so waits are instant. A ticking clock follows real time.
    """

    def __init__(self, start: datetime | None = None, *, frozen: bool = False) -> None:
        self._frozen = frozen
        self._start = start or (FROZEN_START if frozen else datetime.now(UTC))
        self._began = time.monotonic()
        self._moved = timedelta(0)
        self._lock = Lock()

    def now(self) -> datetime:
        """Return the server's time: aware UTC, whole milliseconds."""
        return truncated(self._start + timedelta(seconds=self.monotonic()))

    def advance(self, delta: timedelta) -> None:
        """Advance the clock. A negative delta simulates a server clock that moves backward."""
        with self._lock:
            self._moved += delta

    def monotonic(self) -> float:
        """Return the seconds since the clock was created, including adjustments."""
        with self._lock:
            ran = 0.0 if self._frozen else time.monotonic() - self._began
            return ran + self._moved.total_seconds()

    def sleep(self, seconds: float) -> None:
        """Sleep, or advance the clock if it is frozen."""
        if self._frozen:
            self.advance(timedelta(seconds=seconds))
        else:
            time.sleep(seconds)


def truncated(instant: datetime) -> datetime:
    """Convert a time to its stored precision: UTC, whole milliseconds."""
    utc = instant.astimezone(UTC)
    return utc.replace(microsecond=utc.microsecond // 1_000 * 1_000)


class MemoryDatabase:
    """The documents of all tenants. Callers must hold `lock`, which is reentrant."""

    def __init__(self, clock: MemoryClock) -> None:
        self.clock = clock
        self.lock = RLock()
        self.serial = count()
        self._tables: defaultdict[str, Table] = defaultdict(dict)
        self._holders: dict[tuple[str, Hashable], MemoryTransaction] = {}

    def begin(self) -> MemoryTransaction:
        """Start a transaction on a snapshot of the current data."""
        return MemoryTransaction(self, {name: dict(table) for name, table in self._tables.items()})

    def documents(self, collection: str) -> Mapping[Hashable, Document]:
        """Return a collection's committed documents by `_id`."""
        return self._tables[collection]

    def of_tenant(self, collection: str, tenant_id: str) -> list[Document]:
        """Return a tenant's committed documents in insertion order. Takes the lock itself."""
        with self.lock:
            return [one for one in self._tables[collection].values() if one.get("tenant_id") == tenant_id]

    def get(self, collection: str, key: Hashable, transaction: MemoryTransaction | None = None) -> Document | None:
        """Return a document by id. A transaction sees its snapshot and its own writes."""
        if transaction is None:
            return self._tables[collection].get(key)
        document: Document | None = transaction.read(collection, key)
        return document

    def entry(
        self, collection: str, transaction: MemoryTransaction | None = None, /, **unique: Hashable
    ) -> Hashable | None:
        """Look up an id in a unique index, as seen by the transaction if one is given."""
        table = _index(collection, tuple(unique))
        values = tuple(unique.values())
        if transaction is None:
            return self._tables[table].get(values)
        key: Hashable | None = transaction.read(table, values)
        return key

    def insert(
        self, collection: str, document: Document, transaction: MemoryTransaction | None = None
    ) -> tuple[str, ...] | None:
        """Insert a document. Return the key pattern of the violated unique index, or None on success.

        Uniqueness is checked against current data, regardless of the transaction's snapshot.
        """
        entries: list[tuple[tuple[str, ...], str, Hashable, Any]] = [(("_id",), collection, document["_id"], document)]
        for pattern in UNIQUE.get(collection, ()):
            values = tuple(document.get(name) for name in pattern)
            entries.append((pattern, _index(collection, pattern), values, document["_id"]))
        for pattern, table, key, _value in entries:
            if key in self._tables[table] or (transaction is not None and transaction.wrote(table, key)):
                return pattern
        for _pattern, table, key, _value in entries:
            self._require_free(table, key, transaction)
        for _pattern, table, key, value in entries:
            self._write(table, key, value, transaction)
        return None

    def put(self, collection: str, document: Document, transaction: MemoryTransaction | None = None) -> None:
        """Insert or replace a document by `_id`, without updating unique indexes."""
        self._require_free(collection, document["_id"], transaction)
        self._write(collection, document["_id"], document, transaction)

    def delete(self, collection: str, key: Hashable) -> bool:
        """Remove a document and its index entries. Return whether it existed."""
        document = self._tables[collection].pop(key, None)
        if document is None:
            return False
        for pattern in UNIQUE.get(collection, ()):
            self._tables[_index(collection, pattern)].pop(tuple(document.get(name) for name in pattern), None)
        return True

    def expire(self, now: datetime) -> None:
        """Remove expired documents, like MongoDB's TTL indexes."""
        for collection, (field, retention, state) in TIME_TO_LIVE.items():
            for key, document in list(self._tables[collection].items()):
                since = document.get(field)
                indexed = state is None or document.get("state") == state
                if indexed and isinstance(since, datetime) and since + retention <= now:
                    self.delete(collection, key)

    def apply(self, transaction: MemoryTransaction) -> None:
        """Make a transaction's writes visible."""
        for (table, key), value in transaction.writes.items():
            self._tables[table][key] = value

    def release_locks(self, transaction: MemoryTransaction) -> None:
        """Release a transaction's locks."""
        for written in transaction.writes:
            self._holders.pop(written, None)

    def is_locked(self, collection: str, key: Hashable) -> bool:
        """Return whether an open transaction has written a document."""
        return (collection, key) in self._holders

    def _require_free(self, table: str, key: Hashable, transaction: MemoryTransaction | None) -> None:
        """Raise if another transaction has locked the key or written it since this one's snapshot."""
        holder = self._holders.get((table, key))
        if transaction is None:
            if holder is not None:
                raise TransientError(f"{table}: this write is blocked by an open transaction")
        elif (holder is not None and holder is not transaction) or transaction.misses(table, key, self._tables[table]):
            transaction.undo()
            raise ContentionError(f"{table}: write conflict with another transaction")

    def _write(self, table: str, key: Hashable, value: object, transaction: MemoryTransaction | None) -> None:
        if transaction is None:
            self._tables[table][key] = value
        else:
            transaction.write(table, key, value)
            self._holders[table, key] = transaction


class MemoryTransaction:
    """An open transaction with its snapshot and buffered writes. It has no driver session or database handle."""

    session = None
    database = None

    def __init__(self, database: MemoryDatabase, snapshot: Mapping[str, Table]) -> None:
        self.writes: dict[tuple[str, Hashable], Any] = {}
        self._database = database
        self._snapshot = snapshot
        self._undone = False
        self._committed = False

    def commit(self) -> None:
        """Apply all writes atomically. Raises ContentionError if the transaction was aborted."""
        with self._database.lock:
            if self._committed:
                return
            if self._undone:
                raise ContentionError("the transaction was aborted before its commit")
            self._database.apply(self)
            self._database.release_locks(self)
            self._committed = True

    def undo(self) -> None:
        """Abort the transaction unless it has committed."""
        with self._database.lock:
            if not self._committed:
                self._database.release_locks(self)
                self.writes.clear()
                self._undone = True

    def read(self, table: str, key: Hashable) -> Any:  # noqa: ANN401 - a document, or an index's id
        """Return the value that the transaction sees for a key, or None."""
        if (table, key) in self.writes:
            return self.writes[table, key]
        return self._snapshot.get(table, {}).get(key)

    def documents(self, collection: str) -> Table:
        """Return the documents that the transaction sees, by `_id`."""
        written = {key: value for (table, key), value in self.writes.items() if table == collection}
        return {**self._snapshot.get(collection, {}), **written}

    def wrote(self, table: str, key: Hashable) -> bool:
        """Return whether this transaction wrote the key."""
        return (table, key) in self.writes

    def misses(self, table: str, key: Hashable, stored: Table) -> bool:
        """Return whether the key changed since the snapshot, so that writing it would lose an update."""
        return self._undone or self._snapshot.get(table, {}).get(key) is not stored.get(key)

    def write(self, table: str, key: Hashable, value: object) -> None:
        """Buffer a write until the commit."""
        self.writes[table, key] = value


def _index(collection: str, pattern: tuple[str, ...]) -> str:
    return f"{collection} by {', '.join(pattern)}"


class MemoryTransactions:
    """The Transactions of the in-memory database."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    @contextmanager
    def begin(self) -> Iterator[Transaction]:
        with self._database.lock:
            transaction = self._database.begin()
        try:
            yield transaction
        finally:
            transaction.undo()

    def adopt(self, session: object) -> AbstractContextManager[CallersTransaction]:
        """Raise InvalidInputError: this store has no sessions."""
        raise InvalidInputError(
            f"session: the in-memory store does not support sessions, got {type(session).__name__}; "
            "append with run_in_transaction, or in a bot with run.transaction.append"
        )


def inside(transaction: Transaction | None) -> MemoryTransaction | None:
    """Narrow a transaction to MemoryTransaction. Raises InvariantError if it belongs to another store."""
    if transaction is None or isinstance(transaction, MemoryTransaction):
        return transaction
    raise InvariantError(f"the in-memory store cannot use a {type(transaction).__name__}")


def storable_document(document: Mapping[str, Any]) -> Document:
    """Return a document as MongoDB would read it back. Raises ValueError if it cannot be stored."""
    stored: Document = storable(dict(document))
    return stored


def require_storable(document: Mapping[str, Any], what: str) -> Document:
    """Like `storable_document`, for a caller's data. Raises InvalidInputError that names `what`."""
    try:
        return storable_document(document)
    except ValueError as error:
        raise InvalidInputError(f"{what} cannot be stored: {error}") from error


def storable(value: Any, depth: int = 0) -> Any:  # noqa: ANN401 - any value
    """Copy a value as MongoDB would read it back, with lists for tuples and times truncated to milliseconds.

    Raises ValueError for non-string keys, integers over 64 bits and unsupported types.
    """
    if depth > _MAX_DEPTH:
        raise ValueError(f"nested deeper than {_MAX_DEPTH}")
    match value:
        case None | bool() | float() | bytes():
            return value
        case int():
            if value not in _INTEGERS:
                raise ValueError("an integer over 64 bits")
            return int(value)
        case str():
            value.encode()  # A lone surrogate is a UnicodeEncodeError, which is a ValueError.
            return str.__str__(value)  # Bypass the __str__ of subclasses such as enums.
        case datetime():
            return truncated(value)
        case dict():
            return {_key(key): storable(item, depth + 1) for key, item in value.items()}
        case list() | tuple():
            return [storable(item, depth + 1) for item in value]
        case _:
            raise ValueError(f"a {type(value).__name__}")


def _key(key: object) -> str:
    if not isinstance(key, str) or "\0" in key:
        raise ValueError(f"the key {key!r:.80}")
    key.encode()
    return key
