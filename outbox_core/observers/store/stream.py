"""A tenant's lifecycle stream, stored in lifecycle_sequences and lifecycle_outbox."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import ReturnDocument

from outbox_core.common.ids import join_key, require_own
from outbox_core.common.times import Time
from outbox_core.engine.mongo.decoding import StoredDocument, Whole, why_invalid
from outbox_core.engine.mongo.documents import decode_leniently, raw, whole_number
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.audit import write_audit
from outbox_core.engine.store.transitions_codec import NOW, before_now
from outbox_core.errors import ContentionError, EventConflictError, UnstorableRowError
from outbox_core.observers.events import LifecycleChange, LifecycleEvent, id_prefix, numbered
from outbox_core.observers.store.codec import OUTBOX, SEQUENCES, damaged_counter, event_document
from outbox_core.observers.store.documents import decode_entry
from outbox_core.observers.store.protocols import StreamPage

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import timedelta

    from pymongo.client_session import ClientSession
    from pymongo.collection import Collection

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant

_IN_ORDER = [("tenant_id", 1), ("sequence", 1)]
_BY_SEQUENCE = ("tenant_id", "sequence")


class StreamCounterDocument(StoredDocument):
    """A tenant's counter in lifecycle_sequences."""

    last_sequence: Whole
    numbered_at: Time


class MongoLifecycleStream:
    """Implements `StreamReader` on lifecycle_sequences and lifecycle_outbox, which are one consistency boundary.

    An abort rolls back the counter, so sequence numbers follow commit order without gaps. A missing one has therefore
    been pruned (L04, L12). Every call may raise TransientError.
    """

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._client = tenant.database.client
        self._sequences = tenant.database[SEQUENCES]
        self._outbox = tenant.database[OUTBOX]

    def append(self, change: LifecycleChange, transaction: Transaction) -> LifecycleEvent:
        """Store the change in the transaction, with the next sequence number and the server time.

        Raises InvalidInputError for an unknown type (L19) and EventConflictError if the event id exists. Appends are
        serialized: the later of two concurrent transactions gets ContentionError.
        """
        id_prefix(change.event_type)
        session = session_of(transaction)
        counter = self._next(transaction.database[SEQUENCES], session)
        event = numbered(change, self._tenant, counter.last_sequence, counter.numbered_at)
        document = {"_id": join_key(self._tenant, event.event_id), **event_document(event)}
        for refused in insert_all(transaction.database[OUTBOX], [document], session):
            if refused.code != DUPLICATE_KEY:
                raise UnstorableRowError(f"{event.event_id} cannot be stored: {refused.reason}")
            if refused.key == _BY_SEQUENCE:
                raise EventConflictError(taken=[event.sequence])
            raise EventConflictError(duplicates=[event.event_id])
        return event

    def audit(self, event: LifecycleEvent, by: str, why: str, transaction: Transaction) -> None:
        """Write the audit record of a change in the transaction, with the event type as its code.

        Raises ContentionError if another writer has already recorded the event.
        """
        require_own(self._tenant, event.tenant_id, "an event")
        detail: dict[str, str | int] = {"event_id": event.event_id, "sequence": event.sequence}
        if not write_audit(
            transaction,
            self._tenant,
            key=event.event_id,
            code=event.event_type,
            subject=event.task_id,
            at=event.occurred_at,
            by=by,
            why=why,
            detail=detail,
        ):
            raise ContentionError(f"lifecycle event {event.event_id} already has an audit record")

    def _next(self, sequences: Collection[dict[str, Any]], session: ClientSession | None) -> StreamCounterDocument:
        update = {
            "tenant_id": {"$literal": self._tenant},
            "last_sequence": {"$add": [{"$ifNull": ["$last_sequence", 0]}, 1]},
            "numbered_at": NOW,
        }
        with translated():
            found = sequences.find_one_and_update(
                {"_id": self._tenant},
                [{"$set": update}],
                upsert=True,
                return_document=ReturnDocument.AFTER,
                session=session,
            )
        try:
            return StreamCounterDocument.model_validate(found)
        except ValueError as error:
            raise damaged_counter(self._tenant, why_invalid(error)) from error

    def head(self) -> int:
        with translated():
            return read_head(self._sequences, self._tenant, None)

    def read_after(self, sequence: int, limit: int) -> StreamPage:
        """Reads the head first; otherwise the page could miss events committed below it."""
        with translated(), self._client.start_session(causal_consistency=True) as session:
            head = read_head(self._sequences, self._tenant, session)
            if head <= sequence:
                return StreamPage(head, ())
            query = {"tenant_id": self._tenant, "sequence": {"$gt": sequence, "$lte": head}}
            found = raw(self._outbox).find(query, session=session).sort("sequence", 1).limit(limit).batch_size(limit)
            documents = list(found)
        entries = []
        for document in documents:
            # Skip non-integer sequence numbers. The unique index treats 2, 2.0 and decimal 2 as equal.
            number = whole_number(decode_leniently(document).get("sequence"))
            if number is not None:
                entries.append(decode_entry(document, number))
        return StreamPage(head, tuple(entries))

    def floor(self) -> int:
        """Reads the head first, so the result never exceeds an event that commits later."""
        with translated(), self._client.start_session(causal_consistency=True) as session:
            head = read_head(self._sequences, self._tenant, session)
            query = {"tenant_id": self._tenant, "sequence": {"$gt": 0}}
            found = self._outbox.find(query, {"_id": 0, "sequence": 1}, session=session).sort("sequence", 1).limit(1)
            lowest = next((whole_number(event["sequence"]) for event in found), None)
        return head + 1 if lowest is None else lowest

    def prune(self, up_to: int, older_than: timedelta, limit: int) -> int:
        """The hint makes the delete run in ascending order, so a kill or failover leaves no gaps above the floor."""
        query = {"tenant_id": self._tenant, "sequence": {"$lte": up_to}}
        # An event without a date counts as old. Every consumer has already passed it.
        wanted = {"_id": 0, "sequence": 1, "old": {"$lt": ["$occurred_at", before_now(older_than)]}}
        with translated():
            last = None
            for event in self._outbox.find(query, wanted).sort("sequence", 1).limit(limit).batch_size(limit + 1):
                if not event["old"]:
                    break
                last = event["sequence"]
            if last is None:
                return 0
            old = {"tenant_id": self._tenant, "sequence": {"$lte": last}}
            return self._outbox.delete_many(old, hint=_IN_ORDER).deleted_count


def read_head(sequences: Collection[dict[str, Any]], tenant_id: str, session: ClientSession | None) -> int:
    """Return a tenant's last sequence number."""
    return head_of(sequences.find_one({"_id": tenant_id}, {"last_sequence": 1}, session=session), tenant_id)


def head_of(counter: Mapping[str, Any] | None, tenant_id: str) -> int:
    """Decode a tenant's counter, which is 0 if it is missing. Raises InvariantError if it is damaged."""
    head = 0 if counter is None else whole_number(counter.get("last_sequence"))
    if head is None:
        raise damaged_counter(tenant_id)
    return head
