"""Read durations from settings and options."""

import re
from contextlib import suppress
from datetime import timedelta

from outbox_core.common.redaction import safe_repr
from outbox_core.errors import InvalidInputError

_UNIT_SECONDS = {
    name: seconds
    for names, seconds in {
        "ms": 0.001,
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3_600,
        "d day days": 86_400,
        "w week weeks": 604_800,
    }.items()
    for name in names.split()
}
_NUMBER = re.compile(r"\d{1,9}(?:\.\d{1,9})?", re.ASCII)
_DURATION_PART = re.compile(rf"({_NUMBER.pattern})\s*({'|'.join(_UNIT_SECONDS)})(?![a-z])\s*", re.ASCII)
_DURATION = re.compile(rf"(?:{_DURATION_PART.pattern}){{1,6}}", re.ASCII)
_MAX_DURATION = timedelta(days=3_650)

Duration = timedelta | float | str
"""A timedelta, a number of seconds, or text such as "10m"."""


def parse_duration(text: str) -> timedelta:
    """Parse "500ms", "5min", "1h30m", "2 days", "1w" or a number of seconds. Raises ValueError otherwise."""
    normalized = text.strip() + ("s" if _NUMBER.fullmatch(text.strip()) else "")
    if _DURATION.fullmatch(normalized) is None:
        raise ValueError(f"{safe_repr(text)} is not a duration; use for example 500ms, 30s, 10m, 2h or 1d")
    seconds = sum(float(number) * _UNIT_SECONDS[unit] for number, unit in _DURATION_PART.findall(normalized))
    if seconds > _MAX_DURATION.total_seconds():
        raise ValueError(f"{safe_repr(text)} is longer than ten years; use for example 30s")
    duration = timedelta(seconds=seconds)
    if timedelta(0) < duration < timedelta(milliseconds=1):
        raise ValueError(f"{safe_repr(text)} is shorter than a millisecond; use for example 500ms")
    return duration


def as_duration(value: object, name: str) -> timedelta:
    """Convert a `Duration` to whole milliseconds. Raises InvalidInputError naming the option."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    with suppress(ValueError):
        parsed = parse_duration(f"{seconds:.3f}" if isinstance(seconds, float) else str(seconds))
        return timedelta(milliseconds=round(parsed / timedelta(milliseconds=1)))
    raise InvalidInputError(
        f'{name}: {value!r:.80} is not a duration of up to ten years; use for example "30s" or "2h"'
    )
