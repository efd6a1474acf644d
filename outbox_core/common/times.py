"""The parser of the times that users give, and a type and a clock that still work under freezegun."""

import re
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated

from outbox_core.common.limits import parse_duration
from outbox_core.errors import InvalidInputError

_NUMBER = re.compile(r"[\d.]+")
_EXAMPLES = "use an age such as 7d or 2h, or a time such as 2030-01-31T09:00:00Z"

real_monotonic = partial(time.monotonic)
"""freezegun replaces every module's name for `time.monotonic`, and then gives different threads different times."""


class _AnyDatetime:
    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> dict[str, str]:
        return {"type": "datetime"}


Time = Annotated[datetime, _AnyDatetime]
"""Pydantic would refuse the class that freezegun puts in place of `datetime` while a schema is being built."""


def time_range(since: object, until: object, now: Callable[[], datetime]) -> tuple[datetime | None, datetime | None]:
    """Return both times in UTC. Raises InvalidInputError."""
    first = None if since is None else as_time("since", since, now)
    last = None if until is None else as_time("until", until, now)
    if first and last and first > last:
        raise InvalidInputError("since is later than until, so no event can match")
    return first, last


def as_time(name: str, value: object, now: Callable[[], datetime]) -> datetime:
    """Return a time or an age as a time in UTC. Raises InvalidInputError.

    A text without a time zone is in UTC. A number needs a unit, because a wrong guess could erase too much.
    """
    if isinstance(value, datetime) and value.tzinfo is None:
        raise InvalidInputError(f"{name}: {value} has no time zone; use for example datetime(..., tzinfo=UTC)")
    text = str(value).strip().removesuffix("ago").strip()
    if _NUMBER.fullmatch(text):
        raise InvalidInputError(f"{name}: {value!r:.60} has no unit; {_EXAMPLES}")
    with suppress(ValueError, OverflowError):
        moment = datetime.fromisoformat(text)
        return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
    with suppress(ValueError, OverflowError):
        age = value if isinstance(value, timedelta) else parse_duration(text)
        return now() - age
    raise InvalidInputError(f"{name}: {value!r:.60} is not a valid time; {_EXAMPLES}")
