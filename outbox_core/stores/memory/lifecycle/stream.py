"""A tenant's in-memory lifecycle stream."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.errors import EventConflictError
from outbox_core.lifecycle.events import LifecycleChange, LifecycleEvent, event_type, numbered
from outbox_core.lifecycle.store import StreamPage
from outbox_core.stores.codec.lifecycle import OUTBOX, SEQUENCES, damaged_counter, entry_of, event_document
from outbox_core.stores.memory.database import inside, storable_document

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.stores.memory.database import Document, MemoryDatabase


class MemoryLifecycleStream:
    """Implements `LifecycleStream`."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def append(self, change: LifecycleChange, transaction: Transaction) -> LifecycleEvent:
        event_type(change.event_type)
        opened = inside(transaction)
        with self._database.lock:
            counter = self._database.get(SEQUENCES, self._tenant_id, opened) or {"last_sequence": 0}
            event = numbered(change, self._tenant_id, counter["last_sequence"] + 1, self._database.clock.now())
            counter = {**counter, "_id": self._tenant_id, "tenant_id": self._tenant_id, "last_sequence": event.sequence}
            self._database.put(SEQUENCES, counter, opened)
            document = storable_document({"_id": join_key(self._tenant_id, event.event_id), **event_document(event)})
            if self._database.insert(OUTBOX, document, opened) is not None:
                if opened is not None:
                    opened.undo()
                raise EventConflictError(duplicates=[event.event_id])
        return event

    def head(self) -> int:
        with self._database.lock:
            counter = self._database.get(SEQUENCES, self._tenant_id)
        head = 0 if counter is None else counter["last_sequence"]
        if not isinstance(head, int):
            raise damaged_counter(self._tenant_id)
        return head

    def read_after(self, sequence: int, limit: int) -> StreamPage:
        with self._database.lock:
            head = self.head()
            found = [one for one in self.documents_after(sequence) if one["sequence"] <= head]
        return StreamPage(head, tuple(entry_of(document, document["sequence"]) for document in found[:limit]))

    def floor(self) -> int:
        with self._database.lock:
            events = self.documents_after(0)
            return int(events[0]["sequence"]) if events else self.head() + 1

    def prune(self, up_to: int, older_than: timedelta, limit: int) -> int:
        with self._database.lock:
            before = self._database.clock.now() - older_than
            removed = 0
            for document in self.documents_after(0)[:limit]:
                occurred_at = document["occurred_at"]
                # An event without a date counts as old. Every consumer has already passed it.
                if document["sequence"] > up_to or (isinstance(occurred_at, datetime) and occurred_at >= before):
                    break
                self._database.delete(OUTBOX, document["_id"])
                removed += 1
        return removed

    def documents_after(self, sequence: int) -> list[Document]:
        """Return the documents after a sequence number, in ascending order."""
        found = self._database.documents(OUTBOX).values()
        own = [one for one in found if one["tenant_id"] == self._tenant_id and one["sequence"] > sequence]
        return sorted(own, key=lambda document: document["sequence"])
