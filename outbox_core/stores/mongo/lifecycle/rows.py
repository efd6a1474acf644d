"""Base class of the consumer store: collections, keys, fenced writes and transactions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from pymongo import ReturnDocument

from outbox_core.common.ids import join_key
from outbox_core.errors import ConsumerNotFoundError, ConsumerRetiredError, InvariantError, LeaseLostError
from outbox_core.stores.mongo.audit import fresh_key, write_audit
from outbox_core.stores.mongo.client import CODEC
from outbox_core.stores.mongo.documents import decode_leniently, raw
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.lifecycle.documents import consumer_of
from outbox_core.stores.mongo.lifecycle.transitions import edge_filter
from outbox_core.stores.mongo.transactions import session_of, transacted

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from datetime import datetime

    from bson.raw_bson import RawBSONDocument
    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.lifecycle.consumers import Consumer, Lease
    from outbox_core.lifecycle.states import DeliveryEdge
    from outbox_core.stores.mongo.transactions import MongoTransactions

_T = TypeVar("_T")

CURSORS = "lifecycle_consumer_cursors"
LETTERS = "lifecycle_dead_letters"

BY_ID = [("_id", 1)]
"""Hint for all writes by id. Without it, the planner may scan all of the tenant's documents."""


class ConsumerRows:
    """Access to a tenant's documents in lifecycle_consumer_cursors and lifecycle_dead_letters."""

    def __init__(
        self,
        database: Database[dict[str, Any]],
        tenant_id: str,
        limits: Limits,
        clock: Clock,
        entropy: Entropy,
        transactions: MongoTransactions,
    ) -> None:
        self._database = database
        self._tenant = tenant_id
        self._limits = limits
        self._clock = clock
        self._entropy = entropy
        self._transactions = transactions
        self._cursors = database[CURSORS]
        self._letters = database[LETTERS]

    def _key(self, consumer_id: str) -> str:
        return join_key(self._tenant, consumer_id)

    def _read(self, consumer_id: str, transaction: Transaction | None = None) -> Consumer | None:
        cursors: Collection[dict[str, Any]] = self._cursors if transaction is None else transaction.database[CURSORS]
        query = {"_id": self._key(consumer_id), "tenant_id": self._tenant}
        with translated():
            found = raw(cursors).find_one(query, session=session_of(transaction), hint=BY_ID)
        return None if found is None else consumer_of(found)

    def _require_standing(self, consumer_id: str, transaction: Transaction) -> Consumer:
        """Return the consumer, or raise ConsumerNotFoundError or ConsumerRetiredError."""
        found = self._require(consumer_id, transaction)
        if found.retired_at is not None:
            raise ConsumerRetiredError(f"consumer {consumer_id!r} is retired; register it again to bring it back")
        return found

    def _require(self, consumer_id: str, transaction: Transaction) -> Consumer:
        found = self._read(consumer_id, transaction)
        if found is None:
            raise ConsumerNotFoundError(f"tenant {self._tenant} has no consumer {consumer_id!r}")
        return found

    # Single-document writes.

    def _move(
        self,
        edge: DeliveryEdge,
        lease: Lease,
        update: list[dict[str, Any]],
        *,
        read: int | None = None,
        done: Callable[[Consumer], bool] = lambda _row: False,
        given_back: bool = False,
    ) -> bool:
        """Update a consumer under its lease. If nothing matches, return whether an earlier attempt succeeded."""
        query = edge_filter(edge, self._tenant, self._key(lease.consumer.consumer_id), lease, read)
        with translated():
            if self._cursors.update_one(query, update, hint=BY_ID).matched_count:
                return True
        return self._was_done(lease, done, given_back=given_back)

    def _was_done(self, lease: Lease, done: Callable[[Consumer], bool], *, given_back: bool = False) -> bool:
        row = self._read(lease.consumer.consumer_id)
        owner = "" if given_back else lease.consumer.lease_owner
        held = row is not None and row.retired_at is None and (row.fence, row.lease_owner) == (lease.fence, owner)
        return held and row is not None and done(row)

    def _move_in(
        self,
        transaction: Transaction,
        edge: DeliveryEdge,
        consumer_id: str,
        update: list[dict[str, Any]],
        *,
        lease: Lease | None = None,
        read: int | None = None,
    ) -> datetime | None:
        """Update a consumer in a transaction. Return the server time, or None if nothing matches."""
        found = self._change_in(transaction, edge, consumer_id, update, lease=lease, read=read)
        return None if found is None else written_at(found)

    def _change_in(
        self,
        transaction: Transaction,
        edge: DeliveryEdge,
        consumer_id: str,
        update: list[dict[str, Any]],
        *,
        lease: Lease | None = None,
        read: int | None = None,
        upsert: bool = False,
    ) -> RawBSONDocument | None:
        query = edge_filter(edge, self._tenant, self._key(consumer_id), lease, read)
        cursors: Collection[dict[str, Any]] = transaction.database[CURSORS]
        with translated():
            return raw(cursors).find_one_and_update(
                query,
                update,
                upsert=upsert,
                return_document=ReturnDocument.AFTER,
                hint=BY_ID,
                session=session_of(transaction),
            )

    def _audit(  # noqa: PLR0913 - one argument per stored field
        self,
        transaction: Transaction,
        edge_code: str,
        consumer_id: str,
        at: datetime,
        detail: Mapping[str, str | int],
        *,
        by: str = "",
        why: str = "",
        key: str = "",
    ) -> bool:
        """Write an audit record in the transaction. Return False if its key exists."""
        return write_audit(
            transaction,
            self._tenant,
            key=key or fresh_key(),
            code=edge_code,
            subject=consumer_id,
            at=at,
            by=by,
            why=why,
            detail={"consumer_id": consumer_id, **detail},
        )

    def _under_lease(self, write: Callable[[Transaction], None]) -> bool:
        """Run a short transaction. Return False if LeaseLostError aborted it."""
        try:
            self._transact(write)
        except LeaseLostError:
            return False
        return True

    def _transact(self, write: Callable[[Transaction], _T]) -> _T:
        """See `transacted`."""
        return transacted(self._transactions, self._clock, self._entropy, self._limits, write)


def written_at(document: RawBSONDocument) -> datetime:
    """Return the server time of the write that returned this document, even if other fields are malformed."""
    found = decode_leniently(document).get("updated_at")
    if found is None:
        raise InvariantError("a document was written without a timestamp")
    at: datetime = found.as_datetime(CODEC)
    return at


def end_of(prefix: str) -> str:
    """Return the exclusive upper bound for strings with this prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)
