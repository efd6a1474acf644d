"""Read the times that select events. A number needs a unit, because a wrong guess could erase too much."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from outbox_core.common.limits import parse_duration
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable

_NUMBER = re.compile(r"[\d.]+")


def time_range(since: object, until: object, now: Callable[[], datetime]) -> tuple[datetime | None, datetime | None]:
    """Return both times in UTC. Raises InvalidInputError."""
    first = _time("since", since, now)
    last = _time("until", until, now)
    if first and last and first > last:
        raise InvalidInputError("since is later than until, so no event can match")
    return first, last


def _time(name: str, given: object, now: Callable[[], datetime]) -> datetime | None:
    if given is None:
        return None
    with suppress(ValueError, OverflowError):
        value = _parse(name, given) if isinstance(given, str) else given
        if isinstance(value, timedelta):
            return now() - value
        if isinstance(value, datetime) and value.tzinfo:
            return value.astimezone(UTC)
    raise InvalidInputError(
        f"{name}: {given!r:.60} is not a time with a zone, such as 2026-11-30T15:00Z, or an age with a unit, such as 2h"
    )


def _parse(name: str, given: str) -> datetime | timedelta:
    """A text without a time zone is in UTC."""
    text = given.strip().removesuffix("ago").strip()
    if _NUMBER.fullmatch(text):
        raise InvalidInputError(f"{name}: {given!r:.60} has no unit; use for example 30m, 2h, 7d or 2026-11-30")
    with suppress(ValueError):
        moment = datetime.fromisoformat(text)
        return moment if moment.tzinfo else moment.replace(tzinfo=UTC)
    return parse_duration(text)
