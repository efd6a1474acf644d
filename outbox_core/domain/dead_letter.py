"""Dead letters: what was given up, and waits for an operator. One notion for effects, events and deliveries.

An effect's and an event's letter is the failed row itself, a delivery's the letter that its consumer's parking left. An
operator replays a letter, which gives it a fresh budget and keeps its history, or discards it; each is audited.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from outbox_core.domain.effect import DEAD_EVENT
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.identity import is_text, join_key, require_id, split_key

if TYPE_CHECKING:
    from collections.abc import Mapping

DELIVERY = "#delivery"
REPAIRED = "audit:repaired"
"""The code of the audit row of a row that an audit's repair made again."""

AUDIT_REPLAYED = "dead-letter:replayed"
AUDIT_DISCARDED = "dead-letter:discarded"
AUDIT_REMATCHED = "dead-letter:rematched"
"""The codes of what operators did to failed rows; a delivery's are its consumer's (`domain.delivery`)."""

SETTLED_BY_OPERATORS = (AUDIT_DISCARDED, AUDIT_REMATCHED)
"""The codes after which nothing of a row is left to be done."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_PLACE = re.compile(r"(-?[0-9]{1,18})@(.*)", re.ASCII | re.DOTALL)
_MAX_BY_CHARS = 200
_MAX_WHY_CHARS = 300
MAX_DETAIL_CHARS = 300


class LetterKind(StrEnum):
    """What was given up."""

    EFFECT = "effect"
    """A launch or a projection whose tries failed, or that was malformed."""

    EVENT = "event"
    """An event that no drain could normalize and match, or that could not be read."""

    DELIVERY = "delivery"
    """A lifecycle event that a consumer's observer failed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Where a letter stands in the order of all: when it was parked, then its key in the store."""

    parked_at: datetime
    key: Any


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """A letter as a list shows it; `letter_id` names it for good, `replays` counts how often it was replayed.

    Of an effect `replays` counts those that its history of twenty entries still has. `bot_id` and `sub_id` are an
    effect's, `consumer_id` is a delivery's; what does not apply, or cannot be read, is empty, or 0. `seq` is the number
    of the event in its log, or in the lifecycle stream. `key` is the store's own.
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
    key: Any = field(default="", repr=False)

    @property
    def place(self) -> Place:
        """Where it stands in the order of all."""
        return Place(parked_at=self.parked_at, key=self.key)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadFilter:
    """Which letters: of these kinds (none named: all), and of this bot, subscription, consumer and error class.

    An empty text is any. `since` is inclusive and `until` exclusive, of the time at which a letter was parked. A bot or
    a subscription leaves deliveries out, a consumer all but those.
    """

    kinds: frozenset[LetterKind] = field(default_factory=frozenset)
    bot_id: str = ""
    sub_id: str = ""
    consumer_id: str = ""
    error_class: str = ""
    since: datetime | None = None
    until: datetime | None = None

    def asks_for(self, kind: LetterKind) -> bool:
        """Say whether letters of this kind may be among them."""
        if self.kinds and kind not in self.kinds:
            return False
        if kind is LetterKind.DELIVERY:
            return not (self.bot_id or self.sub_id)
        return not self.consumer_id

    def covers(self, parked_at: datetime) -> bool:
        """Say whether what was parked then may be among them."""
        return (self.since is None or self.since <= parked_at) and (self.until is None or parked_at < self.until)


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterGroup:
    """What letters are counted by: their kind, their bot, of deliveries their consumer, and their error class."""

    kind: LetterKind
    name: str
    error_class: str


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorRequest:
    """Who asks for something, and why: both are audited. `operation` names one command, its repeats included."""

    by: str
    why: str
    operation: str


def operator_request(by: object, why: object, operation: str) -> OperatorRequest:
    """Return who asks and why; raise InvalidInputError where either is missing, or is not one line of text."""
    return OperatorRequest(
        by=_line(by, "by", _MAX_BY_CHARS, "who asks"),
        why=_line(why, "why", _MAX_WHY_CHARS, "the reason"),
        operation=require_id(operation, "operation"),
    )


def _line(text: object, name: str, most: int, said: str) -> str:
    if not isinstance(text, str) or not text.strip() or len(text) > most or not text.isprintable():
        raise InvalidInputError(f"{name}: say {said} in one line of up to {most} characters; it is audited")
    return text


def order_of(parked_at: datetime, key: object) -> tuple[datetime, int, str]:
    """Return by what letters are ordered: their time, then their key; numbers come before texts, all else after."""
    number = isinstance(key, int | float) and not isinstance(key, bool)
    return parked_at, 0 if number else 1 if isinstance(key, str) else 2, key if isinstance(key, str) else repr(key)


def place_text(place: Place) -> str:
    """Return a place as text, for a person to hand back.

    After a number, which only a damaged row has for its key, it is that before all texts; after any other, the next
    millisecond.
    """
    number, rank = (place.parked_at - _EPOCH) // _MS, order_of(place.parked_at, place.key)[1]
    return f"{number}@{place.key}" if isinstance(place.key, str) else f"{number + rank // 2}@"


def place_of(text: str) -> Place:
    """Return the place that a text names; raise InvalidInputError where it names none."""
    read = _PLACE.fullmatch(text)
    try:
        if read is not None and is_text(text):
            return Place(parked_at=_EPOCH + int(read[1]) * _MS, key=read[2])
    except OverflowError:
        pass
    raise InvalidInputError(f"after: {text[:100]!r} is no place in a list of dead letters; take next_after of a page")


def delivery_letter_id(tenant_id: str, consumer_id: str, event_id: str) -> str:
    """Return the id of a delivery's letter; an effect's and an event's is the key of its row."""
    return join_key(tenant_id, DELIVERY, consumer_id, event_id)


def delivery_of(letter_id: str) -> tuple[str, str] | None:
    """Return the consumer and the event that a delivery's letter names, None where it is another kind's."""
    parts = split_key(letter_id)
    return (parts[2], join_key(*parts[3:])) if len(parts) > 3 and parts[1] == DELIVERY else None  # noqa: PLR2004


def tenant_of(letter_id: str) -> str:
    """Return the tenant that a letter's id names; raise InvalidInputError where it is no letter's id."""
    parts = split_key(letter_id)
    if len(parts) < 3 or not is_text(letter_id):  # noqa: PLR2004 - tenant, and at least two parts more
        raise InvalidInputError(
            f"{letter_id[:200]!r} is no id of a dead letter; `outbox dead list` prints them, quote them for the shell"
        )
    return require_id(parts[0], "tenant")


def kind_of_row(row: Mapping[str, Any]) -> LetterKind:
    """Return which kind of letter a failed row is."""
    return LetterKind.EVENT if row.get("kind") == DEAD_EVENT else LetterKind.EFFECT


def settled_detail(row: Mapping[str, Any]) -> dict[str, str | int]:
    """Return what the audit row of a settled letter tells of its row: enough to know it when it is gone."""
    counts = {name: row.get(name) for name in ("seq", "attempts")}
    texts = {name: row.get(name) for name in ("event_id", "kind", "error_class")}
    return {
        **{name: value for name, value in counts.items() if isinstance(value, int) and not isinstance(value, bool)},
        **{name: value[:MAX_DETAIL_CHARS] for name, value in texts.items() if isinstance(value, str) and value},
    }
