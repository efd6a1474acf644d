"""A tenant's event log, drain cursor, journal and subscriptions in memory."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, require_own
from outbox_core.common.payload import copy_json
from outbox_core.effects.model import BOARD
from outbox_core.effects.pauses import BOT_MARKS
from outbox_core.errors import EventConflictError, InvariantError, SubscriptionNotFoundError
from outbox_core.events.model import Event, Horizon, Tombstone, Undecodable
from outbox_core.events.store import JOURNAL_ITEMS, Allocation, Cursor, Head, JournalEntry
from outbox_core.events.subscriptions import EDITABLE, Subscription, name_of_set, require_readable
from outbox_core.stores.codec.events import (
    decode_allocation,
    decode_cursor,
    decode_journal,
    decode_log_entry,
    encode_event,
    encode_horizon,
    encode_journal_entry,
    encode_progress,
    encode_subscription,
    encode_tombstone,
    horizon_of,
    new_cursor,
    overlapping,
    readable_subscriptions,
    subscription_or_error,
)
from outbox_core.stores.memory.database import inside, require_storable, storable_document
from outbox_core.stores.memory.pauses import mark_subscription, pauses_of_tenant

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.pauses import Scope
    from outbox_core.events.model import Horizon, LogEntry, Mark, Poison
    from outbox_core.stores.memory.database import Document, MemoryDatabase, MemoryTransaction

_SEQUENCES = "event_sequences"
_EVENTS = "board_events"

_CURSORS = "trigger_cursors"
_JOURNAL = "drain_journal"

_SUBSCRIPTIONS = "trigger_subscriptions"
_SETS = "rule_sets"
_VERSIONS = "rule_versions"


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


class MemorySubscriptions:
    """The SubscriptionStore in memory."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def add(self, subscription: Subscription) -> bool:
        require_own(self._tenant_id, subscription.tenant_id, "a subscription")
        document = require_storable(encode_subscription(subscription), f"subscription {subscription.sub_id}")
        with self._database.lock:
            added = self._database.insert(_SUBSCRIPTIONS, document) is None
            mark_subscription(self._database, subscription)
            return added

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        return [subscription for subscription in self.all(unreadable) if subscription.enabled]

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        documents = self._database.of_tenant(_SUBSCRIPTIONS, self._tenant_id)
        documents.sort(key=lambda document: str(document.get("sub_id")))
        return readable_subscriptions(map(_subscription, documents), unreadable)

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        with self._database.lock:
            found = {sub_id: self._database.get(_SUBSCRIPTIONS, self._key(sub_id)) for sub_id in sub_ids}
        return {sub_id: _subscription(document) for sub_id, document in found.items() if document is not None}

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        with self._database.lock:
            changed = change(require_readable(self.get([sub_id]).get(sub_id), self._tenant_id, sub_id))
            stored = self._database.get(_SUBSCRIPTIONS, self._key(sub_id)) or {}
            document = encode_subscription(changed)
            kept = {name: value for name, value in stored.items() if name not in BOT_MARKS}
            self._database.put(_SUBSCRIPTIONS, storable_document(kept | {name: document[name] for name in EDITABLE}))
            mark_subscription(self._database, changed)
            return require_readable(self.get([sub_id]).get(sub_id), self._tenant_id, sub_id)

    def set_enabled(self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None) -> bool:
        with self._database.lock:
            document = self._database.get(_SUBSCRIPTIONS, self._key(sub_id))
            if document is None:
                raise SubscriptionNotFoundError(f"subscription {sub_id} of {self._tenant_id} does not exist")
            if document.get("enabled", True) is enabled:
                return False
            moved = {} if horizon is None else encode_horizon(horizon)
            self._database.put(_SUBSCRIPTIONS, {**document, "enabled": enabled, **moved})
            return True

    def remember(self, subscriptions: Sequence[Subscription]) -> str:
        name = name_of_set(subscriptions)
        with self._database.lock:
            if not name or self._database.get(_SETS, self._key(name)) is not None:
                return name
            for subscription in subscriptions:
                version = {
                    "_id": self._key(subscription.version),
                    "tenant_id": self._tenant_id,
                    "sub_id": subscription.sub_id,
                    "rule": encode_subscription(subscription),
                }
                self._database.insert(_VERSIONS, storable_document(version))
            versions = [subscription.version for subscription in subscriptions]
            self._database.insert(_SETS, {"_id": self._key(name), "tenant_id": self._tenant_id, "versions": versions})
        return name

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        if not name:
            return []
        with self._database.lock:
            stored = self._database.get(_SETS, self._key(name))
            if stored is None:
                return None
            versions = [self._database.get(_VERSIONS, self._key(version)) for version in stored["versions"]]
        found = readable_subscriptions(_subscription(version["rule"]) for version in versions if version is not None)
        return sorted(found, key=lambda subscription: subscription.sub_id)

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        versions = self._database.of_tenant(_VERSIONS, self._tenant_id)
        return readable_subscriptions(_subscription(one["rule"]) for one in versions if one["sub_id"] == sub_id)

    def pauses(self) -> frozenset[Scope]:
        return pauses_of_tenant(self._database, self._tenant_id)

    def remove(self, sub_id: str) -> bool:
        with self._database.lock:
            return self._database.delete(_SUBSCRIPTIONS, self._key(sub_id))

    def _key(self, sub_id: str) -> str:
        return join_key(self._tenant_id, sub_id)


def _subscription(document: Document) -> Subscription | str:
    # Copied, because a bot may modify `vars`.
    return subscription_or_error(copy_json(document))
