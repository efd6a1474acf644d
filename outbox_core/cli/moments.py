"""Parse and format time options: ISO 8601 timestamps and relative ages."""

from __future__ import annotations

from datetime import UTC, datetime

from outbox_core.cli.output import say
from outbox_core.domain.errors import InvalidInputError
from outbox_core.settings import parse_duration


def parse_time(option: str, text: str | None, now: datetime) -> datetime | None:
    """Parse a timestamp (`2026-11-30T15:00:00Z`) or an age relative to `now` (`2h`). None returns None.

    The default time zone is UTC. Raises InvalidInputError, naming the option, for an invalid value.
    """
    if text is None:
        return None
    try:
        parsed = datetime.fromisoformat(text)
        if parsed.tzinfo is None:
            say(f"{option} {text} has no time zone and is read as UTC")
            parsed = parsed.replace(tzinfo=UTC)
        return parsed.astimezone(UTC)
    except (ValueError, OverflowError):
        pass
    try:
        return now - parse_duration(text.strip().removesuffix("ago"))
    except (ValueError, OverflowError):
        raise InvalidInputError(
            f"{option}: {text[:60]!r} is not a valid time; use e.g. 2026-11-30T15:00:00Z, or 2h for two hours ago"
        ) from None


def format_time(moment: datetime) -> str:
    """Format a time for `parse_time`, with millisecond precision."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
