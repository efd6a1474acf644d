"""A tenant's in-memory event log."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.payload import copy_json
from outbox_core.effects.model import BOARD
from outbox_core.errors import EventConflictError, InvariantError
from outbox_core.events.model import Event, Horizon, Tombstone, Undecodable
from outbox_core.events.store import Allocation, Head
from outbox_core.stores.codec.events import (
    decode_allocation,
    decode_log_entry,
    encode_event,
    encode_tombstone,
    horizon_of,
)
from outbox_core.stores.memory.documents import require_storable
from outbox_core.stores.memory.transactions import inside

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.events.model import LogEntry
    from outbox_core.stores.memory.database import Document, MemoryDatabase, MemoryTransaction

_SEQUENCES = "event_sequences"
_EVENTS = "board_events"


class MemoryEventLog:
    """The EventLog in memory."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def allocate(self, count: int) -> Allocation:
        if count < 1:
            raise InvariantError(f"cannot allocate {count} sequence numbers")
        with self._database.lock:
            counter = self._counter() or {"_id": self._tenant_id, "tenant_id": self._tenant_id}
            counter = {
                **counter,
                "last_seq": counter.get("last_seq", 0) + count,
                "was_undrained": counter.get("undrained") is True,
                "undrained": True,
                "numbered_at": self._database.clock.now(),
            }
            self._database.put(_SEQUENCES, counter)
        return decode_allocation(self._tenant_id, counter, count)

    def insert(self, events: Sequence[Event], transaction: Transaction | None = None) -> None:
        documents = [self._document(event) for event in events]
        opened = inside(transaction)
        duplicates: set[str] = set()
        taken: set[int] = set()
        with self._database.lock:
            for document in documents:
                refused = self._database.insert(_EVENTS, document, opened)
                if refused == ("tenant_id", "seq"):
                    taken.add(document["seq"])
                elif refused:
                    duplicates.add(document["event_id"])
                if refused and opened is not None:
                    opened.undo()
                    break
        if duplicates or taken:
            raise EventConflictError(duplicates=duplicates, taken=taken)

    def fill(self, seqs: Sequence[int]) -> int:
        tombstones = [encode_tombstone(self._tenant_id, seq) for seq in sorted(seqs)]
        with self._database.lock:
            return sum(self._database.insert(_EVENTS, tombstone) is None for tombstone in tombstones)

    def find(self, event_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, int]:
        with self._database.lock:
            found = self._with_ids(event_ids, inside(transaction))
            return {document["event_id"]: document["seq"] for document in found}

    def get(self, event_ids: Iterable[str]) -> Mapping[str, Event | Undecodable]:
        with self._database.lock:
            entries = {document["event_id"]: _entry(document) for document in self._with_ids(event_ids)}
        return {event_id: entry for event_id, entry in entries.items() if not isinstance(entry, Tombstone)}

    def read_after(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        above = [document for document in self._log() if document["seq"] > seq]
        return [_entry(document, bare=bare) for document in above[:limit]]

    def read_before(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        below = [document for document in reversed(self._log()) if document["seq"] < seq]
        return [_entry(document, bare=bare) for document in below[:limit]]

    def of_card(self, card_id: str, *, before: int | None = None, limit: int = 100) -> Sequence[LogEntry]:
        below = [document for document in reversed(self._log()) if before is None or document["seq"] < before]
        found = [one for one in below if one.get("source") == BOARD and one.get("subject") == card_id]
        return [_entry(document) for document in found[:limit]]

    def head(self) -> Head:
        with self._database.lock:
            return Head(last_seq=(self._counter() or {}).get("last_seq", 0), now=self._database.clock.now())

    def horizon(self, after: int) -> Horizon:
        return horizon_of(after, [document["seq"] for document in self._log() if document["seq"] > after])

    def clear_undrained(self, reached_seq: int) -> bool:
        with self._database.lock:
            counter = self._counter()
            if counter is None:
                return True
            if counter["last_seq"] != reached_seq:
                return False
            self._database.put(_SEQUENCES, {**counter, "undrained": False})
            return True

    def flag_undrained(self) -> bool:
        with self._database.lock:
            counter = self._counter()
            if counter is None or counter.get("undrained", False):
                return False
            self._database.put(_SEQUENCES, {**counter, "undrained": True})
            return True

    def _counter(self) -> Document | None:
        return self._database.get(_SEQUENCES, self._tenant_id)

    def _log(self) -> list[Document]:
        """Return the tenant's log in order, skipping documents without a sequence number."""
        documents = self._database.of_tenant(_EVENTS, self._tenant_id)
        numbered = [document for document in documents if isinstance(document.get("seq"), int)]
        return sorted(numbered, key=lambda document: document["seq"])

    def _with_ids(self, event_ids: Iterable[str], opened: MemoryTransaction | None = None) -> Iterator[Document]:
        for event_id in event_ids:
            key = self._database.entry(_EVENTS, opened, tenant_id=self._tenant_id, event_id=event_id)
            document = None if key is None else self._database.get(_EVENTS, key, opened)
            if document is not None:
                yield document

    def _document(self, event: Event) -> Document:
        return require_storable(encode_event(self._tenant_id, event), f"event {event.event_id}")


def _entry(document: Document, *, bare: bool = False) -> LogEntry:
    if bare:
        return decode_log_entry(document["seq"], {**document, "data": {}, "trace": {}})
    # Copied, because a bot may modify it.
    return decode_log_entry(document["seq"], {**document, "data": copy_json(document.get("data", {}))})
