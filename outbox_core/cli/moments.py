"""Times as people write them: an instant in ISO 8601, or how long ago."""

from __future__ import annotations

from datetime import UTC, datetime

from outbox_core.cli.output import say
from outbox_core.domain.errors import InvalidInputError
from outbox_core.settings import parse_duration


def parse_time(option: str, text: str | None, now: datetime) -> datetime | None:
    """Return the time that a text names: `2026-11-30T15:00:00Z`, or `2h` ago by `now`; None for none.

    Without a zone it is UTC. Raises InvalidInputError that names the option.
    """
    if text is None:
        return None
    try:
        read = datetime.fromisoformat(text)
        if read.tzinfo is None:
            say(f"{option} {text} has no time zone and is read as UTC")
            read = read.replace(tzinfo=UTC)
        return read.astimezone(UTC)
    except (ValueError, OverflowError):
        pass
    try:
        return now - parse_duration(text.strip().removesuffix("ago"))
    except (ValueError, OverflowError):
        raise InvalidInputError(
            f"{option}: {text[:60]!r} is no time; use for example 2026-11-30T15:00:00Z, or 2h for two hours ago"
        ) from None


def format_time(moment: datetime) -> str:
    """Return a time as `parse_time` reads it, to the millisecond."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
