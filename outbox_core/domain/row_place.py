"""Pagination cursors for lists of effects."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from outbox_core.domain.errors import InvalidInputError

BY_EVENT = "events"
"""The listing of all effects by event sequence number. Other listings are named after a state."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_CURSOR_PATTERN = re.compile(r"([a-z]+)@(-?[0-9]{1,18})\.([0-9]{1,9})(?:@(#?[A-Za-z0-9._-]{1,64}))?", re.ASCII)


@dataclass(frozen=True, slots=True)
class RowPlace:
    """A position `skip` effects past `number`, within `sub_id` if the listing is sorted by subscription first.

    `number` is a sequence number or a Unix time in milliseconds.
    """

    order: str
    number: int
    skip: int
    sub_id: str = ""

    @property
    def at(self) -> datetime:
        """`number` as a datetime. Raises InvalidInputError if it is out of range."""
        try:
            return _EPOCH + self.number * _MS
        except OverflowError:
            raise InvalidInputError(f"after: {place_text(self)!r} is not a valid pagination cursor") from None


def place_text(place: RowPlace) -> str:
    """Serialize a pagination cursor as a shell-safe string."""
    return f"{place.order}@{place.number}.{place.skip}" + (f"@{place.sub_id}" if place.sub_id else "")


def place_of(text: str, order: str, sub_id: str | None = None) -> RowPlace | None:
    """Parse a pagination cursor, or return None for an empty string.

    Raises InvalidInputError if it is malformed or belongs to another listing or subscription.
    """
    if not text:
        return None
    parsed = _CURSOR_PATTERN.fullmatch(text)
    if parsed is None:
        raise InvalidInputError(
            f"after: {text[:100]!r} is not a valid pagination cursor; use next_after from the previous page"
        )
    if parsed[1] != order:
        raise InvalidInputError(
            f"after: {text!r} is a cursor for the list {parsed[1]!r}, not {order!r}; use the same filters as before"
        )
    if sub_id is not None and parsed[4] not in {None, sub_id}:
        raise InvalidInputError(
            f"after: {text!r} is a cursor for subscription {parsed[4]}; use the same filters as before"
        )
    return RowPlace(order, int(parsed[2]), int(parsed[3]), parsed[4] or "")


def in_ms(moment: datetime) -> int:
    """Return a time as milliseconds since 1970."""
    return (moment - _EPOCH) // _MS
