"""The times of a cron expression in a time zone."""

from __future__ import annotations

from datetime import UTC
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

_FIELDS = 5
_MAX_CHARS = 1_000
_WEEKDAYS = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


def cron_times(cron: str, zone: str, moment: datetime, *, both_days: bool = False) -> Iterator[datetime]:
    """Yield the times after a moment, in UTC. Raises InvalidInputError for a bad expression or zone.

    Cron needs either the day of the month or that of the week to match. With `both_days`, both must, as in Celery.
    """
    expression = _ALIASES.get(cron, cron)
    local = moment.astimezone(time_zone(zone))
    try:
        # cronsim also takes seconds, but then ignores daylight-saving changes.
        if len(expression.split()) != _FIELDS or len(expression) > _MAX_CHARS:
            raise CronSimError("it needs five fields: minute, hour, day of month, month, day of week")  # noqa: TRY301
        times = CronSim(expression, local)
        times.day_and = times.day_and or both_days
        for found in times:
            # From within a repeated hour, cronsim can return that hour's first pass.
            if found.astimezone(UTC) > moment:
                moment = found.astimezone(UTC)
                yield moment
        problem = "it never occurs"
    except (CronSimError, ValueError, OverflowError) as error:
        problem = str(error).lower()
    raise InvalidInputError(
        f'cron: {cron!r:.80} is invalid ({problem}); use for example "30 6 * * mon-fri" for 06:30 on weekdays'
    )


def cron_text(cron: str, moment: datetime, *, both_days: bool = False) -> str:
    """Return a valid expression in words. Any `moment` will do."""
    *others, weekdays = _ALIASES.get(cron, cron).split()
    condition = ""
    if both_days and "*" not in (others[2], weekdays):
        condition = ", if that is a " + " or ".join(_WEEKDAYS[int(day)] for day in weekdays.split(","))
        weekdays = "*"
    words = CronSim(" ".join([*others, weekdays]), moment).explain()
    return words[0].lower() + words[1:] + condition


def time_zone(name: str) -> ZoneInfo:
    """Return an IANA time zone, or raise InvalidInputError."""
    try:
        if name != "localtime":  # It differs between machines.
            return ZoneInfo(name)
    except (LookupError, ValueError, OSError, ImportError, TypeError, RecursionError):
        pass
    raise InvalidInputError(
        f'timezone: {name!r:.80} is not an IANA time zone; use for example "Europe/Berlin" or "UTC"'
    )
