"""The stored form of the statistics of tasks' runs.

In `activity`, each minute has a document of counts and one of histograms. Each hour has the histograms again, so that a
day is read from few of them. These documents have no `minute`, which hides them from other charts. In `counters`,
each name and queue has a document with its totals, as has each workflow's name and outcome.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote, unquote

from outbox_core.common.payload import is_number
from outbox_core.engine.telemetry.task_runs import (
    BOUNDS,
    OF_BOTS,
    OF_WORKFLOWS,
    By,
    Histogram,
    RecentRuns,
    Runs,
    Series,
)
from outbox_core.telemetry.metrics import ACTIVITY_TTL, sequence_or_zero

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

TOTALS = "task_runs|"
"""The prefix of the ids in `counters`."""

_COUNTS, _TIMES, _HOURLY_TIMES = "task_counts|", "task_times|", "task_times_hourly|"
_MINUTE, _HOUR = timedelta(minutes=1), timedelta(hours=1)
_OUTCOMES = ("succeeded", "errors")
_HISTOGRAMS = ("wait", "run")
_BUCKETS = {str(number): number for number in range(len(BOUNDS) + 1)}


class Increment(NamedTuple):
    """Amounts to add to a document, by dotted path, and the fields that it gets when it is created."""

    document_id: str
    amounts: Mapping[str, float]
    initial: Mapping[str, Any]


def activity_increments(minute: datetime, runs: Mapping[Series, Runs]) -> list[Increment]:
    """Return the writes to `activity` for runs that ended in this minute."""
    counts: dict[str, float] = {}
    times: dict[str, float] = {}
    for series, ended in runs.items():
        if series.by in OF_WORKFLOWS:
            continue
        field = _field_of(series)
        counts |= {f"{name}.{field}": count for name in _OUTCOMES if (count := getattr(ended, name))}
        for name in _HISTOGRAMS:
            times |= _bucket_paths(f"{name}.{field}", getattr(ended, name))
    hour = minute.replace(minute=0)
    increments = (
        Increment(_COUNTS + minute.isoformat(), counts, {"expires_at": minute + ACTIVITY_TTL}),
        Increment(_TIMES + minute.isoformat(), times, {"expires_at": minute + ACTIVITY_TTL}),
        Increment(_HOURLY_TIMES + hour.isoformat(), times, {"expires_at": hour + ACTIVITY_TTL}),
    )
    return [one for one in increments if one.amounts]


def total_increments(now: datetime, runs: Mapping[Series, Runs]) -> list[Increment]:
    """Return the writes to `counters`."""
    increments = []
    for series, ended in sorted(runs.items()):
        if series.by in OF_BOTS:
            continue
        amounts: dict[str, float] = {name: getattr(ended, name) for name in _OUTCOMES}
        for name in _HISTOGRAMS:
            histogram = getattr(ended, name)
            amounts |= _bucket_paths(name, histogram)
            amounts[f"{name}_seconds"] = histogram.seconds
        increments.append(Increment(TOTALS + _field_of(series), amounts, {"since": now}))
    return increments


def totals_of(documents: Iterable[Mapping[str, Any]]) -> dict[Series, Runs]:
    """Decode totals, keeping their order and omitting what is damaged."""
    totals = {}
    for document in documents:
        series = _series_of(str(document["_id"]).removeprefix(TOTALS))
        if series is None:
            continue
        runs = Runs(sequence_or_zero(document.get("succeeded")), sequence_or_zero(document.get("errors")))
        for name in _HISTOGRAMS:
            histogram = getattr(runs, name)
            seconds = document.get(f"{name}_seconds")
            histogram.seconds = seconds if is_number(seconds) else 0.0
            _add_buckets(histogram, document.get(name))
        totals[series] = runs
    return totals


class Period:
    """The last `minutes`, including the current one. `document_ids` cover each of its runs once."""

    def __init__(self, now: datetime, minutes: int) -> None:
        first = now.replace(second=0, microsecond=0) - (minutes - 1) * _MINUTE
        starts = [first + position * _MINUTE for position in range(minutes)]
        first_hour = (first - _MINUTE).replace(minute=0) + _HOUR
        self._minutes = minutes
        self._positions = {_COUNTS + start.isoformat(): position for position, start in enumerate(starts)}
        self.document_ids = [
            *self._positions,
            *(_TIMES + start.isoformat() for start in starts if start < first_hour),
            *(_HOURLY_TIMES + start.isoformat() for start in starts if start.minute == 0),
        ]

    def decode(self, documents: Iterable[Mapping[str, Any]]) -> dict[Series, RecentRuns]:
        """Add up the period's documents, omitting what is damaged."""
        found: dict[str, RecentRuns] = {}

        def new(field: str) -> RecentRuns:
            found[field] = RecentRuns([0] * self._minutes, [0] * self._minutes)
            return found[field]

        for document in documents:
            position = self._positions.get(document["_id"])
            for name in _HISTOGRAMS if position is None else _OUTCOMES:
                for field, value in _items(document.get(name)):
                    target = getattr(found.get(field) or new(field), name)
                    if position is None:
                        _add_buckets(target, value)
                    elif isinstance(value, int) and value > 0:
                        target[position] = int(value)
        return {series: runs for field, runs in found.items() if (series := _series_of(field))}


def _field_of(series: Series) -> str:
    """Return a field name without the dots, dollar signs and NULs that MongoDB would interpret."""
    return f"{series.by}:{quote(series.key, safe='', errors='replace').replace('.', '%2E')}"


def _series_of(field: str) -> Series | None:
    by, _, key = field.partition(":")
    return Series(By(by), unquote(key)) if by in tuple(By) else None


def _bucket_paths(path: str, histogram: Histogram) -> dict[str, float]:
    return {f"{path}.{number}": count for number, count in histogram.buckets.items()}


def _add_buckets(histogram: Histogram, stored: object) -> None:
    buckets = histogram.buckets
    for name, count in _items(stored):
        if name in _BUCKETS and isinstance(count, int) and count > 0:
            buckets[_BUCKETS[name]] += count


def _items(stored: object) -> Iterable[tuple[str, Any]]:
    return stored.items() if isinstance(stored, dict) else ()
