"""A tenant's drain cursor (trigger_cursors) and journal (drain_journal)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import join_key
from outbox_core.common.limits import MAX_EVENT_BATCH
from outbox_core.errors import TransientError
from outbox_core.events.store import JOURNAL_ITEMS, Cursor, JournalEntry
from outbox_core.stores.codec.events import (
    decode_cursor,
    decode_journal,
    encode_journal_entry,
    encode_progress,
    new_cursor,
    overlapping,
)
from outbox_core.stores.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.stores.mongo.inserts import insert_all

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from pymongo.database import Database

    from outbox_core.events.model import Mark, Poison


CURSOR_FIELDS = {
    **dict.fromkeys(("seq", "rev", "marks", "poison", "poison_at", "entry_id", "journal_items", "floor"), 1),
    "paused": {"$eq": [{"$type": "$paused_at"}, "date"]},
    "now": "$$NOW",
}


class MongoDrainProgress:
    """The DrainProgress in trigger_cursors and drain_journal."""

    def __init__(self, database: Database[dict[str, Any]], tenant_id: str) -> None:
        self._tenant = tenant_id
        self._cursors = database["trigger_cursors"]
        self._journal = database["drain_journal"]

    def look(self) -> Cursor | None:
        found = self._read()
        return None if found is None else self.decode(found)

    def load(self) -> Cursor:
        found = self._read()
        if found is None:
            # A duplicate key means that a concurrent drain created the cursor.
            insert_all(self._cursors, [new_cursor(self._tenant)])
            found = self._read()
        return self.decode(found)

    def decode(self, found: Mapping[str, Any] | None) -> Cursor:
        """Convert a document with CURSOR_FIELDS. Raises InvariantError if it is damaged."""
        return decode_cursor(self._tenant, found)

    def commit(
        self,
        read: Cursor,
        *,
        seq: int,
        marks: tuple[Mark, ...],
        poison: Poison,
        entry: JournalEntry | None,
    ) -> bool:
        write = self.prepare_commit(read, seq=seq, marks=marks, poison=poison, entry=entry)
        with translated():
            return write is not None and self._cursors.bulk_write([write]).modified_count == 1

    def prepare_commit(
        self,
        read: Cursor,
        *,
        seq: int,
        marks: tuple[Mark, ...],
        poison: Poison,
        entry: JournalEntry | None,
    ) -> UpdateOne | None:
        """Flush the buffered journal if it is full, and return the write for `commit`, or None if `read` is stale."""
        update: dict[str, Any] = {"$inc": {"rev": 1}, "$currentDate": {"updated_at": True}}
        values = encode_progress(seq, marks, poison)
        if entry is not None:
            document = encode_journal_entry(self._tenant, entry, read.now)
            items = 1 + len(entry.skips)
            values["entry_id"] = entry.entry_id
            if read.journal < JOURNAL_ITEMS:
                update["$push"] = {"journal": document}
                update["$inc"]["journal_items"] = items
            elif self._move_to_journal(read):
                values |= {"journal": [document], "journal_items": items}
            else:
                return None
        return UpdateOne(self._unchanged(read), {"$set": values, **update})

    def journal(self, after: int, upto: int, limit: int) -> Sequence[JournalEntry]:
        overlap = {"last_seq": {"$gt": after, "$lt": upto + MAX_EVENT_BATCH}, "first_seq": {"$lte": upto}}
        with translated():
            buffered = self._buffered()
            moved = self._journal.find({"tenant_id": self._tenant, **overlap}).sort("last_seq", 1).limit(limit)
            documents = list(moved.hint("range").batch_size(limit + 1))
        return overlapping(decode_journal([*documents, *buffered]).values(), after, upto)[:limit]

    def entries(self, entry_ids: Iterable[str]) -> Mapping[str, JournalEntry]:
        wanted = set(entry_ids)
        keys = [join_key(self._tenant, entry_id) for entry_id in wanted]
        with translated():
            buffered = self._buffered()
            moved = self._journal.find({"_id": {"$in": keys}, "tenant_id": self._tenant})
            documents = list(moved.batch_size(len(keys) + 1))
        entries = decode_journal([*documents, *buffered])
        return {entry_id: entry for entry_id, entry in entries.items() if entry_id in wanted}

    def _read(self) -> dict[str, Any] | None:
        with translated():
            return self._cursors.find_one({"_id": self._tenant}, CURSOR_FIELDS)

    def _unchanged(self, read: Cursor) -> dict[str, Any]:
        """Match the cursor if it still equals `read`. Zero also matches a missing field."""
        zero = {"$in": [0, None]}
        return {"_id": self._tenant, "seq": read.seq or zero, "rev": read.rev or zero}

    def _buffered(self) -> Sequence[Any]:
        """Return the entries on the cursor. Read them before the journal, because they move from here to there."""
        found = self._cursors.find_one({"_id": self._tenant}, {"journal": 1})
        buffered = (found or {}).get("journal")
        return buffered if isinstance(buffered, list) else ()

    def _move_to_journal(self, read: Cursor) -> bool:
        """Copy the buffered entries to drain_journal, before the cursor update removes them.

        Return False if the majority-committed cursor differs from `read`: it has advanced or is not replicated yet.
        """
        with translated():
            found = self._cursors.find_one(self._unchanged(read), {"journal": 1})
        if found is None:
            return False
        entries = [entry for entry in found.get("journal", ()) if isinstance(entry, dict)]
        if not entries:
            return True
        for rejection in insert_all(self._journal, entries):
            # A duplicate was left by an interrupted earlier copy.
            if rejection.code != DUPLICATE_KEY:
                raise TransientError(f"cannot store a journal entry for tenant {self._tenant}: {rejection.reason}")
        return True
