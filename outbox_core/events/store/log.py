"""A tenant's event log, drain cursor and journal in MongoDB."""

from __future__ import annotations

from datetime import UTC
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo import UpdateOne

from outbox_core.common.ids import join_key
from outbox_core.common.limits import FILL_TIME, MAX_COMMAND_ROWS, MAX_EVENT_BATCH
from outbox_core.engine.model.causes import is_batch_source
from outbox_core.engine.model.effect import BOARD
from outbox_core.engine.mongo.client import UnlessIndexIsPending, lacks_index
from outbox_core.engine.mongo.decoding import document_id, why_invalid
from outbox_core.engine.mongo.documents import decode, decode_leniently, raw, whole_number
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import Rejection, insert_all, upserted
from outbox_core.engine.mongo.locks import can_insert
from outbox_core.engine.mongo.transactions import collection_in, session_of
from outbox_core.errors import EventConflictError, InvalidInputError, TransientError, UnstorableRowError
from outbox_core.events.model import Event, Horizon, LogEntry, Undecodable
from outbox_core.events.store.codec import (
    decode_allocation,
    decode_cursor,
    decode_journal,
    decode_log_entry,
    encode_event,
    encode_journal_entry,
    encode_progress,
    encode_tombstone,
    horizon_of,
    new_cursor,
    overlapping,
)
from outbox_core.events.store.model import JOURNAL_ITEMS, Allocation, Cursor, Head, JournalEntry

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from collections.abc import Set as AbstractSet

    from bson.raw_bson import RawBSONDocument
    from pymongo.collection import Collection

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Mark, Poison
    from outbox_core.events.store.model import EventRange

_BARE = {"data": 0, "trace": 0}
_BATCH = 10_000
_BY_SEQ = ("tenant_id", "seq")
_MAX_UNHINTED_IDS = 100
"""Lookups of more ids need a hint: they exceed the planner's trial size, so it may choose to scan the whole log."""

MOVED = "moved"
DIRECT = "direct"
_NOTED_RANGES = 32
"""A counter lists this many of the ranges that `Head` describes, so that a drain can tell what has left a gap."""

CURSOR_FIELDS = {
    **dict.fromkeys(("seq", "rev", "marks", "poison", "poison_at", "entry_id", "journal_items", "floor"), 1),
    "paused": {"$eq": [{"$type": "$paused_at"}, "date"]},
    "now": "$$NOW",
}


class MongoEventLog:
    """One consistency boundary: the counter, its undrained flag and the events.

    Any call may raise TransientError and still have taken effect.
    """

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._database = tenant.database
        self._sequences = tenant.database["event_sequences"]
        self._events = tenant.database["board_events"]
        self.has_staged = False
        """Whether this handle has learned that the tenant stages events."""

    def allocate(self, count: int, *, direct: bool = False) -> Allocation:
        """Allocate `count` sequence numbers and set the undrained flag in one write, outside any transaction.

        A retry allocates new ones. The first become a gap, which is filled after the grace period. That is
        shorter with `direct`, which means that one command outside a transaction inserts the events.
        The flag lets polls and ticks find the tenant after a crash, without reading idle tenants (E16).
        """
        fields = allocating(self._tenant, count, DIRECT if direct else "")
        counter = update_counter(self._sequences, self._tenant, fields)
        return decode_allocation(self._tenant, counter, count)

    def allocate_unless_staged(self, count: int, *, direct: bool = False) -> Allocation | None:
        """Like `allocate`. If the tenant has ever staged an event, set `has_staged` and return None instead."""
        fields = allocating(self._tenant, count, DIRECT if direct else "")
        unless_staged = {name: {"$cond": ["$staged", f"${name}", value]} for name, value in fields.items()}
        counter = update_counter(self._sequences, self._tenant, unless_staged)
        if counter.get("staged"):
            self.has_staged = True
            return None
        return decode_allocation(self._tenant, counter, count)

    def insert(self, events: Sequence[Event], transaction: Transaction | None = None) -> None:
        """Store events at their sequence numbers, durably on a majority.

        If an event id or sequence number is taken, stores the other events and raises EventConflictError, which aborts
        any transaction. Raises InvalidInputError, writing nothing, if an event cannot be stored. A retry after a lost
        response raises EventConflictError with ids that `find` can resolve.
        """
        documents = [encode_event(self._tenant, event) for event in events]
        # A duplicate costs as much as six inserts and enlarges the response. Too many in one command would time out.
        chunk_size = MAX_COMMAND_ROWS if transaction is None else max(1, len(documents))
        rejected: list[tuple[Event, Rejection]] = []
        try:
            for start in range(0, len(documents), chunk_size):
                chunk = documents[start : start + chunk_size]
                rejections = insert_all(collection_in(transaction, self._events), chunk, session_of(transaction))
                rejected += [(events[start + rejection.index], rejection) for rejection in rejections]
        except UnstorableRowError as error:
            raise InvalidInputError(f"an event cannot be stored: {error}") from error
        if not rejected:
            return
        duplicates = []
        taken = []
        for event, rejection in rejected:
            if rejection.code != DUPLICATE_KEY:
                raise InvalidInputError(f"event {event.event_id} cannot be stored: {rejection.reason}")
            if rejection.key == _BY_SEQ:
                taken.append(event.seq)
            else:
                duplicates.append(event.event_id)
        raise EventConflictError(duplicates=duplicates, taken=taken)

    def fill(self, seqs: Sequence[int], *, check_first: bool = False) -> int:
        """Tombstone missing sequence numbers, lowest first, within FILL_TIME. Return the count written.

        Those taken meanwhile are unchanged. Skipping a gap would leave a late event behind the cursor; a tombstone
        makes the unique index reject its writer, which takes a new number (E04).

        With `check_first`, it raises TransientError at once if an open transaction has inserted the lowest number.
        """
        tombstones = [encode_tombstone(self._tenant, seq) for seq in sorted(seqs)]
        if check_first and not can_insert(self._events, tombstones[0]):
            raise TransientError("an open transaction has inserted an event with this number")
        with pymongo.timeout(FILL_TIME.total_seconds()):
            return len(tombstones) - len(insert_all(self._events, tombstones))

    def find(self, event_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, int]:
        """Return sequence numbers by event id, using a majority read or the transaction."""
        ids = list(event_ids)
        query = {"tenant_id": self._tenant, "event_id": {"$in": ids}}
        events = collection_in(transaction, self._events)
        with translated():
            found = events.find(query, {"event_id": 1, "seq": 1}, hint=_id_hint(ids), session=session_of(transaction))
            return {event["event_id"]: event["seq"] for event in found.batch_size(len(ids) + 1)}

    def get(self, event_ids: Iterable[str]) -> Mapping[str, Event | Undecodable]:
        """Return events by id, in one majority read."""
        ids = list(event_ids)
        query = {"tenant_id": self._tenant, "event_id": {"$in": ids}}
        with translated():
            documents = list(raw(self._events).find(query, hint=_id_hint(ids)).batch_size(len(ids) + 1))
        entries = [(str(decode_leniently(document).get("event_id")), decode_entry(document)) for document in documents]
        return {event_id: entry for event_id, entry in entries if isinstance(entry, Event | Undecodable)}

    def read_after(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        """Return up to `limit` majority-committed entries above `seq`, ascending.

        `bare` leaves `data` and `trace` empty; they can be large and matching does not need them.
        """
        query = {"tenant_id": self._tenant, "seq": {"$gt": seq}}
        return self._read(query, "by_seq", pymongo.ASCENDING, limit, _BARE if bare else None)

    def read_before(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        """Like `read_after`, but below `seq` and descending."""
        query = {"tenant_id": self._tenant, "seq": {"$lt": seq}}
        return self._read(query, "by_seq", pymongo.DESCENDING, limit, _BARE if bare else None)

    def read_range(self, wanted: EventRange, after: int, upto: int, limit: int) -> Sequence[LogEntry]:
        """Return the first `limit` wanted events with sequence numbers in (after, upto], without their `data`."""
        query: dict[str, Any] = {
            "tenant_id": self._tenant,
            "seq": {"$gt": after, "$lte": upto},
            "recorded_at": {"$gte": wanted.since, "$lt": wanted.until},
        }
        if wanted.types:
            query["type"] = {"$in": list(wanted.types)}
        return self._read(query, "by_seq", pymongo.ASCENDING, limit, {"data": 0})

    def mark_backfilled(self, name: str, seqs: Sequence[int], transaction: Transaction | None = None) -> None:
        """Add a launch's name to `Event.backfilled` of these events. Safe to repeat."""
        self._add_to_list("backfilled", name, seqs, transaction)

    def mark_dropped(self, name: str, seqs: Sequence[int], transaction: Transaction | None = None) -> None:
        """Add a launch's name to `Event.dropped` of these events. Safe to repeat."""
        self._add_to_list("dropped", name, seqs, transaction)

    def _add_to_list(self, field: str, name: str, seqs: Sequence[int], transaction: Transaction | None = None) -> None:
        query = {"tenant_id": self._tenant, "seq": {"$in": list(seqs)}, field: {"$ne": name}}
        events = collection_in(transaction, self._events)
        with translated():
            events.update_many(query, {"$push": {field: name}}, hint="by_seq", session=session_of(transaction))

    def of_card(self, card_id: str, *, before: int | None = None, limit: int = 100) -> Sequence[LogEntry]:
        """Return up to `limit` board events of a card below sequence number `before`, newest first."""
        query: dict[str, Any] = {"tenant_id": self._tenant, "source": BOARD, "subject": card_id}
        if before is not None:
            query["seq"] = {"$lt": before}
        return self._read(query, "by_card", pymongo.DESCENDING, limit, None)

    def _read(
        self, query: Mapping[str, Any], index: str, order: int, limit: int, fields: Mapping[str, int] | None
    ) -> list[LogEntry]:
        with translated():
            found = raw(self._events).find(query, fields).sort("seq", order).hint(index)
            documents = list(found.limit(limit).batch_size(limit))
        return [entry for entry in map(decode_entry, documents) if entry is not None]

    def head(self) -> Head:
        """Return the highest allocated sequence number, or 0."""
        with translated():
            found = self._sequences.find_one(
                {"_id": self._tenant}, {"last_seq": 1, MOVED: 1, DIRECT: 1, "now": "$$NOW"}
            )
            if found is None:
                return Head(0, self._database.command("hello")["localTime"].replace(tzinfo=UTC))
        last_seq = whole_number(found.get("last_seq")) or 0
        return Head(last_seq, found["now"], _ranges(found.get(MOVED)), _ranges(found.get(DIRECT)))

    def horizon(self, after: int) -> Horizon:
        """Return the highest inserted sequence number and the gaps between `after` and it, using a majority read.

        `after` is the tenant's cursor: nothing at or below it is missing.
        """
        query = {"tenant_id": self._tenant, "seq": {"$gt": after}}
        with translated():
            found = self._events.find(query, {"_id": 0, "seq": 1}).sort("seq", 1)
            seqs = [whole_number(event["seq"]) for event in found]
        return horizon_of(after, [seq for seq in seqs if seq is not None])

    def clear_undrained(self, reached_seq: int) -> bool:
        """Clear the flag if nothing above `reached_seq` was allocated. Return whether it is clear.

        A tenant that never appended is clear.
        """
        # Wait for a majority: ticks read the flag from a majority and would otherwise dispatch needless drains.
        with translated():
            cleared = self._sequences.update_one(
                {"_id": self._tenant, "last_seq": reached_seq}, {"$set": {"undrained": False}}
            )
            return cleared.matched_count == 1 or self._sequences.find_one({"_id": self._tenant}, {"_id": 1}) is None

    def flag_undrained(self) -> bool:
        """Set the flag if the tenant has a counter. Return whether it was clear."""
        with translated():
            flagged = self._sequences.update_one(
                {"_id": self._tenant, "undrained": {"$ne": True}}, {"$set": {"undrained": True}}
            )
        return flagged.modified_count == 1

    def add_batch(self, sources: AbstractSet[str], batch: str) -> None:
        """Record that a batch has had the data of these events, and of the events of these earlier batches.

        Until the index is built, a batch of other batches' calls reads all of the tenant's events.
        """
        earlier = sorted(filter(is_batch_source, sources))
        event_keys = set(sources).difference(earlier)
        update = [{"$set": {"batches": {"$setUnion": [{"$ifNull": ["$batches", []]}, {"$literal": [batch]}]}}}]
        if event_keys:
            with translated():
                self._events.update_many(
                    {"_id": {"$in": list(event_keys)}, "tenant_id": self._tenant}, update, hint=BY_ID
                )
        if not earlier:
            return
        of_batches = {"tenant_id": self._tenant, "batches": {"$in": earlier, "$exists": True}}
        with UnlessIndexIsPending(), translated():
            self._events.update_many(of_batches, update, hint="by_batch")
            return
        with translated():
            self._events.update_many(of_batches, update, hint="by_event_id")


def allocating(tenant_id: str, count: int, noted_in: str = "") -> dict[str, Any]:
    """Return the fields that allocate sequence numbers in a tenant's counter, and may note them in one of its lists."""
    last_seq = {"$add": [{"$ifNull": ["$last_seq", 0]}, count]}
    fields = {
        "tenant_id": tenant_id,
        "last_seq": last_seq,
        "was_undrained": {"$eq": ["$undrained", True]},
        "undrained": True,
        "numbered_at": "$$NOW",
    }
    if noted_in:
        fields[noted_in] = _with_range(f"${noted_in}", last_seq, count)
    return fields


def _with_range(field: str, last_seq: object, count: int) -> dict[str, Any]:
    """Return a list of ranges with one more, or with its latest extended. Each is a last number and a count."""
    latest = {"$last": "$$earlier"}
    is_adjacent = {"$eq": [{"$cond": [{"$isArray": latest}, {"$first": latest}, False]}, "$last_seq"]}
    latest_count = {"$convert": {"input": {"$last": latest}, "to": "long", "onError": 0, "onNull": 0}}
    others = {"$slice": ["$$earlier", {"$subtract": [{"$size": "$$earlier"}, 1]}]}
    extended = {"$concatArrays": [others, [[last_seq, {"$add": [latest_count, count]}]]]}
    appended = {"$slice": [{"$concatArrays": ["$$earlier", [[last_seq, count]]]}, -_NOTED_RANGES]}
    earlier = {"$cond": [{"$isArray": field}, field, []]}
    return {"$let": {"vars": {"earlier": earlier}, "in": {"$cond": [is_adjacent, extended, appended]}}}


def update_counter(sequences: Collection[dict[str, Any]], tenant_id: str, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Set fields of a tenant's counter, which is created if necessary, and return it."""
    (counter,) = upserted(sequences, {tenant_id: [{"$set": fields}]})
    return dict(counter)


def aggregate_hinted(collection: Collection[Any], pipeline: Sequence[Mapping[str, Any]], index: str) -> list[Any]:
    """Run a pipeline with an index, if that exists. An application may start before the schema is applied."""
    try:
        with translated():
            return list(collection.aggregate(pipeline, hint=index, batchSize=_BATCH))
    except TransientError as error:
        if not lacks_index(error):
            raise
    with translated():
        return list(collection.aggregate(pipeline, batchSize=_BATCH))


def _ranges(stored: Any) -> tuple[range, ...]:  # noqa: ANN401 - a stored value
    """Read one of a counter's lists of ranges, which may be damaged."""
    try:
        return tuple(range(last - count + 1, last + 1) for last, count in stored)
    except (TypeError, ValueError):
        return ()


def _id_hint(event_ids: Sequence[str]) -> str | None:
    return "by_event_id" if len(event_ids) > _MAX_UNHINTED_IDS else None


def decode_entry(document: RawBSONDocument) -> LogEntry | None:
    """Decode a log entry. Return None if its sequence number is not an integer."""
    damage = ""
    try:
        fields = decode(document)
    except ValueError as error:
        fields = decode_leniently(document)
        damage = why_invalid(error)
    seq = whole_number(fields.get("seq"))
    if seq is None:
        return None
    if damage and fields.get("void") is not True:
        return Undecodable(seq, document_id(fields), damage)
    return decode_log_entry(seq, fields)


class MongoDrainProgress:
    """One consistency boundary: the cursor and its journal. Every call may raise TransientError."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._cursors = tenant.database["trigger_cursors"]
        self._journal = tenant.database["drain_journal"]

    def look(self) -> Cursor | None:
        """Return the majority-committed cursor, or None. Creates nothing."""
        found = self._read()
        return None if found is None else decode_cursor(self._tenant, found)

    def load(self) -> Cursor:
        """Return the majority-committed cursor, creating it at 0 if it is missing."""
        found = self._read()
        if found is None:
            # A duplicate key means that a concurrent drain created the cursor.
            insert_all(self._cursors, [new_cursor(self._tenant)])
            found = self._read()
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
        """Move the cursor if it still equals `read`, and record the entry. Return whether it moved.

        `seq` must not be below `read.seq`. False means that another drain wrote first, or that this is a retry after a
        lost response: read the cursor again.
        """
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
        """Return up to `limit` entries that overlap (after, upto], sorted by last sequence number.

        Includes entries buffered on the cursor. Omits invalid ones: undecodable, or longer than MAX_EVENT_BATCH.
        """
        overlap = {"last_seq": {"$gt": after, "$lt": upto + MAX_EVENT_BATCH}, "first_seq": {"$lte": upto}}
        with translated():
            buffered = self._buffered()
            moved = self._journal.find({"tenant_id": self._tenant, **overlap}).sort("last_seq", 1).limit(limit)
            documents = list(moved.hint("range").batch_size(limit + 1))
        return overlapping(decode_journal([*documents, *buffered]).values(), after, upto)[:limit]

    def entries(self, entry_ids: Iterable[str]) -> Mapping[str, JournalEntry]:
        """Return entries by id, from the cursor or the journal. Missing and undecodable ones are omitted."""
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
        """Match the cursor if it still equals `read`. Zero also matches a missing field.

        With only `seq`, a stale drain could erase another's marks and failure counts.
        """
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
