"""Events, the immutable entries of a tenant's log, and the attributes that subscriptions match."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.identity import require_event_id
from outbox_core.domain.limits import MAX_RULE_ATTRIBUTES_BYTES
from outbox_core.domain.payload import copy_json, require_json, to_json

BOARD = "board"
FORGE = "forge"
APP = "app"
CLOUDEVENTS = "cloudevents"
SCHEDULE = "schedule"

WATCHDOG, STATE_RENAME, STATE_DELETE = "watchdog", "state_rename", "state_delete"
MACHINE_REASONS = frozenset({WATCHDOG, STATE_RENAME, STATE_DELETE, "field_rename"})
"""Reasons that mark a change as automatic. Such events launch nothing (E18)."""

DELETION_ACTIONS = frozenset({"deleted", "transferred"})
"""Board actions that report a card's deletion. These events are processed although the card is gone (E11)."""


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """The subject's attributes and board at the time of the event (E17)."""

    state: str = ""
    from_state: str = ""
    labels: tuple[str, ...] = ()
    repo: str = ""
    author: str = ""
    board: str = ""


@dataclass(frozen=True, kw_only=True)
class Attributes:
    """The event fields that subscriptions match. Each effect stores a copy to recheck at execution."""

    source: str
    type: str
    action: str = ""
    subject: str = ""
    snapshot: Snapshot = field(default_factory=Snapshot)
    reason: str = ""
    run_id: str = ""

    def document(self) -> dict[str, Any]:
        """Return the attributes as JSON. Fields are listed explicitly because a generic copy is ten times slower."""
        snapshot = self.snapshot
        return {
            "source": self.source,
            "type": self.type,
            "action": self.action,
            "subject": self.subject,
            "snapshot": {
                "state": snapshot.state,
                "from_state": snapshot.from_state,
                "labels": list(snapshot.labels),
                "repo": snapshot.repo,
                "author": snapshot.author,
                "board": snapshot.board,
            },
            "reason": self.reason,
            "run_id": self.run_id,
        }

    def require_storable(self, what: str) -> None:
        """Raise InvalidInputError for invalid Unicode, or EventTooLargeError if the JSON exceeds its size limit.

        Serialization is skipped if an upper bound fits: 6 bytes per character, 3 per string and 200 for the keys.
        """
        snapshot = self.snapshot
        strings = (self.source, self.type, self.action, self.subject, self.reason, self.run_id)
        more = (snapshot.state, snapshot.from_state, snapshot.repo, snapshot.author, snapshot.board, *snapshot.labels)
        text = "\0".join((*strings, *more))
        if 6 * len(text) + 3 * len(snapshot.labels) + 233 > MAX_RULE_ATTRIBUTES_BYTES or not _is_unicode(text):
            require_json(self.document(), what, MAX_RULE_ATTRIBUTES_BYTES)

    @property
    def observational(self) -> bool:
        """Whether the event reports on a run, and so launches nothing (E19)."""
        return bool(self.run_id)

    @property
    def machine_caused(self) -> bool:
        """Whether the change was automatic, and so launches nothing (E18)."""
        return self.reason in MACHINE_REASONS

    @property
    def concerns_card(self) -> bool:
        """Whether the subject is a card id rather than free text."""
        return self.source == BOARD and bool(self.subject)

    @property
    def tells_of_move(self) -> bool:
        """Whether the card changed state. On a bound board this requires a projection, whoever moved it."""
        return self.concerns_card and bool(self.snapshot.board) and bool(self.snapshot.from_state)

    @property
    def tells_of_deletion(self) -> bool:
        """Whether the event reports the deletion of its own card."""
        return self.source == BOARD and self.action in DELETION_ACTIONS


@dataclass(frozen=True, slots=True, kw_only=True)
class NewEvent:
    """An event to append. `event_id` is generated once, before the first attempt to store it (E46).

    `data` is a JSON object for the bot, `trace` carries trace context, and `occurred_at` is aware UTC or None.
    """

    event_id: str
    attributes: Attributes
    data: Mapping[str, Any] = field(default_factory=dict)
    trace: Mapping[str, str] = field(default_factory=dict)
    occurred_at: datetime | None = None

    def __post_init__(self) -> None:
        require_event_id(self.event_id)
        _require_types(self)
        # A copy, because a transaction stores the event later and the caller may reuse its dict.
        object.__setattr__(self, "data", to_json(self.data, f"event {self.event_id}: data") if self.data else {})
        if not self.attributes.source or not self.attributes.type:
            msg = "an event needs a source and a type"
            raise InvalidInputError(msg)
        if self.occurred_at is not None and self.occurred_at.tzinfo is None:
            msg = "occurred_at must carry a time zone"
            raise InvalidInputError(msg)


def _require_types(event: NewEvent) -> None:
    """Reject wrong types before they are stored in a document that no drain can read."""
    attributes, snapshot = event.attributes, event.attributes.snapshot
    if _is_well_typed(event):
        return
    strings = {
        **{name: getattr(attributes, name) for name in ("source", "type", "action", "subject", "reason", "run_id")},
        **{name: getattr(snapshot, name) for name in ("state", "from_state", "repo", "author")},
        **{f"labels[{index}]": label for index, label in enumerate(snapshot.labels)},
    }
    checks: list[tuple[str, object, type, str]] = [
        *((name, value, str, "a string") for name, value in strings.items()),
        ("data", event.data, Mapping, "a mapping"),
        ("trace", event.trace, Mapping, "a mapping"),
    ]
    if event.occurred_at is not None:
        checks.append(("occurred_at", event.occurred_at, datetime, "a datetime"))
    for name, value, expected, description in checks:
        if not isinstance(value, expected):
            raise InvalidInputError(f"{name} must be {description}, not a {type(value).__name__}")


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
        )


@dataclass(frozen=True, slots=True)
class Tombstone:
    """A sequence number that will never hold an event, filled after an abort or the grace period."""

    seq: int


@dataclass(frozen=True, slots=True)
class Undecodable:
    """A log document that cannot be decoded as an event (E08)."""

    seq: int
    document_id: str
    error: str


LogEntry = Event | Tombstone | Undecodable


def tombstone_id(seq: int) -> str:
    """Return the unique event id of a tombstone."""
    return f"#void.{seq}"


def _is_well_typed(event: NewEvent) -> bool:
    """Check the common case quickly, without preparing error messages."""
    attributes, snapshot = event.attributes, event.attributes.snapshot
    strings = (attributes.source, attributes.type, attributes.action, attributes.subject, attributes.reason)
    more = (attributes.run_id, snapshot.state, snapshot.from_state, snapshot.repo, snapshot.author, *snapshot.labels)
    return (
        all(type(text) is str for text in strings + more)
        and isinstance(event.data, dict)
        and isinstance(event.trace, dict)
        and (event.occurred_at is None or isinstance(event.occurred_at, datetime))
    )


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
