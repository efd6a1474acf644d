"""Events, the immutable entries of a tenant's log, and the gaps in their sequence numbers.

A gap's age counts from when a drain could first see it, never from an event's timestamp. Drains record marks of
the highest allocated sequence number. A gap expires once a mark at or above it is older than the grace period, so an
abandoned block of any size costs one grace period. A timestamp for each gap would cost a write each.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import require_event_id
from outbox_core.common.limits import MAX_MARKS
from outbox_core.common.payload import copy_json, to_json
from outbox_core.engine.model.causes import Cause, read_cause
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import timedelta

    from outbox_core.engine.model.effect import Attributes


_ATTRIBUTE_STRINGS = ("source", "type", "action", "subject", "reason", "run_id")
_SNAPSHOT_STRINGS = ("state", "from_state", "repo", "author")
_MAPPINGS = (dict, Mapping)  # A dict is recognised faster than by the abstract class.

CARD_KINDS = {"issues": "issue", "pull_request": "pull_request"}
"""Types that change a card, mapped to the card's payload key."""
ITEM_KINDS = ("project_card", "projects_v2_item")
"""Types that change a project card, which is separate from the issue or pull request it links to."""
COMMENT_KINDS = {
    "issue_comment": "issue",
    "pull_request_review": "pull_request",
    "pull_request_review_comment": "pull_request",
    "pull_request_review_thread": "pull_request",
}
"""Types that refer to a card without changing it, mapped to the card's payload key."""
ISSUE_SIDE_KIND = "issues"
"""This type does not change a card if its issue represents a pull request."""

CARD_TYPE = "card"
"""The event type of card changes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewEvent:
    """An event to append. `event_id` is generated once, before the first attempt to store it.

    `data` is a JSON object for the bot, `trace` carries trace context, and `occurred_at` is aware UTC or None.
    """

    event_id: str
    attributes: Attributes
    data: Mapping[str, Any] = field(default_factory=dict)
    trace: Mapping[str, str] = field(default_factory=dict)
    occurred_at: datetime | None = None
    published_at: datetime | None = None

    def __post_init__(self) -> None:
        require_event_id(self.event_id)
        _require_types(self)
        # A copy, because a transaction stores the event later and the caller may reuse its dict.
        object.__setattr__(self, "data", to_json(self.data, f"event {self.event_id}: data") if self.data else {})
        if not self.attributes.source or not self.attributes.type:
            raise InvalidInputError("an event needs a source and a type")
        if self.occurred_at is not None and self.occurred_at.tzinfo is None:
            raise InvalidInputError("occurred_at must carry a time zone")


@dataclass(frozen=True, slots=True)
class TenantEvent:
    """A published event that is not in its tenant's log yet."""

    tenant_id: str
    event: NewEvent


def _require_types(event: NewEvent) -> None:
    """Reject wrong types before they are stored in a document that no drain can read."""
    snapshot = event.attributes.snapshot
    for owner, names in ((event.attributes, _ATTRIBUTE_STRINGS), (snapshot, _SNAPSHOT_STRINGS)):
        for name in names:
            value = getattr(owner, name)
            if not isinstance(value, str):
                raise wrong_type(name, "a string", value)
    labels: Iterable[object] = snapshot.labels
    for index, label in enumerate(labels):
        if not isinstance(label, str):
            raise wrong_type(f"labels[{index}]", "a string", label)
    for name in ("data", "trace"):
        value = getattr(event, name)
        if not isinstance(value, _MAPPINGS):
            raise wrong_type(name, "a mapping", value)
    occurred_at: object = event.occurred_at
    if occurred_at is not None and not isinstance(occurred_at, datetime):
        raise wrong_type("occurred_at", "a datetime", occurred_at)


def wrong_type(name: str, expected: str, value: object) -> InvalidInputError:
    """Return the error for a field whose value has the wrong type."""
    return InvalidInputError(f"{name} must be {expected}, not a {type(value).__name__}")


@dataclass(frozen=True, kw_only=True)
class Event:
    """A stored event. `recorded_at` is the server time at which its sequence number was allocated."""

    tenant_id: str
    seq: int
    event_id: str
    attributes: Attributes
    data: Mapping[str, Any]
    trace: Mapping[str, str]
    occurred_at: datetime | None
    recorded_at: datetime
    published_at: datetime | None = None
    """If it has waited for a SQL transaction, the server time at which it was published, or slightly earlier."""
    awaits_subscriber: bool = True
    """Whether a task that subscribes before its drain gets it. It is false if the stored event lacks the field."""
    erased: bool = False
    """Whether an operator has removed its subject and data."""
    backfilled: tuple[str, ...] = ()
    """The subscriptions that backfills have given it to, in order. A repeated call adds `#` and a token to the id."""
    dropped: tuple[str, ...] = ()
    """Its calls that were dropped because their subscriptions were disabled or removed, in the same form."""

    def copy(self) -> Event:
        """Return a copy that user code may modify without affecting other runs. Faster than `replace`."""
        return Event(
            tenant_id=self.tenant_id,
            seq=self.seq,
            event_id=self.event_id,
            attributes=self.attributes,
            data=copy_json(self.data),
            trace=dict(self.trace),
            occurred_at=self.occurred_at,
            recorded_at=self.recorded_at,
            published_at=self.published_at,
            awaits_subscriber=self.awaits_subscriber,
            erased=self.erased,
            backfilled=self.backfilled,
            dropped=self.dropped,
        )

    @property
    def backfilled_launches(self) -> list[LaunchName]:
        """The entries of `backfilled`, each as a subscription and a token."""
        return list(map(LaunchName.parse, self.backfilled))

    @property
    def cause(self) -> Cause | None:
        """The event whose subscriber has published this one, if any."""
        return read_cause(self.trace)


@dataclass(frozen=True, slots=True)
class Tombstone:
    """A sequence number that will never hold an event, filled after an abort or the grace period."""

    seq: int


@dataclass(frozen=True, slots=True)
class Undecodable:
    """A log document that cannot be decoded as an event."""

    seq: int
    document_id: str
    error: str


LogEntry = Event | Tombstone | Undecodable


def tombstone_id(seq: int) -> str:
    """Return the unique event id of a tombstone."""
    return f"#void.{seq}"


@dataclass(frozen=True, slots=True)
class Mark:
    """At server time `at`, all sequence numbers up to `last_seq` had been allocated."""

    last_seq: int
    at: datetime


@dataclass(frozen=True, slots=True)
class Horizon:
    """A log's contents at one moment: the highest inserted sequence number and the gaps below it.

    A subscription that started at the counter instead would exclude events that are still being written (E07).
    """

    highest: int
    holes: tuple[tuple[int, int], ...] = ()

    def covers(self, seq: int) -> bool:
        """Return whether `seq` was in the log at that moment."""
        return seq <= self.highest and not any(first <= seq <= last for first, last in self.holes)


def contiguous_length(after: int, seqs: Sequence[int]) -> int:
    """Count how many of the ascending `seqs` follow `after` without a gap."""
    for count, seq in enumerate(seqs):
        if seq != after + 1 + count:
            return count
    return len(seqs)


def missing_between(after: int, seqs: Iterable[int], upto: int) -> list[tuple[int, int]]:
    """Return the ranges (first, last) of numbers in (after, upto] that are not among the ascending `seqs`."""
    gaps: list[tuple[int, int]] = []
    expected = after + 1
    for seq in seqs:
        if seq > upto:
            break
        if seq > expected:
            gaps.append((expected, seq - 1))
        expected = seq + 1
    if expected <= upto:
        gaps.append((expected, upto))
    return gaps


def over_age(marks: Iterable[Mark], now: datetime, grace: timedelta) -> int:
    """Return the sequence number up to which gaps have outlasted `grace`, or 0."""
    return max((mark.last_seq for mark in marks if now - mark.at >= grace), default=0)


def with_mark(
    marks: Sequence[Mark], new: Mark, cursor_seq: int, interval: timedelta, grace: timedelta
) -> tuple[Mark, ...]:
    """Return the marks with `new` added if one is due, and obsolete ones removed.

    A mark is obsolete if it is at or below the cursor, covered by an expired mark, or in the future (the server clock
    can step back in a failover).
    """
    live = [m for m in marks if m.last_seq > cursor_seq and m.at <= new.at]
    reached = over_age(live, new.at, grace)
    kept = [m for m in live if m.last_seq > reached or (m.last_seq == reached and new.at - m.at >= grace)]
    if new.last_seq > max(cursor_seq, reached) and (not kept or new.at - max(m.at for m in kept) >= interval):
        kept.append(new)
    return tuple(kept[-MAX_MARKS:])


@dataclass(frozen=True, slots=True)
class Poison:
    """Failure counts by sequence number. `counted_at` is the server time of the last increment."""

    counts: Mapping[int, int] = field(default_factory=dict)
    counted_at: datetime | None = None

    def counted(self, failing: Iterable[int], now: datetime, interval: timedelta) -> Poison:
        """Increment the counts, unless the last increment was less than `interval` ago.

        Hints and concurrent drains cannot speed this up, because the cursor's revision admits one writer. A
        `counted_at` in the future is treated as expired.
        """
        seqs = set(failing)
        if not seqs:
            return self
        if self.counted_at is not None and self.counted_at <= now < self.counted_at + interval:
            return self
        return Poison({seq: self.counts.get(seq, 0) + 1 for seq in sorted(seqs)}, now)

    def above(self, seq: int) -> Poison:
        """Return only the counts above `seq`, dropping those that the cursor has passed."""
        kept = {failing: count for failing, count in self.counts.items() if failing > seq}
        return self if len(kept) == len(self.counts) else Poison(kept, self.counted_at)


def event_argument(event: Event) -> dict[str, Any]:
    """Return the event as the JSON object passed in `args_var`."""
    attributes = event.attributes
    return {
        "event_id": event.event_id,
        "seq": event.seq,
        "source": attributes.source,
        "type": attributes.type,
        "action": attributes.action,
        "subject": attributes.subject,
        "state": attributes.snapshot.state,
        "from_state": attributes.snapshot.from_state,
        "labels": list(attributes.snapshot.labels),
        "repo": attributes.snapshot.repo,
        "author": attributes.snapshot.author,
        "board": attributes.snapshot.board,
        "data": copy_json(event.data),
    }
