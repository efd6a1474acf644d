"""Dead letters of effects, events and deliveries: their ids, filters and the options for settling them.

For an effect or event, the dead letter is the failed effect itself; a delivery has a separate record. An operator can
replay a dead letter, which resets its attempts and keeps its history, or discard it. Both are audited.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_text, join_key, require_id, split_key
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.model.order import EPOCH, in_ms
from outbox_core.engine.model.remains import Remains
from outbox_core.engine.model.states import REPLAY
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect


DELIVERY = "#delivery"
REPAIRED = "audit:repaired"
"""Audit code for an effect recreated by a repair."""

AUDIT_REPLAYED = "dead-letter:replayed"
AUDIT_DISCARDED = "dead-letter:discarded"
AUDIT_REMATCHED = "dead-letter:rematched"
"""Audit codes for operator actions on failed effects."""

AUDIT_CANCELLED = "effect:cancelled"
AUDIT_SIGNALLED = "effect:signalled"
AUDIT_CALLED_AGAIN = "effect:called-again"
AUDIT_MADE_DUE = "effect:made-due"
AUDIT_TERMINATED = "effect:terminated"
AUDIT_WAIT_ENDED = "effect:wait-ended"

SETTLED_BY_OPERATORS = (AUDIT_CANCELLED, AUDIT_DISCARDED, AUDIT_REMATCHED)
"""Audit codes after which an effect needs no more work."""

_MS = timedelta(milliseconds=1)
_CURSOR_PATTERN = re.compile(r"(-?[0-9]{1,18})@(.*)", re.ASCII | re.DOTALL)
MAX_DETAIL_CHARS = 300

MAX_RATE = 100_000
"""Dead letters per second. Workers run replays at full speed, so a low rate protects a recovering service."""

MAX_REPORTED_FAILURES = 1_000


NEVER = datetime(1, 1, 1, tzinfo=UTC)
"""Placeholder for an unreadable `parked_at`."""


class LetterKind(StrEnum):
    """What was dead-lettered."""

    EFFECT = "effect"
    """A launch or projection that failed or was malformed."""

    EVENT = "event"
    """An event that could not be read, normalized or matched."""

    DELIVERY = "delivery"
    """A lifecycle event on which an observer failed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterPosition:
    """A pagination cursor over dead letters: the time of dead-lettering, then the store's key."""

    parked_at: datetime
    key: Any


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """A summary of a dead letter. `letter_id` is stable.

    For an effect, `replays` counts only replays within its last 20 history entries. `bot_id` and `sub_id` apply to
    effects, `consumer_id` to deliveries. Inapplicable or unreadable fields are empty or 0. `seq` is the event's
    sequence number in the log or lifecycle stream. `retries` counts the runs that asked for a retry, which are not
    among the `attempts`.
    """

    kind: LetterKind
    tenant_id: str
    letter_id: str
    event_id: str
    seq: int
    parked_at: datetime
    attempts: int
    error_class: str
    error: str
    bot_id: str = ""
    sub_id: str = ""
    consumer_id: str = ""
    replays: int = 0
    retries: int = 0
    key: Any = field(default="", repr=False)
    """The store's own key."""

    @property
    def place(self) -> LetterPosition:
        """The pagination cursor at this dead letter."""
        return LetterPosition(parked_at=self.parked_at, key=self.key)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadFilter:
    """A filter on dead letters. Empty fields match everything.

    `since` (inclusive) and `until` (exclusive) bound the time of dead-lettering. `bot_id` and `sub_id` exclude
    deliveries; `consumer_id` selects only deliveries.
    """

    kinds: frozenset[LetterKind] = field(default_factory=frozenset)
    bot_id: str = ""
    sub_id: str = ""
    consumer_id: str = ""
    error_class: str = ""
    since: datetime | None = None
    until: datetime | None = None

    def asks_for(self, kind: LetterKind) -> bool:
        """Return whether the filter can match this kind."""
        if self.kinds and kind not in self.kinds:
            return False
        if kind is LetterKind.DELIVERY:
            return not (self.bot_id or self.sub_id)
        return not self.consumer_id

    def covers(self, parked_at: datetime) -> bool:
        """Return whether `parked_at` is within the time range."""
        return (self.since is None or self.since <= parked_at) and (self.until is None or parked_at < self.until)


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterGroup:
    """The key for counting dead letters. `name` is the bot, or the consumer for deliveries."""

    kind: LetterKind
    name: str
    error_class: str


def order_of(parked_at: datetime, key: object) -> tuple[datetime, int, str]:
    """Return the sort key of a dead letter: time, then key. Numbers sort before strings, other types last."""
    if isinstance(key, str):
        return parked_at, 1, key
    is_number = isinstance(key, int | float) and not isinstance(key, bool)
    return parked_at, 0 if is_number else 2, repr(key)


def letter_position_text(position: LetterPosition) -> str:
    """Serialize a pagination cursor.

    Only damaged documents have non-string keys. After a numeric key the cursor points before all string keys; after any
    other it points to the next millisecond.
    """
    time_ms = in_ms(position.parked_at)
    if isinstance(position.key, str):
        return f"{time_ms}@{position.key}"
    if order_of(position.parked_at, position.key) > order_of(position.parked_at, ""):
        time_ms += 1
    return f"{time_ms}@"


def parse_letter_position(text: str) -> LetterPosition:
    """Parse a pagination cursor. Raises InvalidInputError if it is invalid."""
    parsed = _CURSOR_PATTERN.fullmatch(text)
    try:
        if parsed is not None and is_text(text):
            return LetterPosition(parked_at=EPOCH + int(parsed[1]) * _MS, key=parsed[2])
    except OverflowError:
        pass
    raise InvalidInputError(
        f"after: {text[:100]!r} is not a valid pagination cursor; use next_after from the previous page"
    )


def delivery_letter_id(tenant_id: str, consumer_id: str, event_id: str) -> str:
    """Return the dead letter id of a delivery. Effects and events use their effect id."""
    return join_key(tenant_id, DELIVERY, consumer_id, event_id)


def delivery_of(letter_id: str) -> tuple[str, str] | None:
    """Return the consumer and event ids in a delivery's dead letter id, or None for other kinds."""
    parts = split_key(letter_id)
    return (parts[2], join_key(*parts[3:])) if len(parts) > 3 and parts[1] == DELIVERY else None  # noqa: PLR2004


def tenant_of(letter_id: str) -> str:
    """Return the tenant in a dead letter id. Raises InvalidInputError if the id is invalid."""
    parts = split_key(letter_id)
    if len(parts) < 3 or not is_text(letter_id):  # noqa: PLR2004 - the tenant and at least two more parts
        raise InvalidInputError(
            f"{letter_id[:200]!r} is not a dead letter id; copy one from `outbox dead list` and quote it for the shell"
        )
    return require_id(parts[0], "tenant")


def repaired_detail(effect: NewEffect, request: OperatorRequest) -> dict[str, str | int]:
    """Return the audit details of an effect that a repair recreated."""
    return {"event_id": effect.event_id, "seq": effect.seq, "operation": request.operation}


class Settling(StrEnum):
    """The action to take on a dead letter."""

    REPLAY = "replay"
    """Make an effect due with its attempts reset, rematch a dead event, or repeat a delivery."""

    DISCARD = "discard"
    """Settle the dead letter without running it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleReport:
    """The result of an operation on many calls or events, such as retrying or cancelling them.

    `settled` counts the items that were changed, `taken` those that another operation changed first, and
    `failed` those that remain. `failures` gives the first 1,000 reasons by id. `rows` counts the calls that were stored
    for retried events. Failures from `until` onwards were skipped. `ended` is False if the process was interrupted;
    repeat the call to continue. `warnings` describes what else needs attention, and `remains` lists what an erasure
    has left. `needs_despite` has the steps that a retry must name in `despite` for the tasks that it has refused.
    In the dry run of a cancellation or termination, `undos` describes the undos that it would run. `asked_to_stop`
    counts the `settled` tasks that are running, and so may still run to their end.
    """

    settled: int = 0
    taken: int = 0
    failed: int = 0
    rows: int = 0
    failures: Mapping[str, str] = field(default_factory=dict)
    until: datetime | None = None
    ended: bool = True
    warnings: tuple[str, ...] = ()
    remains: Remains = field(default_factory=Remains)
    needs_despite: tuple[str, ...] = ()
    undos: tuple[str, ...] = ()
    asked_to_stop: int = 0

    @property
    def seen(self) -> int:
        """The number of items processed."""
        return self.settled + self.taken + self.failed

    def shortfall(self, counted: int) -> str:
        """Return a sentence about the items that a dry run has counted and that this has not found, or ""."""
        if not self.ended or self.seen >= counted:
            return ""
        return f"{counted - self.seen:,} of the {counted:,} counted had ended or changed since the count"

    def __add__(self, other: SettleReport) -> SettleReport:
        failures = dict([*self.failures.items(), *other.failures.items()][:MAX_REPORTED_FAILURES])
        return SettleReport(
            settled=self.settled + other.settled,
            taken=self.taken + other.taken,
            failed=self.failed + other.failed,
            rows=self.rows + other.rows,
            failures=failures,
            until=self.until or other.until,
            ended=self.ended and other.ended,
            warnings=tuple(dict.fromkeys(self.warnings + other.warnings)),
            remains=other.remains or self.remains,
            needs_despite=tuple(dict.fromkeys(self.needs_despite + other.needs_despite))[:MAX_REPORTED_FAILURES],
            undos=self.undos + other.undos,
            asked_to_stop=self.asked_to_stop + other.asked_to_stop,
        )


def require_rate(rate: object) -> int:
    """Return a rate in dead letters per second. Raises InvalidInputError if it is invalid."""
    if isinstance(rate, bool) or not isinstance(rate, int) or not 1 <= rate <= MAX_RATE:
        raise InvalidInputError(f"rate: {rate!r:.40} must be a whole number per second, from 1 to {MAX_RATE}")
    return rate


def letter_of_effect(tenant_id: str, effect: StoredEffect) -> DeadLetter:
    """Return the dead letter for a failed effect."""
    key = effect.stored_id
    return DeadLetter(
        kind=LetterKind.EVENT if effect.kind == DEAD_EVENT else LetterKind.EFFECT,
        tenant_id=tenant_id,
        letter_id=key if isinstance(key, str) else repr(key),
        event_id=effect.event_id,
        seq=effect.seq,
        parked_at=effect.updated_at or NEVER,
        attempts=effect.attempts,
        retries=effect.retries,
        error_class=effect.error_class,
        error=effect.last_error,
        bot_id=effect.name,
        sub_id=effect.sub_id,
        replays=sum(entry.edge == REPLAY.name for entry in effect.history),
        key=key,
    )
