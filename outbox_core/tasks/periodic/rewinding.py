"""Bring the next occurrence of a schedule back to the present, after MongoDB's clock has gone back.

Times that have had their calls then come again. A schedule does not call them again, because an occurrence's id is made
from its time. But that would silence a frequent schedule for as long as the clock went back. So an interval, or a
schedule that occurs at least hourly, runs in both passes, as it does when daylight saving time ends. Its occurrences
before `repeats_until` get ids of their own.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import TASKS
from outbox_core.common.payload import stored_time
from outbox_core.engine.model.server_clock import CLOCK_TOLERANCE
from outbox_core.errors import InvalidInputError
from outbox_core.events.schedules import REPEATS_UNTIL, Schedule
from outbox_core.tasks.periodic.stored import StoredSchedule, Timing

if TYPE_CHECKING:
    from collections.abc import Mapping

_SHORT_WAIT = timedelta(minutes=5)
"""A cron schedule waits this long rather than repeat a time."""

_DAY = timedelta(days=1)
_HOURS_PER_DAY = 24
_MS = timedelta(milliseconds=1)


class _Position(NamedTuple):
    next_at: datetime | None
    repeats_until: datetime | None


def rewinding(document: Mapping[str, Any], now: datetime, revision: str) -> dict[str, Any]:
    """Return the changes that a schedule of a task or of events needs, which are usually none.

    Read `now` after the document, or a schedule that has just advanced would seem to be ahead.
    """
    rewind = _of_task if document.get("tenant_id") == TASKS else _of_events
    try:
        return rewind(document, now, revision)
    except (InvalidInputError, OverflowError):
        return {}  # Firing reports a damaged schedule.


def _of_task(document: Mapping[str, Any], now: datetime, revision: str) -> dict[str, Any]:
    stored = StoredSchedule.of(document)
    position = _rewound(stored.definition.timing, _Position(stored.next_at, stored.repeats_until), now)
    rewound = replace(
        stored,
        next_at=position.next_at,
        repeats_until=position.repeats_until,
        changed_at=_not_after(stored.changed_at, now),
        requested=[record._replace(at=_not_after(record.at, now)) for record in stored.requested],
    )
    return {} if rewound == stored or stored.ended_at else rewound.state(revision)


def _of_events(document: Mapping[str, Any], now: datetime, revision: str) -> dict[str, Any]:
    schedule = Schedule.of(document)
    stored = _Position(schedule.next_at, stored_time(document, REPEATS_UNTIL))
    rewound = _rewound(Timing(zone=schedule.timezone, cron=schedule.cron), stored, now)
    if rewound == stored:
        return {}
    return {
        "next_at": rewound.next_at,
        "check_at": rewound.next_at,
        REPEATS_UNTIL: rewound.repeats_until,
        "revision": revision,
    }


def _not_after(moment: datetime, now: datetime) -> datetime:
    return now if moment > now + CLOCK_TOLERANCE else moment


def _rewound(timing: Timing, stored: _Position, now: datetime) -> _Position:
    first = _first(timing, now)
    if first is None or stored.next_at is None or stored.next_at <= first + CLOCK_TOLERANCE:
        return stored
    if not _runs_in_both_passes(timing, stored.next_at, now):
        return _Position(first, stored.repeats_until)
    # The ids contain this time, so it must differ each time that the clock goes back.
    earliest = stored.repeats_until + _MS if stored.repeats_until else stored.next_at
    return _Position(first, max(stored.next_at, earliest))


def _runs_in_both_passes(timing: Timing, next_at: datetime, now: datetime) -> bool:
    if timing.every_ms and not timing.relative:
        return True  # It counts from now, so its times are new ones.
    times = _within_a_day(timing, now)
    is_frequent = len(times) == _HOURS_PER_DAY
    # If only the last occurrence would come again, the schedule is merely late.
    return is_frequent and next_at > max(times[1], now + _SHORT_WAIT)


@lru_cache(maxsize=256)  # Many schedules of one page have the same timing.
def _first(timing: Timing, now: datetime) -> datetime | None:
    return timing.after(now)


@lru_cache(maxsize=256)
def _within_a_day(timing: Timing, now: datetime) -> tuple[datetime, ...]:
    """Return the occurrences of the next day, but no more than those of an hourly schedule."""
    return tuple(takewhile(lambda at: at <= now + _DAY, islice(timing.times(now), _HOURS_PER_DAY)))
