"""A tenant's in-memory drain cursor and journal."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.common.limits import MAX_EVENT_BATCH
from outbox_core.errors import InvariantError
from outbox_core.events.model import Mark, Poison
from outbox_core.events.store import JOURNAL_ITEMS, Cursor, JournalEntry
from outbox_core.stores.memory.documents import Fields, storable_document

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.stores.memory.database import Document, MemoryDatabase

_CURSORS = "trigger_cursors"
_JOURNAL = "drain_journal"


class MemoryDrainProgress:
    """Implements ports.drain_progress.DrainProgress."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def look(self) -> Cursor | None:
        with self._database.lock:
            stored = self._database.get(_CURSORS, self._tenant_id)
            if stored is None:
                return None
            return Cursor(
                seq=stored.get("seq", 0),
                rev=stored.get("rev", 0),
                now=self._database.clock.now(),
                marks=tuple(Mark(mark["last_seq"], mark["at"]) for mark in stored.get("marks", ())),
                poison=Poison(
                    {int(seq): count for seq, count in stored.get("poison", {}).items()}, stored.get("poison_at")
                ),
                entry_id=stored.get("entry_id", ""),
                journal=stored.get("journal_items", 0),
                paused=isinstance(stored.get("paused_at"), datetime),
            )

    def load(self) -> Cursor:
        with self._database.lock:
            found = self.look()
            if found is None:
                self._database.put(_CURSORS, {"_id": self._tenant_id, "tenant_id": self._tenant_id, "seq": 0, "rev": 0})
            return found or Cursor(seq=0, rev=0, now=self._database.clock.now())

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
                "seq": seq,
                "rev": read.rev + 1,
                "marks": [{"last_seq": mark.last_seq, "at": mark.at} for mark in marks],
                "poison": {str(failing): count for failing, count in poison.counts.items()},
                "poison_at": poison.counted_at,
                "updated_at": self._database.clock.now(),
            }
            if entry is not None:
                kept = stored.get("journal", []) if read.journal < JOURNAL_ITEMS else []
                items = stored.get("journal_items", 0) if kept else 0
                moved |= {
                    "entry_id": entry.entry_id,
                    "journal": [*kept, self._entry_document(entry, read)],
                    "journal_items": items + 1 + len(entry.skips),
                }
            self._database.put(_CURSORS, storable_document(moved))
            return True

    def journal(self, after: int, upto: int, limit: int) -> Sequence[JournalEntry]:
        ahead = upto + MAX_EVENT_BATCH
        touch = [one for one in self._all().values() if after < one.last_seq < ahead and one.first_seq <= upto]
        return sorted(touch, key=lambda entry: (entry.last_seq, entry.first_seq))[:limit]

    def entries(self, entry_ids: Iterable[str]) -> Mapping[str, JournalEntry]:
        known = self._all()
        return {entry_id: known[entry_id] for entry_id in entry_ids if entry_id in known}

    def _all(self) -> Mapping[str, JournalEntry]:
        """Return every entry that decodes, by its id."""
        with self._database.lock:
            moved = [d for d in self._database.documents(_JOURNAL).values() if d.get("tenant_id") == self._tenant_id]
            standing = (self._database.get(_CURSORS, self._tenant_id) or {}).get("journal", ())
        entries: dict[str, JournalEntry] = {}
        for document in [*moved, *standing]:
            with suppress(ValueError):
                entry = _entry(document)
                entries[entry.entry_id] = entry
        return entries

    def _entry_document(self, entry: JournalEntry, read: Cursor) -> Document:
        return storable_document(
            {
                "_id": join_key(self._tenant_id, entry.entry_id),
                "tenant_id": self._tenant_id,
                "entry_id": entry.entry_id,
                "follows": entry.follows,
                "first_seq": entry.first_seq,
                "last_seq": entry.last_seq,
                "rows": entry.rows,
                "skips": [{"seq": seq, "reason": reason} for seq, reason in entry.skips],
                "drained_at": read.now,
                "rules": entry.rules,
                **({"boards": list(entry.boards)} if entry.boards else {}),
            }
        )


def _entry(document: object) -> JournalEntry:
    """Decode a journal entry. Raises ValueError if it is malformed."""
    fields = Fields(document)
    skips = [Fields(skip) for skip in fields.sequence("skips")]
    return JournalEntry(
        entry_id=fields.text("entry_id", None),
        follows=fields.text("follows"),
        first_seq=fields.number("first_seq"),
        last_seq=fields.number("last_seq"),
        rows=fields.count("rows"),
        skips=tuple((skip.number("seq"), skip.text("reason")) for skip in skips),
        rules=fields.text_or_none("rules"),
        boards=fields.texts("boards"),
        drained_at=fields.instant_or_none("drained_at"),
    )
