"""Metrics of the whole deployment, and the store that they are read from."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from outbox_core.common.payload import is_number
from outbox_core.common.pickles import with_newer_fields
from outbox_core.engine.telemetry.task_runs import TaskMetrics

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.telemetry.meters import Failure, Raised, Target
    from outbox_core.engine.telemetry.task_runs import RecentRuns, Runs, Series, TaskCounts


_K = TypeVar("_K")


_HIGHEST = 2**63 - 1

ACTIVITY_TTL = timedelta(days=1)

ALARM_ACTIVE_FOR = timedelta(minutes=15)
"""How long an alarm stays active after its condition last occurred."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayBacklog:
    """The rows that wait in PostgreSQL and the age of the first, or the `error` that kept them from being read."""

    rows: int = 0
    oldest: timedelta = timedelta(0)
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleHealth:
    """How long the most overdue schedule of a task has been due, and how many are failing or broken."""

    overdue: timedelta = timedelta(0)
    failing: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Overview:
    """Metrics at server time `now`. Per-tenant values list the top tenants, with the others under `REST`.

    - `rows`: calls that are not done, by state and tenant.
    - `oldest_due`: how long the oldest due call has been due.
    - `due`: calls that wait only for a worker, by queue ("" is the default). Excludes limited and paused ones.
    - `undrained`, `oldest_undrained`: sequence numbers ahead of the cursor, and the age of the first such event.
    - `ticks_overdue`: how long each tick has been due.
    - `dead`, `dead_by_class`: failed work by kind and by error class.
    - `lags`, `waiting`: unacknowledged events and the next one's age, by tenant and consumer, ranked separately.
    - `alarms`, `conditions`: the number of active conditions, and the first few of each alarm.
    - `counts`: worker counters by name and label.
    - `tasks`: figures by task name and queue. Only the exporter reads them.
    - `relay`: the calls from SQL transactions that wait for the relay, or None without PostgreSQL.
    - `wanted`: the processes that each queue could use now.
    - `writes_refused`: whether MongoDB answers reads, but takes no writes. Only the exporter checks that.
    - `unknown`: the fields that could not be read in full. Their values are lower bounds, so a zero means nothing.

    Paused work is counted, but affects no age except `oldest_pause`. Data beyond the read limits is omitted.
    """

    now: datetime
    rows: Mapping[tuple[str, str], int] = field(default_factory=dict)
    oldest_due: Mapping[str, timedelta] = field(default_factory=dict)
    due_tenants: int = 0
    due: Mapping[str, int] = field(default_factory=dict)
    wanted: Mapping[str, int] = field(default_factory=dict)
    dead: Mapping[str, int] = field(default_factory=dict)
    dead_by_class: Mapping[str, int] = field(default_factory=dict)
    undrained: Mapping[str, int] = field(default_factory=dict)
    oldest_undrained: Mapping[str, timedelta] = field(default_factory=dict)
    undrained_tenants: int = 0
    ticks_overdue: Mapping[str, timedelta] = field(default_factory=dict)
    paused: Mapping[str, int] = field(default_factory=dict)
    oldest_pause: timedelta = timedelta(0)
    lags: Mapping[tuple[str, str], int] = field(default_factory=dict)
    waiting: Mapping[tuple[str, str], timedelta] = field(default_factory=dict)
    consumers_stopped: int = 0
    schema_steps_pending: int = 0
    alarms: Mapping[str, int] = field(default_factory=dict)
    conditions: Sequence[ActiveAlarm] = ()
    counts: Mapping[tuple[str, str], float] = field(default_factory=dict)
    tasks: TaskMetrics = field(default_factory=TaskMetrics)
    relay: RelayBacklog | None = None
    schedules: ScheduleHealth = field(default_factory=ScheduleHealth)
    writes_refused: bool = False
    unknown: frozenset[str] = frozenset()

    def without(self, *names: str) -> Overview:
        """Return a copy in which these fields are unknown too."""
        return replace(self, unknown=self.unknown.union(names))


FIGURES = frozenset(one.name for one in fields(Overview)) - {"now", "schema_steps_pending", "relay", "unknown"}
"""The fields of an overview that need the schema."""

BACKLOG_FIGURES = frozenset({"rows", "due", "oldest_due", "due_tenants", "wanted"})
"""The fields that take longer to read as more calls wait."""

CONSUMER_FIGURES = frozenset(
    {"dead", "dead_by_class", "paused", "oldest_pause", "lags", "waiting", "consumers_stopped", "alarms", "conditions"}
)
"""The fields to which the database of the consumers contributes."""


@with_newer_fields
@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveAlarm:
    """An alarm condition that was `Raised` and is active. `since` is None if the stored value is invalid."""

    alarm: str
    subject: str
    text: str
    since: datetime | None
    target: Target | None = None


@dataclass(frozen=True, slots=True)
class Activity:
    """The successes and failed attempts that workers reported in one minute, with the last few failures."""

    minute: datetime
    done: int
    failed: int
    failures: Sequence[Failure]


def with_consumers(effects: Overview, consumers: Overview) -> Overview:
    """Combine the overview of the effects' database with that of a separate database for the consumers."""

    def summed(first: Mapping[_K, int], second: Mapping[_K, int]) -> dict[_K, int]:
        return {key: first.get(key, 0) + second.get(key, 0) for key in (*first, *second)}

    return replace(
        effects,
        dead=summed(effects.dead, consumers.dead),
        dead_by_class=summed(effects.dead_by_class, consumers.dead_by_class),
        ticks_overdue={**effects.ticks_overdue, **consumers.ticks_overdue},
        paused=summed(effects.paused, consumers.paused),
        oldest_pause=max(effects.oldest_pause, consumers.oldest_pause),
        lags=summed(effects.lags, consumers.lags),
        waiting={**effects.waiting, **consumers.waiting},
        consumers_stopped=effects.consumers_stopped + consumers.consumers_stopped,
        schema_steps_pending=effects.schema_steps_pending + consumers.schema_steps_pending,
        alarms=summed(effects.alarms, consumers.alarms),
        conditions=[*effects.conditions, *consumers.conditions],
        unknown=effects.unknown | consumers.unknown,
    )


def sequence_or_zero(value: object) -> int:
    """Return a stored sequence number, or 0 if it is invalid."""
    return int(value) if is_number(value) and abs(value) <= _HIGHEST else 0


def first_of(counts: Iterable[tuple[_K, int]], top: int, rest: _K) -> dict[_K, int]:
    """Return the `top` largest counts, with any remainder summed under `rest`."""
    ordered = sorted(counts, key=lambda item: (-item[1], str(item[0])))
    first = dict(ordered[:top])
    remainder = sum(count for _, count in ordered[top:])
    return first | ({rest: remainder} if remainder else {})


def longest_of(ages: Mapping[_K, timedelta], top: int) -> dict[_K, timedelta]:
    """Return the `top` longest ages, the longest first."""
    return dict(sorted(ages.items(), key=lambda item: (-item[1], str(item[0])))[:top])


def latest_ticks(overdue: Iterable[tuple[str, timedelta]]) -> dict[str, timedelta]:
    """Return how overdue each tick is, grouped by the part of its name before the dot.

    Each set of observers has its own consumer tick. A set that is no longer deployed never ticks again, so the most
    recent tick represents the group.
    """
    found: dict[str, timedelta] = {}
    for name, age in overdue:
        tick = name.partition(".")[0]
        found[tick] = min(age, found.get(tick, age))
    return found


class MeterWrites(Protocol):
    """Metrics never affect behaviour. Every call may raise TransientError."""

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        """Increment persistent counters by name and label.

        UnreachableError means that nothing was added. After any other error the write may have applied: do not retry.
        """

    def add_activity(self, done: int, failed: int, failures: Sequence[Failure]) -> None:
        """Add to the activity of the current minute. Do not retry after an error."""

    def add_runs(self, runs: Mapping[Series, Runs]) -> None:
        """Add tasks' runs to the current minute and to the totals. Do not retry after an error."""

    def raised(self, conditions: Iterable[Raised]) -> None:
        """Record that these conditions are active now. Repeating the call only refreshes their time."""


class MetricsStore(MeterWrites, Protocol):
    """Also reads the metrics."""

    def activity(self) -> Sequence[Activity]:
        """Return the minutes of the last ACTIVITY_TTL, oldest first."""

    def recent_runs(self, now: datetime, minutes: int) -> Mapping[Series, RecentRuns]:
        """Return the runs of the last `minutes`, including the one of `now`."""

    def total_runs(self) -> Mapping[Series, Runs]:
        """Return all runs so far, in the order in which their names and queues were first recorded."""

    def task_counts(self, tenant_id: str | None, budget: int, *, all_work: bool = False) -> TaskCounts:
        """Count the unfinished and failed tasks of one or all tenants. Beyond `budget` tasks, it may stop early."""

    def alarm_subjects(self, alarm: str) -> set[str]:
        """Return the subjects for which an alarm is active."""

    def read(self, top: int, *, backlog: bool = True) -> Overview:
        """Return deployment-wide metrics, with the `top` tenants of each per-tenant metric.

        Effects are counted using only indexes. Reads that grow with the number of tenants are bounded.
        Without `backlog`, the `BACKLOG_FIGURES` need not be read.
        """


def active_alarm_of(alarm: str, document: Mapping[str, Any], target: Target | None = None) -> ActiveAlarm:
    """Decode a stored alarm condition."""
    since = document.get("since")
    return ActiveAlarm(
        alarm=alarm,
        subject=str(document.get("subject", "")),
        text=str(document.get("text", "")),
        target=target,
        since=since if isinstance(since, datetime) else None,
    )
