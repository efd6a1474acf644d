"""When a schedule occurs."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.cron import cron_text, cron_times, time_zone
from outbox_core.common.limits import as_duration, duration_text
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

SHORTEST_INTERVAL = timedelta(seconds=1)

_MILLISECOND = timedelta(milliseconds=1)
_DAY = timedelta(days=1)
_ROUNDED_TO = (_DAY, timedelta(hours=1), timedelta(minutes=1), timedelta(seconds=1))
_CRONTAB_FIELDS = {"minute": 60, "hour": 24, "day_of_month": 31, "month_of_year": 12, "day_of_week": 7}
_ANY_TIME = datetime(2000, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """A cron expression, an interval, or the description of a `solar` event. Raises InvalidInputError.

    A `relative` interval is rounded down to its largest unit, as in Celery. Only a process that has the entry of a
    solar event can `compute` its next time.
    """

    zone: str
    cron: str = ""
    both_days: bool = False
    every_ms: int = 0
    relative: bool = False
    solar: str = ""
    compute: Callable[[datetime], datetime] | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        time_zone(self.zone)
        if not self.cron and not self.solar and self.every_ms * _MILLISECOND < SHORTEST_INTERVAL:
            raise InvalidInputError("every: the interval must be at least one second")

    def stored(self) -> dict[str, Any]:
        """Return the fields that are set."""
        names = ("zone", "cron", "both_days", "every_ms", "relative", "solar")
        return {name: value for name in names if (value := getattr(self, name))}

    def times(self, moment: datetime) -> Iterator[datetime]:
        """Yield the occurrences after a moment, in UTC. An interval counts from that moment."""
        if self.cron:
            yield from cron_times(self.cron, self.zone, moment, both_days=self.both_days)
        while self.compute or not self.solar:
            moment = self.compute(moment) if self.compute else self._after_interval(moment)
            yield moment

    def after(self, moment: datetime) -> datetime | None:
        """Return the first occurrence after a moment, or None if this process cannot compute it."""
        return next(self.times(moment), None)

    def _after_interval(self, moment: datetime) -> datetime:
        every = self.every_ms * _MILLISECOND
        if not self.relative:
            return moment + every
        unit = next(unit for unit in _ROUNDED_TO if unit <= every)
        zone = time_zone(self.zone)
        local = moment.astimezone(zone) + every if unit == _DAY else (moment + every).astimezone(zone)
        excess = (local - local.replace(hour=0, minute=0, second=0, microsecond=0)) % unit
        return (local - excess).astimezone(UTC) if unit == _DAY else local.astimezone(UTC) - excess

    def __str__(self) -> str:
        if self.cron:
            return f"{cron_text(self.cron, _ANY_TIME, both_days=self.both_days)} ({self.zone})"
        return self.solar or f"every {duration_text(self.every_ms * _MILLISECOND)}"


def timing_of(cron: object, every: object, zone: str) -> Timing:
    """Return the timing of a cron expression or one of Celery's `crontab`s, or else of an interval."""
    if (cron is None) == (every is None):
        raise InvalidInputError("give either cron or every")
    if every is not None:
        return Timing(zone=zone, every_ms=as_duration(every, "every") // _MILLISECOND)
    if isinstance(cron, str) and cron.strip():
        timing = Timing(zone=zone, cron=" ".join(cron.split()))
    elif all(isinstance(getattr(cron, name, None), set) for name in _CRONTAB_FIELDS):
        fields = (_cron_field(getattr(cron, name), count) for name, count in _CRONTAB_FIELDS.items())
        timing = Timing(zone=zone, cron=" ".join(fields), both_days=True)
    else:
        raise InvalidInputError(f'cron: {cron!r:.80} must be a text such as "30 6 * * mon-fri", or a crontab')
    timing.after(_ANY_TIME)
    return timing


def _cron_field(values: set[int], count: int) -> str:
    return "*" if len(values) == count else ",".join(map(str, sorted(values)))
