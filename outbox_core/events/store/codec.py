"""The stored form of events, counters, cursors, journal entries and subscriptions."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, fields
from typing import TYPE_CHECKING, Any

from pydantic import Field

from outbox_core.common.ids import ALL_TENANTS, join_key, require_own
from outbox_core.common.limits import MAX_EVENT_BATCH, as_duration
from outbox_core.common.times import Time
from outbox_core.engine.mongo.decoding import (
    StoredAttributes,
    StoredDocument,
    Text,
    Whole,
    document_id,
    why_invalid,
)
from outbox_core.errors import InvalidInputError, InvariantError
from outbox_core.events.model import (
    Event,
    Horizon,
    LogEntry,
    Mark,
    Poison,
    Tombstone,
    Undecodable,
    missing_between,
    tombstone_id,
)
from outbox_core.events.store.model import Allocation, Cursor, JournalEntry
from outbox_core.events.subscriptions import DIRECT, CatchUp, Match, Predecessor, Route, Subscription

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import datetime


class EventDocument(StoredAttributes):
    """An event in board_events."""

    id: str = Field(alias="_id")
    tenant_id: str
    seq: int
    event_id: str
    data: dict[str, Any] = {}
    trace: dict[str, str] = {}
    occurred_at: Time | None = None
    recorded_at: Time
    published_at: Time | None = None
    awaits_subscriber: bool = False
    erased: bool = False
    backfilled: list[str] | None = None
    dropped: list[str] | None = None


def encode_event(tenant_id: str, event: Event) -> dict[str, Any]:
    """Return the document of one of the tenant's events. Every append runs this, so the fields are written out."""
    require_own(tenant_id, event.tenant_id, "an event")
    return {
        "_id": join_key(tenant_id, event.event_id),
        "tenant_id": tenant_id,
        "seq": event.seq,
        "event_id": event.event_id,
        **event.attributes.document(),
        "data": dict(event.data),
        "trace": dict(event.trace),
        "occurred_at": event.occurred_at,
        "recorded_at": event.recorded_at,
        **({"published_at": event.published_at} if event.published_at else {}),
        "awaits_subscriber": event.awaits_subscriber,
    }


def encode_tombstone(tenant_id: str, seq: int) -> dict[str, Any]:
    """Return the document that fills an unused sequence number. The unique index needs it to have its own id."""
    event_id = tombstone_id(seq)
    return {
        "_id": join_key(tenant_id, event_id),
        "tenant_id": tenant_id,
        "seq": seq,
        "event_id": event_id,
        "void": True,
    }


def decode_log_entry(seq: int, document: dict[str, Any]) -> LogEntry:
    """Decode the document at a sequence number. Every drain runs this, so the fields are written out."""
    if document.get("void") is True:
        return Tombstone(seq)
    try:
        stored = EventDocument.model_validate(document)
    except ValueError as error:
        return Undecodable(seq, document_id(document), why_invalid(error))
    return Event(
        tenant_id=stored.tenant_id,
        seq=stored.seq,
        event_id=stored.event_id,
        attributes=stored.to_domain(),
        data=stored.data,
        trace=stored.trace,
        occurred_at=stored.occurred_at,
        recorded_at=stored.recorded_at,
        published_at=stored.published_at,
        awaits_subscriber=stored.awaits_subscriber,
        erased=stored.erased,
        backfilled=tuple(stored.backfilled or ()),
        dropped=tuple(stored.dropped or ()),
    )


def horizon_of(after: int, seqs: Sequence[int]) -> Horizon:
    """Return the horizon of a log that holds the ascending `seqs` above `after`."""
    highest = max(seqs, default=after)
    return Horizon(highest, tuple(missing_between(after, seqs, highest)))


class CounterDocument(StoredDocument):
    """A tenant's counter in event_sequences, as an allocation leaves it."""

    last_seq: Whole
    was_undrained: bool
    numbered_at: Time


def decode_allocation(tenant_id: str, counter: Mapping[str, Any] | None, count: int) -> Allocation:
    """Return the last `count` numbers of a counter. Raises InvariantError if it is damaged."""
    try:
        stored = CounterDocument.model_validate(counter)
    except ValueError as error:
        raise InvariantError(f"the counter of tenant {tenant_id} is damaged: {why_invalid(error)}") from error
    return Allocation(stored.last_seq - count + 1, count, stored.numbered_at, stored.was_undrained)


class StoredMark(StoredDocument):
    """One of a cursor's marks."""

    last_seq: Whole
    at: Time


class CursorDocument(StoredDocument):
    """A cursor in trigger_cursors. The store adds `paused` and the server time `now` when it reads one."""

    seq: Whole = 0
    rev: Whole = 0
    marks: list[StoredMark] = []
    poison: dict[str, Whole] = {}
    poison_at: Time | None = None
    entry_id: str = ""
    journal_items: Whole = 0
    floor: Whole = 0
    paused: bool = False
    now: Time


def new_cursor(tenant_id: str) -> dict[str, Any]:
    """Return the document of a cursor that has drained nothing."""
    return {"_id": tenant_id, "tenant_id": tenant_id, "seq": 0, "rev": 0}


def encode_progress(seq: int, marks: Iterable[Mark], poison: Poison) -> dict[str, Any]:
    """Return the cursor fields that every commit sets."""
    return {
        "seq": seq,
        "marks": [{"last_seq": mark.last_seq, "at": mark.at} for mark in marks],
        "poison": {str(failing): count for failing, count in poison.counts.items()},
        "poison_at": poison.counted_at,
    }


def decode_cursor(tenant_id: str, document: Mapping[str, Any] | None) -> Cursor:
    """Decode a cursor. Raises InvariantError if it is damaged."""
    try:
        stored = CursorDocument.model_validate(document)
        counts = {int(seq): count for seq, count in stored.poison.items()}
    except ValueError as error:
        raise InvariantError(f"the cursor of tenant {tenant_id} is damaged: {why_invalid(error)}") from error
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


class StoredSkip(StoredDocument):
    """One of a journal entry's skips."""

    seq: Whole
    reason: str


class JournalDocument(StoredDocument):
    """A journal entry, buffered on the cursor or in drain_journal."""

    entry_id: str
    follows: Text = ""
    first_seq: Whole
    last_seq: Whole
    rows: Whole = 0
    skips: list[StoredSkip] = []
    rules: str | None = None
    boards: list[str] = []
    drained_at: Time | None = None


_JOURNAL_FIELDS = tuple(JournalDocument.model_fields)


def encode_journal_entry(tenant_id: str, entry: JournalEntry, drained_at: datetime) -> dict[str, Any]:
    """Return the document of a journal entry."""
    document = {
        "_id": join_key(tenant_id, entry.entry_id),
        "tenant_id": tenant_id,
        **_values(entry, _JOURNAL_FIELDS),
        "skips": [{"seq": seq, "reason": reason} for seq, reason in entry.skips],
        "drained_at": drained_at,
    }
    if not entry.boards:
        del document["boards"]
    return document


def decode_journal(documents: Iterable[object]) -> dict[str, JournalEntry]:
    """Return the entries by id, skipping malformed ones."""
    entries = {}
    for document in documents:
        with suppress(ValueError):
            stored = JournalDocument.model_validate(document)
            values = _values(stored, _JOURNAL_FIELDS)
            values["skips"] = tuple((skip.seq, skip.reason) for skip in stored.skips)
            values["boards"] = tuple(stored.boards)
            entries[stored.entry_id] = JournalEntry(**values)
    return entries


def overlapping(entries: Iterable[JournalEntry], after: int, upto: int) -> list[JournalEntry]:
    """Return the entries that overlap (after, upto], by last sequence number."""
    bound = upto + MAX_EVENT_BATCH
    found = [entry for entry in entries if after < entry.last_seq < bound and entry.first_seq <= upto]
    return sorted(found, key=lambda entry: (entry.last_seq, entry.first_seq))


class StoredMatch(StoredDocument):
    """`match` of a subscription."""

    sources: list[str] = []
    types: list[str] = []
    actions: list[str] = []
    repos: list[str] = []
    authors: list[str] = []
    subject_states: list[str] = []
    labels: list[str] = []

    def to_domain(self) -> Match:
        """Return the match."""
        return Match(**{name: tuple(terms) for name, terms in self})


class StoredPredecessor(StoredDocument):
    """One of the `predecessors` of a declared subscription."""

    sub_id: str
    token: str
    match: StoredMatch
    successor: StoredMatch
    gained: StoredMatch
    kept: StoredMatch | None = None
    keeps_events: bool = True

    def to_domain(self) -> Predecessor:
        """Return the predecessor."""
        values = {name: value.to_domain() if isinstance(value, StoredMatch) else value for name, value in self}
        return Predecessor(**values)  # type: ignore[arg-type]  # The fields have the same names.


class StoredRoute(StoredDocument):
    """`route` of a subscription."""

    queue: str = ""
    rank: int = 0
    ordered: bool = False


class SubscriptionDocument(StoredDocument):
    """A subscription in trigger_subscriptions; `from_seq` and `holes` are its horizon.

    A recorded version has `paused`. A current subscription has one marker for each scope that pauses it.
    """

    tenant_id: str
    sub_id: str
    bot_id: str
    match: StoredMatch = StoredMatch()
    repo: Text = ""
    mode: Text = DIRECT
    consume_labels: list[str] = []
    vars: dict[str, Any] = {}
    args_var: Text = ""
    enabled: bool = True
    origin: Text = ""
    created_by: Text = ""
    from_seq: int = Field(default=0, ge=0)
    holes: list[list[int]] = []
    created_at: Time | None = None
    added_at: Time | None = None
    id_freed_at: Time | None = None
    delay: float = 0
    other_matches: list[StoredMatch] = []
    catch_up: Text = ""
    predecessors: list[StoredPredecessor] = []
    route: StoredRoute | None = None
    paused: bool = False
    paused_at: Time | None = None
    bot_paused_at: Time | None = None
    everywhere_paused_at: Time | None = None


_SUBSCRIPTION_FIELDS = [field.name for field in fields(Subscription) if field.init and field.name != "horizon"]


def encode_subscription(subscription: Subscription) -> dict[str, Any]:
    """Return the document of a subscription."""
    document = {
        "_id": join_key(subscription.tenant_id, subscription.sub_id),
        **_values(subscription, _SUBSCRIPTION_FIELDS),
        **encode_horizon(subscription.horizon),
        "match": _values(subscription.match, StoredMatch.model_fields),
        "other_matches": [_values(match, StoredMatch.model_fields) for match in subscription.other_matches],
        "catch_up": subscription.catch_up.value,
        "predecessors": list(map(asdict, subscription.predecessors)),
        "vars": dict(subscription.vars),
        "delay": subscription.delay.total_seconds(),
        "route": subscription.route and subscription.route._asdict(),
    }
    if not subscription.added_at:
        del document["added_at"]
    if not subscription.id_freed_at:
        del document["id_freed_at"]
    if not subscription.paused:
        del document["paused"]
    if not subscription.declared:
        del document["other_matches"], document["predecessors"]
        if not subscription.catch_up:
            del document["catch_up"]
    return document


def encode_horizon(horizon: Horizon) -> dict[str, Any]:
    """Return the fields that hold a subscription's horizon."""
    return {"from_seq": horizon.highest, "holes": [list(hole) for hole in horizon.holes]}


def subscription_or_error(document: dict[str, Any]) -> Subscription | str:
    """Return the subscription, or why it cannot be read."""
    try:
        stored = SubscriptionDocument.model_validate(document)
        values = _values(stored, _SUBSCRIPTION_FIELDS)
        values["match"] = stored.match.to_domain()
        values["other_matches"] = tuple(match.to_domain() for match in stored.other_matches)
        values["catch_up"] = CatchUp(stored.catch_up)
        values["predecessors"] = tuple(one.to_domain() for one in stored.predecessors)
        values["consume_labels"] = tuple(stored.consume_labels)
        values["horizon"] = Horizon(stored.from_seq, tuple((first, last) for first, last in stored.holes))
        values["paused"] = any((stored.paused, stored.paused_at, stored.bot_paused_at, stored.everywhere_paused_at))
        values["paused"] &= stored.tenant_id != ALL_TENANTS  # Its pauses differ by tenant, so claims check them.
        values["route"] = stored.route and Route(**dict(stored.route))
        values["delay"] = as_duration(stored.delay, "delay")
        return Subscription(**values)
    except ValueError as error:
        return f"{document_id(document)}: {why_invalid(error)}"
    except InvalidInputError as error:
        return f"{document_id(document)}: {error}"


def readable_subscriptions(
    decoded: Iterable[Subscription | str], unreadable: Callable[[str], object] | None = None
) -> list[Subscription]:
    """Return the subscriptions, and pass the decoding errors among them to `unreadable`."""
    subscriptions = []
    for found in decoded:
        if isinstance(found, Subscription):
            subscriptions.append(found)
        elif unreadable is not None:
            unreadable(found)
    return subscriptions


def _values(source: object, names: Iterable[str]) -> dict[str, Any]:
    return {name: getattr(source, name) for name in names}
