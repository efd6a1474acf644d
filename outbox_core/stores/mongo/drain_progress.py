"""A tenant's drain cursor (trigger_cursors) and journal (drain_journal)."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import join_key
from outbox_core.common.limits import MAX_EVENT_BATCH
from outbox_core.errors import InvariantError, TransientError
from outbox_core.events.model import Mark, Poison
from outbox_core.events.store import JOURNAL_ITEMS, Cursor, JournalEntry
from outbox_core.stores.codec.base import StoredDocument, Text, Whole, why_invalid
from outbox_core.stores.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.stores.mongo.inserts import insert_all

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from pymongo.database import Database


CURSOR_FIELDS = {
    **dict.fromkeys(("seq", "rev", "marks", "poison", "poison_at", "entry_id", "journal_items", "floor"), 1),
    "paused": {"$eq": [{"$type": "$paused_at"}, "date"]},
    "now": "$$NOW",
}


class StoredMark(StoredDocument):
    """One of a cursor's marks."""

    last_seq: Whole
    at: datetime


class CursorDocument(StoredDocument):
    """A document in trigger_cursors, with the server time of the read."""

    seq: Whole = 0
    rev: Whole = 0
    marks: list[StoredMark] = []
    poison: dict[str, Whole] = {}
    poison_at: datetime | None = None
    entry_id: str = ""
    journal_items: Whole = 0
    floor: Whole = 0
    paused: bool = False
    now: datetime


class StoredSkip(StoredDocument):
    """One of an entry's skips."""

    seq: Whole
    reason: str


class EntryDocument(StoredDocument):
    """An entry of a journal, on the cursor or in drain_journal."""

    entry_id: str
    follows: Text = ""
    first_seq: Whole
    last_seq: Whole
    rows: Whole = 0
    skips: list[StoredSkip] = []
    rules: str | None = None
    boards: list[str] = []
    drained_at: datetime | None = None

    def to_domain(self) -> JournalEntry:
        """Convert to the domain object."""
        skips = tuple((skip.seq, skip.reason) for skip in self.skips)
        fields = {name: getattr(self, name) for name in ("entry_id", "follows", "first_seq", "last_seq", "rows")}
        return JournalEntry(
            **fields, skips=skips, rules=self.rules, boards=tuple(self.boards), drained_at=self.drained_at
        )


class MongoDrainProgress:
    """Implements ports.drain_progress.DrainProgress."""

    def __init__(self, database: Database[dict[str, Any]], tenant_id: str) -> None:
        self._tenant = tenant_id
        self._cursors = database["trigger_cursors"]
        self._journal = database["drain_journal"]

    def look(self) -> Cursor | None:
        found = self._read()
        return None if found is None else self.decode(found)

    def load(self) -> Cursor:
        return self.look() or self.decode(self._create())

    def decode(self, found: Mapping[str, Any] | None) -> Cursor:
        """Convert a document with CURSOR_FIELDS. Raises InvariantError if it is damaged."""
        try:
            stored = CursorDocument.model_validate(found)
            counts = {int(seq): count for seq, count in stored.poison.items()}
        except ValueError as error:
            raise InvariantError(f"the cursor of tenant {self._tenant} is damaged: {why_invalid(error)}") from error
        return Cursor(
            seq=stored.seq,
            rev=stored.rev,
            now=stored.now,
            marks=tuple(Mark(mark.last_seq, mark.at) for mark in stored.marks),
            poison=Poison(counts, stored.poison_at),
            entry_id=stored.entry_id,
            journal=stored.journal_items,
            floor=stored.floor,
            paused=stored.paused,
        )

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
        values: dict[str, Any] = {
            "seq": seq,
            "marks": [{"last_seq": mark.last_seq, "at": mark.at} for mark in marks],
            "poison": {str(failing): count for failing, count in poison.counts.items()},
            "poison_at": poison.counted_at,
        }
        if entry is not None:
            document, items = self._entry_document(entry, read), 1 + len(entry.skips)
            values["entry_id"] = entry.entry_id
            if read.journal < JOURNAL_ITEMS:
                update["$push"] = {"journal": document}
                update["$inc"]["journal_items"] = items
            else:
                if not self._move_to_journal(read):
                    return None
                values |= {"journal": [document], "journal_items": items}
        return UpdateOne(
            {"_id": self._tenant, "seq": _as_read(read.seq), "rev": _as_read(read.rev)},
            {"$set": values, **update},
        )

    def journal(self, after: int, upto: int, limit: int) -> Sequence[JournalEntry]:
        """See the port; the cursor is read first, since entries move from there to the journal."""
        overlap = {"last_seq": {"$gt": after, "$lt": upto + MAX_EVENT_BATCH}, "first_seq": {"$lte": upto}}
        with translated():
            embedded = self._embedded_entries()
            moved = self._journal.find({"tenant_id": self._tenant, **overlap}).sort("last_seq", 1).limit(limit)
            documents = list(moved.hint("range").batch_size(limit + 1))
        decoded = _entries([*documents, *embedded]).values()
        upper_bound = upto + MAX_EVENT_BATCH
        overlapping = [entry for entry in decoded if after < entry.last_seq < upper_bound and entry.first_seq <= upto]
        return sorted(overlapping, key=lambda entry: (entry.last_seq, entry.first_seq))[:limit]

    def entries(self, entry_ids: Iterable[str]) -> Mapping[str, JournalEntry]:
        """Reads the cursor first, like `journal`."""
        selector = set(entry_ids)
        keys = [join_key(self._tenant, entry_id) for entry_id in selector]
        with translated():
            embedded = self._embedded_entries()
            moved = self._journal.find({"_id": {"$in": keys}, "tenant_id": self._tenant})
            documents = list(moved.batch_size(len(keys) + 1))
        return {name: entry for name, entry in _entries([*documents, *embedded]).items() if name in selector}

    def _embedded_entries(self) -> Sequence[Any]:
        """Return the journal entries still embedded in the cursor document."""
        found = self._cursors.find_one({"_id": self._tenant}, {"journal": 1})
        embedded = (found or {}).get("journal")
        return embedded if isinstance(embedded, list) else ()

    def _move_to_journal(self, read: Cursor) -> bool:
        """Copy the cursor's embedded entries to drain_journal, before the cursor update removes them.

        Return False if the majority-committed cursor differs from `read`: it has advanced or is not replicated yet.
        """
        as_read = {"_id": self._tenant, "seq": _as_read(read.seq), "rev": _as_read(read.rev)}
        with translated():
            found = self._cursors.find_one(as_read, {"journal": 1})
        if found is None:
            return False
        entries = [entry for entry in found.get("journal", ()) if isinstance(entry, dict)]
        # A duplicate was left by an interrupted earlier copy.
        rejected = (
            [rejection for rejection in insert_all(self._journal, entries) if rejection.code != DUPLICATE_KEY]
            if entries
            else []
        )
        if rejected:
            raise TransientError(f"cannot store a journal entry for tenant {self._tenant}: {rejected[0].reason}")
        return True

    def _read(self) -> dict[str, Any] | None:
        with translated():
            return self._cursors.find_one({"_id": self._tenant}, CURSOR_FIELDS)

    def _create(self) -> dict[str, Any] | None:
        # A duplicate key means that a concurrent drain created the cursor.
        insert_all(self._cursors, [{"_id": self._tenant, "tenant_id": self._tenant, "seq": 0, "rev": 0}])
        return self._read()

    def _entry_document(self, entry: JournalEntry, read: Cursor) -> dict[str, Any]:
        return {
            "_id": join_key(self._tenant, entry.entry_id),
            "tenant_id": self._tenant,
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


def _entries(documents: Iterable[Any]) -> dict[str, JournalEntry]:
    """Return the entries by id, skipping malformed ones."""
    entries: dict[str, JournalEntry] = {}
    for document in documents:
        with suppress(ValueError):
            entry = EntryDocument.model_validate(document).to_domain()
            entries[entry.entry_id] = entry
    return entries


def _as_read(number: int) -> Any:  # noqa: ANN401 - a value, or a condition
    """Return a filter value for a counter that was read. Zero also matches a missing field."""
    return number or {"$in": [0, None]}
