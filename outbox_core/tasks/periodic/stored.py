"""A task's schedule as it is stored, and when it occurs.

These documents share the collection of the events' schedules. Their `tenant_id` and `check_at` hide them from the
code that reads those.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import cached_property
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.cron import cron_text, cron_times, time_zone
from outbox_core.common.ids import TASKS, join_key
from outbox_core.common.limits import as_duration, duration_text
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    Document = Mapping[str, Any]

ENTRIES = "#entry"
HIDDEN = {"tenant_id": TASKS, "check_at": datetime(9000, 1, 1, tzinfo=UTC)}
MAX_RECENT = 20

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


def digest(*parts: object) -> str:
    """Return a short hash of JSON values."""
    return sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16]


def schedule_key(tenant_id: str, name: str) -> str:
    """Return the id of a schedule that `schedule_task` has set."""
    return join_key(TASKS, tenant_id, name)


def beat_key(app: str) -> str:
    """Return the id of the document in which an app's beat lists the entries that it still sends."""
    return join_key("#beat", app)


@dataclass(frozen=True, kw_only=True)
class Definition:
    """What the application has set. `app` is "" unless it is an entry of that app's `beat_schedule`.

    `call` is the call in the relay's row format. Of the occurrences during an outage, the last `catch_up` run, unless
    they are more than `deadline_s` late. If it `is_local`, only a process with this very entry can fire it.
    """

    key: str
    name: str
    tenant: str
    app: str = ""
    call: str
    timing: Timing
    catch_up: int = 1
    deadline_s: float | None = None
    is_local: bool = False

    def stored(self) -> dict[str, Any]:
        """Return its fields in the document."""
        values = {one.name: getattr(self, one.name) for one in fields(self) if one.name != "key"}
        return {**values, "timing": self.timing.stored()}

    @cached_property
    def version(self) -> str:
        """A hash of the whole definition."""
        return digest(self.stored())

    @property
    def token(self) -> str:
        """What a worker reports to say that it has this version of an entry."""
        return join_key(digest(self.key), self.version)


class Outcome(StrEnum):
    """What became of an occurrence."""

    STORED = "stored"
    MERGED = "merged"
    MISSED = "missed"


class Record(NamedTuple):
    """An occurrence and the task that runs for it, or `number` missed ones up to `at`."""

    at: datetime
    outcome: str
    task_id: str = ""
    number: int = 1
    is_manual: bool = False


@dataclass(frozen=True, kw_only=True)
class StoredSchedule:
    """`next_at` is the first occurrence without a record, or None if a worker must compute it.

    `requested` has the runs that operators have asked for, and what was due before a pause or a new timing.
    `former` has the versions that an entry has had. `has_failed` marks those whose results the metrics must read.
    `paused` says by whom and why. For `repeats_until`, see `rewinding.py`.
    """

    definition: Definition
    changed_at: datetime
    next_at: datetime | None
    last_at: datetime | None = None
    ended_at: datetime | None = None
    repeats_until: datetime | None = None
    paused: str = ""
    requested: Sequence[Record] = ()
    recent: Sequence[Record] = ()
    former: Sequence[str] = ()
    missed: int = 0
    merged: int = 0
    has_failed: bool = False

    @classmethod
    def of(cls, document: Document) -> StoredSchedule:
        """Decode a document. Raises InvalidInputError if it is damaged."""
        try:
            defined = _checked(document, _DEFINED)
            state = _checked(document, _STATE)
            for name in ("requested", "recent"):
                state[name] = [_record(one) for one in state[name]]
            timing = Timing(**_checked({**_NO_TIMING, **defined.pop("timing")}, _TIMING))
            return cls(definition=Definition(key=str(document["_id"]), timing=timing, **defined), **state)
        except (TypeError, OverflowError) as error:
            raise InvalidInputError(f"it is damaged ({error!s:.100})") from None

    @property
    def fire_at(self) -> datetime | None:
        """When a worker must next look at it."""
        if self.ended_at:
            return None
        if self.requested:
            return self.requested[0].at
        return None if self.paused else self.next_at or self.changed_at

    def state(self, revision: str) -> dict[str, Any]:
        """Return the fields that firing changes."""
        values = {name: getattr(self, name) for name in _STATE}
        values |= {name: [list(one) for one in values[name]] for name in ("requested", "recent")}
        return {**values, "former": list(self.former), "fire_at": self.fire_at, "error": "", "revision": revision}

    def document(self, revision: str) -> dict[str, Any]:
        """Return all fields but the id."""
        return {**HIDDEN, **self.definition.stored(), **self.state(revision)}


_DEFINED: Mapping[str, Any] = {
    **dict.fromkeys(("name", "tenant", "app", "call"), str),
    "timing": dict,
    "catch_up": int,
    "deadline_s": float | int | None,
    "is_local": bool,
}
_STATE: Mapping[str, Any] = {
    **dict.fromkeys(("next_at", "last_at", "ended_at", "repeats_until"), datetime | None),
    **dict.fromkeys(("requested", "recent", "former"), list),
    **dict.fromkeys(("missed", "merged"), int),
    "changed_at": datetime,
    "paused": str,
    "has_failed": bool,
}
_TIMING = {"zone": str, "cron": str, "both_days": bool, "every_ms": int, "relative": bool, "solar": str}
_NO_TIMING = {name: kind() for name, kind in _TIMING.items()}


def _checked(document: Document, kinds: Mapping[str, Any]) -> dict[str, Any]:
    for name, kind in kinds.items():
        if not isinstance(document.get(name), kind):
            raise TypeError(f"its field {name} has the wrong type")
    return {name: document.get(name) for name in kinds}


def _record(stored: object) -> Record:
    match stored:
        case [datetime() as at, str(outcome), str(task_id), int(number), bool(is_manual), *_]:
            return Record(at, outcome, task_id, number, is_manual)
        case _:
            raise TypeError("a record of an occurrence is unreadable")
