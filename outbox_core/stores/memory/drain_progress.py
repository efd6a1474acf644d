"""A tenant's in-memory drain cursor and journal."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.errors import InvariantError
from outbox_core.events.store import JOURNAL_ITEMS, Cursor, JournalEntry
from outbox_core.stores.codec.events import (
    decode_cursor,
    decode_journal,
    encode_journal_entry,
    encode_progress,
    new_cursor,
    overlapping,
)
from outbox_core.stores.memory.documents import storable_document

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.events.model import Mark, Poison
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_CURSORS = "trigger_cursors"
_JOURNAL = "drain_journal"


class MemoryDrainProgress:
    """The DrainProgress in memory."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def look(self) -> Cursor | None:
        with self._database.lock:
            stored = self._database.get(_CURSORS, self._tenant_id)
        return None if stored is None else self._decode(stored)

    def load(self) -> Cursor:
        with self._database.lock:
            stored = self._database.get(_CURSORS, self._tenant_id)
            if stored is None:
                stored = new_cursor(self._tenant_id)
                self._database.put(_CURSORS, stored)
        return self._decode(stored)

    def commit(
        self,
        read: Cursor,
        *,
        seq: int,
        marks: tuple[Mark, ...],
        poison: Poison,
        entry: JournalEntry | None,
    ) -> bool:
        if seq < read.seq:
            raise InvariantError(f"the cursor of {self._tenant_id} cannot move back from {read.seq} to {seq}")
        with self._database.lock:
            stored = self._database.get(_CURSORS, self._tenant_id)
            if entry is not None and read.journal >= JOURNAL_ITEMS:
                for document in (stored or {}).get("journal", ()):
                    # A duplicate was left by an interrupted earlier copy.
                    self._database.insert(_JOURNAL, document)
            if stored is None or (stored.get("seq", 0), stored.get("rev", 0)) != (read.seq, read.rev):
                return False
            moved: Document = {
                **stored,
                **encode_progress(seq, marks, poison),
                "rev": read.rev + 1,
                "updated_at": self._database.clock.now(),
            }
            if entry is not None:
                kept = stored.get("journal", []) if read.journal < JOURNAL_ITEMS else []
                items = stored.get("journal_items", 0) if kept else 0
                moved |= {
                    "entry_id": entry.entry_id,
                    "journal": [*kept, encode_journal_entry(self._tenant_id, entry, read.now)],
                    "journal_items": items + 1 + len(entry.skips),
                }
            self._database.put(_CURSORS, storable_document(moved))
            return True

    def journal(self, after: int, upto: int, limit: int) -> Sequence[JournalEntry]:
        return overlapping(self._all().values(), after, upto)[:limit]

    def entries(self, entry_ids: Iterable[str]) -> Mapping[str, JournalEntry]:
        known = self._all()
        return {entry_id: known[entry_id] for entry_id in entry_ids if entry_id in known}

    def _all(self) -> Mapping[str, JournalEntry]:
        """Return every entry that decodes, by its id."""
        with self._database.lock:
            moved = self._database.of_tenant(_JOURNAL, self._tenant_id)
            cursor = self._database.get(_CURSORS, self._tenant_id) or {}
        return decode_journal([*moved, *cursor.get("journal", ())])

    def _decode(self, stored: Document) -> Cursor:
        paused = isinstance(stored.get("paused_at"), datetime)
        return decode_cursor(self._tenant_id, {**stored, "paused": paused, "now": self._database.clock.now()})
