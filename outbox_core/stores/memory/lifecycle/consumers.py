"""The in-memory reads and writes for a tenant's consumers and their dead letters."""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from copy import deepcopy
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.ids import join_key
from outbox_core.effects.dead_letters import LetterGroup, LetterKind, order_of
from outbox_core.errors import LeaseLostError
from outbox_core.lifecycle.consumers import ConsumerSnapshot, LetterState
from outbox_core.stores.codec.lifecycle import CURSORS, LETTERS, consumer_of, cursor_of
from outbox_core.stores.codec.pauses import PAUSES
from outbox_core.stores.codec.transitions import NOW
from outbox_core.stores.consumer_documents import DUE_NOW, OPEN_STATES, setting
from outbox_core.stores.consumers import BaseConsumers
from outbox_core.stores.memory.audit import MemoryAuditLog
from outbox_core.stores.memory.database import Document, inside, storable_document
from outbox_core.stores.memory.expressions import matches, updated
from outbox_core.stores.memory.lifecycle.stream import MemoryLifecycleStream
from outbox_core.stores.memory.pauses import write_pause, write_resumption

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import DeadFilter, LetterPosition, OperatorRequest
    from outbox_core.effects.pauses import Scope
    from outbox_core.lifecycle.consumers import Consumer, Lease
    from outbox_core.stores.consumer_documents import ConsumerAudit, Filter, Pipeline
    from outbox_core.stores.memory.database import MemoryDatabase, MemoryTransaction

_T = TypeVar("_T")


class _Locked:
    """The store's own transaction: its writes apply at once, and the database lock makes them atomic."""

    session = None
    database = None

    def commit(self) -> None:
        pass


class MemoryConsumers(BaseConsumers[Document]):
    """Implements `ConsumerStore`."""

    def __init__(self, database: MemoryDatabase, tenant_id: str, limits: Limits) -> None:
        super().__init__(tenant_id, limits)
        self._database = database
        self._audit_log = MemoryAuditLog(database, tenant_id)
        self._stream = MemoryLifecycleStream(database, tenant_id)

    # Transactions.

    def acknowledge_in(
        self, transaction: Transaction, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()
    ) -> None:
        with self._joining(transaction):
            super().acknowledge_in(transaction, lease, read=read, sequence=sequence, superseded=superseded)

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        with self._joining(transaction):
            super().replayed_in(transaction, lease, event_id, why=why)

    @contextmanager
    def _joining(self, transaction: Transaction) -> Iterator[None]:
        """Hold the lock for writes in an observer's transaction, and abort it if the lease was lost."""
        opened = _opened(transaction)
        with self._database.lock:
            try:
                yield
            except LeaseLostError:
                if opened is not None:
                    opened.undo()
                raise

    def _transact(self, write: Callable[[Transaction], _T]) -> _T:
        with self._database.lock:
            return write(_Locked())

    # Reading consumers and their stream.

    def look(self, consumer_id: str) -> ConsumerSnapshot:
        with self._database.lock:
            return ConsumerSnapshot(
                consumer=self._find(consumer_id),
                head=self._head(),
                now=self._database.clock.now(),
                replays=bool(self._letters(consumer_id, LetterState.REPLAYING)),
            )

    def all(self) -> Sequence[Consumer]:
        return [consumer_of(document) for document in self._consumers()]

    def _find(self, consumer_id: str, transaction: Transaction | None = None) -> Consumer | None:
        found = self._get(CURSORS, self._key(consumer_id), transaction)
        return None if found is None else consumer_of(found)

    def _consumers(self) -> list[Document]:
        return sorted(self._own(CURSORS), key=lambda document: str(document["consumer_id"]))

    def _head(self, transaction: Transaction | None = None) -> int:  # noqa: ARG002 - only operators read it, under the lock
        return self._stream.head()

    def _event_times(self, sequences: list[int]) -> Mapping[int, object]:
        with self._database.lock:
            events = self._stream.documents_after(min(sequences) - 1)
        return {event["sequence"]: event.get("occurred_at") for event in events}

    # Writing consumers.

    def wake(self, consumer_ids: Iterable[str]) -> Sequence[str]:
        wanted = set(consumer_ids)
        woken = []
        with self._database.lock:
            now = self._database.clock.now()
            head = self._head()
            for document in self._consumers():
                cursor = cursor_of(document.get("last_acked_sequence"))
                has_work = document.get("failing") is None and (cursor is None or cursor < head)
                if document["consumer_id"] in wanted and has_work and is_pollable(document, now, self._limits):
                    self._write(CURSORS, document, setting(**DUE_NOW))
                    woken.append(document["consumer_id"])
        return woken

    def _upsert(self, transaction: Transaction, consumer_id: str, update: Pipeline) -> tuple[Consumer, datetime]:
        key = self._key(consumer_id)
        before = self._get(CURSORS, key, transaction) or {"_id": key}
        written, at = self._write(CURSORS, before, update, transaction)
        return consumer_of(written), at

    def _update(self, consumer_id: str, query: Filter, update: Pipeline) -> bool:
        return self._transact(lambda locked: self._update_in(locked, consumer_id, query, update)) is not None

    def _update_in(
        self, transaction: Transaction, consumer_id: str, query: Filter, update: Pipeline
    ) -> datetime | None:
        return self._update_matching(CURSORS, self._key(consumer_id), query, update, transaction)

    def _update_if_free(
        self, consumer_id: str, owner: str, longest: timedelta, query: Filter, update: Pipeline
    ) -> tuple[Consumer, datetime] | None:
        with self._database.lock:
            now = self._database.clock.now()
            found = self._database.get(CURSORS, self._key(consumer_id))
            if found is None or not matches(found, query, now):
                return None
            if _is_leased(found, now, longest) and found.get("lease_owner") != owner:
                return None
            written, at = self._write(CURSORS, found, update)
        return consumer_of(written), at

    # Pauses.

    def _find_by_pause(
        self,
        transaction: Transaction,  # noqa: ARG002 - the lock is held
        consumer_ids: list[str] | None,
        *,
        paused: bool,
    ) -> Sequence[Document]:
        return [
            document
            for document in self._consumers()
            if (consumer_ids is None or document["consumer_id"] in consumer_ids)
            and document.get("retired_at") is None
            and (document.get("paused_at") is not None) is paused
        ]

    def _write_paused(
        self, transaction: Transaction, document: Mapping[str, Any], request: OperatorRequest, *, paused: bool
    ) -> None:
        self._write(CURSORS, document, setting(paused_at=NOW if paused else None, **DUE_NOW), transaction)
        write = write_pause if paused else write_resumption
        write(self._database, self._scope(document["consumer_id"]), request)

    def _delete_pause(self, transaction: Transaction, scope: Scope) -> None:  # noqa: ARG002 - the lock is held
        self._database.delete(PAUSES, scope.key)

    # Dead letters.

    def dead(
        self, criteria: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        found = sorted(self._dead(criteria), key=lambda letter: order_of(letter["parked_at"], letter["_id"]))
        if after is not None:
            start = order_of(after.parked_at, after.key)
            found = [letter for letter in found if order_of(letter["parked_at"], letter["_id"]) > start]
        return deepcopy(found[:limit])

    def dead_counts(self, criteria: DeadFilter) -> Mapping[LetterGroup, int]:
        kind = LetterKind.DELIVERY
        return Counter(
            LetterGroup(kind=kind, name=letter["consumer_id"], error_class=letter.get("failure_class", ""))
            for letter in self._dead(criteria)
        )

    def _dead(self, criteria: DeadFilter) -> list[Document]:
        if not criteria.asks_for(LetterKind.DELIVERY):
            return []
        return [
            letter
            for letter in self._letters(criteria.consumer_id or None, LetterState.UNRESOLVED)
            if isinstance(letter.get("parked_at"), datetime)
            and criteria.covers(letter["parked_at"])
            and criteria.error_class in {"", letter.get("failure_class")}
        ]

    def prune_letters(self, older_than: timedelta, limit: int) -> int:
        with self._database.lock:
            before = self._database.clock.now() - older_than
            old = [letter for letter in self._letters(None, LetterState.RESOLVED) if letter["settled_at"] < before]
            return sum(self._database.delete(LETTERS, letter["_id"]) for letter in old[:limit])

    def _find_letter(self, key: str, transaction: Transaction | None) -> Document | None:
        return self._get(LETTERS, key, transaction)

    def _list_letters(
        self, consumer_id: str | None, state: LetterState | None, after: str, limit: int
    ) -> Sequence[Document]:
        later = [letter for letter in self._letters(consumer_id, state) if str(letter["_id"]) > self._key(after)]
        return sorted(later, key=lambda letter: str(letter["_id"]))[:limit]

    def _letters(self, consumer_id: str | None, state: LetterState | None = None) -> list[Document]:
        return [
            letter
            for letter in self._own(LETTERS)
            if consumer_id in (None, letter["consumer_id"]) and state in (None, letter["state"])
        ]

    def _put_letter(self, transaction: Transaction, key: str, constants: Mapping[str, object]) -> None:
        self._database.put(LETTERS, storable_document({"_id": key, **constants}), _opened(transaction))

    def _update_letter(self, transaction: Transaction, key: str, query: Filter, update: Pipeline) -> datetime | None:
        return self._update_matching(LETTERS, key, query, update, transaction)

    def _update_open_letters(self, transaction: Transaction, consumer_id: str, constants: Mapping[str, object]) -> None:
        for letter in self._letters(consumer_id):
            if letter["state"] in OPEN_STATES:
                self._database.put(LETTERS, letter | storable_document(constants), _opened(transaction))

    # Audit records.

    def _audit(self, transaction: Transaction, record: ConsumerAudit) -> bool:
        unique = join_key(record.consumer_id, str(next(self._database.serial)))
        what = record.key.removeprefix(join_key(record.code, "")) or unique
        detail = {"consumer_id": record.consumer_id, **record.detail}
        opened = _opened(transaction)
        return self._audit_log.write(record.code, record.consumer_id, what, record.by, record.why, detail, opened)

    def _was_audited(self, transaction: Transaction, key: str) -> bool:
        return self._get("run_audit", self._key(key), transaction) is not None

    # Documents.

    def _decode(self, stored: Document) -> Document:
        return stored

    def _readable(self, stored: Document) -> Document:
        return stored

    def _get(self, collection: str, key: str, transaction: Transaction | None) -> Document | None:
        with self._database.lock:
            return self._database.get(collection, key, _opened(transaction))

    def _own(self, collection: str) -> list[Document]:
        with self._database.lock:
            return [one for one in self._database.documents(collection).values() if one["tenant_id"] == self._tenant_id]

    def _update_matching(
        self, collection: str, key: str, query: Filter, update: Pipeline, transaction: Transaction
    ) -> datetime | None:
        found = self._get(collection, key, transaction)
        if found is None or not matches(found, query, self._database.clock.now()):
            return None
        _, at = self._write(collection, found, update, transaction)
        return at

    def _write(
        self, collection: str, before: Mapping[str, Any], update: Pipeline, transaction: Transaction | None = None
    ) -> tuple[Document, datetime]:
        """Store an updated document. Return it and the server time."""
        written = storable_document(updated(dict(before), update, self._database.clock.now()))
        at = written.pop("updated_at")
        self._database.put(collection, written, _opened(transaction))
        return written, at


def _opened(transaction: Transaction | None) -> MemoryTransaction | None:
    return None if isinstance(transaction, _Locked) else inside(transaction)


def is_pollable(document: Document, now: datetime, limits: Limits) -> bool:
    """Return whether a consumer is not retired, paused, stopped or leased."""
    return (
        document.get("retired_at") is None
        and document.get("paused_at") is None
        and not document.get("stopped_for")
        and not _is_leased(document, now, limits.longest_consumer_lease + limits.op_timeout)
    )


def _is_leased(document: Document, now: datetime, longest: timedelta) -> bool:
    """Return whether the consumer is leased. A lease that ends more than `longest` ahead is invalid."""
    until = document.get("lease_until")
    return until is not None and now < until <= now + longest
