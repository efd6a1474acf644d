"""Prometheus metrics: their definitions, and the collector that serves them."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from outbox_core.common.user_code import catchable
from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.store.workers import only_default_queue
from outbox_core.engine.telemetry.meters import REST, Alarm, Count
from outbox_core.engine.telemetry.task_runs import OF_WORKFLOWS, By
from outbox_core.errors import OutboxError
from outbox_core.operations.health.store.write_probe import MongoWriteProbe
from outbox_core.operations.metrics.workflows import workflow_metrics
from outbox_core.operations.overview import with_figure
from outbox_core.operations.tasks.summary import task_metrics
from outbox_core.operations.tasks.versions import exported_versions
from outbox_core.tasks.states import STORED_STATES, TaskState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from prometheus_client.core import Metric

    from outbox_core.engine.store.store import Store
    from outbox_core.engine.telemetry.task_runs import Histogram, Runs, Series, TaskMetrics
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.telemetry.metrics import Overview, RelayBacklog

    Figure = float | timedelta | Mapping[Any, int] | Mapping[Any, timedelta]

_log = logging.getLogger("outbox.metrics")
_TICK_LATE = timedelta(seconds=15)
_BUSY_SHARE = 10
"""Wait at least this multiple of the last read's duration, to limit load on a large database."""

BUCKETS = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1_200, 3_000, 10_000, inf)
"""The exported bounds. Each finite one is a stored bound, so its count is exact."""

WORKFLOW_BUCKETS = (1, 5, 30, 120, 600, 1_200, 3_500, 10_000, 30_000, 85_000, 250_000, 600_000, inf)
"""The same for workflows, which can take days."""

_STORED_STATES = [state.value for state in TaskState if STORED_STATES[state] != (State.DONE,)]
_NAMES = {By.NAME: ("outbox_tasks", "outbox_task"), By.QUEUE: ("outbox_queue_tasks", "outbox_queue")}
"""The name of the gauge, and the prefix of the other metrics."""


@dataclass(frozen=True, slots=True)
class Gauge:
    """A gauge's name, help text, labels and sample function."""

    name: str
    field: str
    """The field of the overview that it shows."""

    documentation: str
    labels: tuple[str, ...] = ()
    figure: Callable[[Overview], Figure] | None = None
    """Returns what it shows, if that is not the field as it is."""

    def samples(self, overview: Overview) -> Iterator[tuple[tuple[str, ...], float]]:
        """Yield the labels and the value of each sample. An age is in seconds."""
        figure = self.figure(overview) if self.figure else getattr(overview, self.field)
        by_labels: Mapping[Any, float | timedelta] = figure if isinstance(figure, Mapping) else {(): figure}
        for key, value in by_labels.items():
            labels = key if isinstance(key, tuple) else (key,)
            yield labels, value.total_seconds() if isinstance(value, timedelta) else float(value)


def _effect_counts(overview: Overview) -> Figure:
    """Include zero counts, because a missing series looks like an exporter outage."""
    states = (*UNFINISHED, State.FAILED)
    present = {state for state, _ in overview.rows}
    return dict(overview.rows) | {(state.value, REST): 0 for state in states if state.value not in present}


GAUGES = (
    Gauge(
        "outbox_rows",
        "rows",
        "Calls that are not done, by state and tenant. Tenants beyond --top are grouped as _other.",
        ("state", "tenant"),
        _effect_counts,
    ),
    Gauge(
        "outbox_oldest_due_seconds",
        "oldest_due",
        "Seconds that the tenant's oldest due call has been waiting to run, if no key keeps it parked.",
        ("tenant",),
    ),
    Gauge("outbox_due_tenants", "due_tenants", "Tenants with calls due to run."),
    Gauge(
        "outbox_due_effects",
        "due",
        "Calls that wait only for a worker, by queue. Excludes limited tasks and paused tenants.",
        ("queue",),
        lambda overview: {"": 0, **overview.due},
    ),
    Gauge(
        "outbox_wanted_processes",
        "wanted",
        "Processes that a queue could use now: its running work, what could start within its limits, and one each "
        "for waiting events, SQL calls and schedules.",
        ("queue",),
        lambda overview: {"": 0, **overview.wanted},
    ),
    Gauge(
        "outbox_dead_letters",
        "dead",
        "Failed work that waits to be retried or cancelled, by kind.",
        ("kind",),
        lambda overview: {kind.value: overview.dead.get(kind.value, 0) for kind in LetterKind},
    ),
    Gauge(
        "outbox_dead_letters_by_class",
        "dead_by_class",
        "Failed work that waits to be retried or cancelled, by error class.",
        ("error_class",),
    ),
    Gauge(
        "outbox_undrained_events",
        "undrained",
        "Events not yet matched against subscriptions, counted by allocated sequence number.",
        ("tenant",),
        lambda overview: overview.undrained or {REST: 0},
    ),
    Gauge(
        "outbox_oldest_undrained_seconds",
        "oldest_undrained",
        "Age of the tenant's oldest event not yet matched against subscriptions.",
        ("tenant",),
    ),
    Gauge(
        "outbox_undrained_tenants", "undrained_tenants", "Tenants with events not yet matched against subscriptions."
    ),
    Gauge(
        "outbox_tick_overdue_seconds",
        "ticks_overdue",
        "Seconds that a periodic task is overdue. Grows if no worker runs it.",
        ("tick",),
    ),
    Gauge(
        "outbox_writes_refused",
        "writes_refused",
        "Whether MongoDB answers reads but takes no writes, so that workers can neither run calls nor report.",
    ),
    Gauge("outbox_paused", "paused", "Active pauses, by kind.", ("kind",)),
    Gauge("outbox_oldest_pause_seconds", "oldest_pause", "Age of the oldest active pause."),
    Gauge(
        "outbox_consumer_lag",
        "lags",
        "Lifecycle events that a consumer has not acknowledged.",
        ("tenant", "consumer"),
        lambda overview: overview.lags or {(REST, REST): 0},
    ),
    Gauge(
        "outbox_consumer_waiting_seconds",
        "waiting",
        "Age of the oldest lifecycle event that a consumer has not acknowledged.",
        ("tenant", "consumer"),
    ),
    Gauge("outbox_consumers_stopped", "consumers_stopped", "Consumers stopped until an operator intervenes."),
    Gauge("outbox_schema_steps_pending", "schema_steps_pending", "Schema migrations not yet applied."),
    Gauge(
        "outbox_schedule_overdue_seconds",
        "schedules",
        "How long the most overdue schedule of a task has been due without a call.",
        figure=lambda overview: overview.schedules.overdue,
    ),
    Gauge(
        "outbox_schedules_failing",
        "schedules",
        "Schedules whose last two tasks have failed, or that cannot store their calls.",
        figure=lambda overview: overview.schedules.failing,
    ),
    Gauge(
        "outbox_oldest_wait_seconds",
        "tasks",
        "How long the oldest suspended call of a task has waited in a step. Ids in the step's name are replaced by *.",
        ("name", "kind", "step"),
        lambda overview: overview.tasks.workflows.waits,
    ),
    Gauge(
        "outbox_held_workflows",
        "tasks",
        "Calls that are held because their runs have left their path, by name.",
        ("name",),
        lambda overview: overview.tasks.workflows.held,
    ),
    Gauge(
        "outbox_unread_signals",
        "tasks",
        "Signals that wait in a call's window or in a line, by the name of the call that has them.",
        ("name", "place"),
        lambda overview: overview.tasks.workflows.unread,
    ),
    Gauge(
        "outbox_oldest_unread_signal_seconds",
        "tasks",
        "Age of the oldest unread signal.",
        ("name", "place"),
        lambda overview: overview.tasks.workflows.unread_ages,
    ),
    Gauge(
        "outbox_alarms",
        "alarms",
        "Active alarm conditions, by alarm.",
        ("alarm",),
        lambda overview: {alarm.value: overview.alarms.get(alarm.value, 0) for alarm in Alarm},
    ),
)

COUNTERS: dict[Count, tuple[str, str, str]] = {
    Count.FENCED_OUT: ("outbox_fenced_out", "Writes rejected because the worker had lost its claim.", ""),
    Count.FAILED_CHECKS: ("outbox_failed_checks", "Failures of checks in workers, by check.", "check"),
    Count.HOLES_FILLED: ("outbox_holes_filled", "Sequence gaps closed with a tombstone after OUTBOX_GAP_GRACE.", ""),
    Count.EFFECTS_CREATED: ("outbox_rows_made", "Matches stored for events and their subscriptions.", ""),
    Count.EVENTS_DRAINED: ("outbox_events_drained", "Events processed by subscription matching, including gaps.", ""),
    Count.SETTLED: ("outbox_settled", "Outcomes recorded, by state transition.", "edge"),
    Count.RUNS: ("outbox_runs", "Finished runs, by task or subscriber.", "bot"),
    Count.RUN_SECONDS: ("outbox_run_seconds", "Total run time in seconds, by task or subscriber.", "bot"),
    Count.CANCELLED: ("outbox_cancelled", "Calls that were cancelled, revoked or terminated, or have expired.", "name"),
}
"""Metric name (without `_total`), help text and label name of each worker counter."""


def families(overview: Overview) -> Iterator[Metric]:
    """Yield every metric family, including those without samples. A figure that is unknown has no zero samples."""
    for gauge in GAUGES:
        family = GaugeMetricFamily(gauge.name, gauge.documentation, labels=gauge.labels)
        for labels, value in gauge.samples(overview):
            if value or gauge.field not in overview.unknown:
                family.add_metric(labels, value)
        yield family
    for count, (name, documentation, label) in COUNTERS.items():
        counter = CounterMetricFamily(name, documentation, labels=(label,) if label else ())
        found = {
            label_value: value
            for (count_name, label_value), value in overview.counts.items()
            if count_name == count.value
        }
        if not (found or label or "counts" in overview.unknown):
            found[""] = 0.0
        for label_value, value in found.items():
            counter.add_metric((label_value,) if label else (), value)
        yield counter
    yield from task_families(overview.tasks)
    if overview.relay is not None:
        yield from _relay_families(overview.relay)


def _relay_families(backlog: RelayBacklog) -> Iterator[Metric]:
    """An unreadable backlog has no samples, because zero would mean that nothing waits."""
    yield GaugeMetricFamily("outbox_relay_up", "Whether the relay's backlog could be read.", float(not backlog.error))
    if not backlog.error:
        yield GaugeMetricFamily("outbox_relay_rows", "Calls that wait in PostgreSQL for the relay.", backlog.rows)
        age = backlog.oldest.total_seconds()
        yield GaugeMetricFamily("outbox_relay_oldest_seconds", "Age of the first call that waits for the relay.", age)


def exported(outbox: OperatorMethods, top: int) -> Overview:
    """Return the overview with the figures of tasks, and with whether MongoDB refuses writes."""

    def read_tasks() -> TaskMetrics:
        default_queue = only_default_queue(outbox.store.workers) if outbox.settings.uses_mongo else ""
        return task_metrics(outbox.stored_metrics, default_queue)

    def add_versions() -> TaskMetrics:
        found = exported_versions(outbox.store)
        return replace(overview.tasks, versions=found.versions, patches=found.patches)

    def add_workflows() -> TaskMetrics:
        return replace(overview.tasks, workflows=workflow_metrics(outbox.store, overview.tasks, overview.now))

    overview = with_figure(outbox.overview(top), "tasks", read_tasks)
    if not outbox.settings.uses_mongo:
        return overview
    for add in (add_versions, add_workflows):  # If one fails, the earlier figures of tasks are kept.
        overview = with_figure(overview, "tasks", add)
    return with_figure(overview, "writes_refused", partial(_are_writes_refused, outbox.store, overview))


def _are_writes_refused(store: Store, overview: Overview) -> bool:
    """A tick that is on time shows that workers can write, so a healthy deployment is not probed."""
    if overview.ticks_overdue.get("sweep", _TICK_LATE) < _TICK_LATE:
        return False
    refusal = store.part(MongoWriteProbe).refusal()
    return refusal is not None and not refusal.is_for_this_user


def _never_fewer(before: Mapping[Series, Runs], now: Mapping[Series, Runs]) -> dict[Series, Runs]:
    """Keep a series' earlier totals until none of its counters would decrease."""
    return {
        **now,
        **{series: runs for series, runs in before.items() if series not in now or not now[series].includes(runs)},
    }


class Snapshots(Collector):
    """Serve the latest overview as metrics, so a scrape never queries the store.

    A failed read sets `outbox_up` to 0. It keeps the previous snapshot, so that alerts keep firing, but not the figures
    that an autoscaler acts on. Counters never decrease, even after a database restore, because Prometheus would treat
    that as a reset and count the whole value again.
    """

    def __init__(self, read: Callable[[], Overview], clock: Callable[[], float] = time.monotonic) -> None:
        self._read = read
        self._clock = clock
        self._lock = threading.Lock()
        self._overview: Overview | None = None
        self._read_at = 0.0
        self._duration = 0.0
        self._up = False

    def read(self) -> None:
        """Take a new snapshot, propagating any error."""
        started = self._clock()
        overview = self._read()
        with self._lock:
            before = {} if self._overview is None else self._overview.counts
            counts = {key: max(value, before.get(key, value)) for key, value in overview.counts.items()}
            runs = _never_fewer({} if self._overview is None else self._overview.tasks.runs, overview.tasks.runs)
            self._overview = replace(overview, counts={**before, **counts}, tasks=replace(overview.tasks, runs=runs))
            self._read_at = self._clock()
            self._up = True
            self._duration = self._read_at - started

    def refresh(self, interval: float) -> float:
        """Take a new snapshot, catching errors, and return the seconds until the next refresh."""
        try:
            self.read()
        except catchable() as error:  # The exporter must survive any failed read.
            if self._up or self._overview is None:
                expected = isinstance(error, OutboxError)
                _log.warning(
                    "could not read the database: %s", error if expected else repr(error), exc_info=not expected
                )
            with self._lock:
                self._up = False
            return interval
        return max(interval, _BUSY_SHARE * self._duration)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of the latest snapshot."""
        with self._lock:
            overview = self._overview
            up = self._up
            duration = self._duration
            age = self._clock() - self._read_at
        yield GaugeMetricFamily("outbox_up", "Whether the last database read succeeded.", value=float(up))
        if overview is None:
            return
        yield GaugeMetricFamily(
            "outbox_snapshot_age_seconds", "Time since the last successful database read.", value=age
        )
        yield GaugeMetricFamily(
            "outbox_snapshot_seconds", "Duration of the last successful database read.", value=duration
        )
        if not up:
            overview = replace(overview, wanted={}, due={}).without("wanted", "due")
        yield from families(overview)


def task_families(tasks: TaskMetrics) -> Iterator[Metric]:
    """Yield every metric family, including those without samples."""
    for by, (gauge_name, prefix) in _NAMES.items():
        label = by.value
        gauge = GaugeMetricFamily(
            gauge_name, f"Unfinished and failed tasks, by {label} and state.", labels=(label, "state")
        )
        for series, counts in tasks.stored.items():
            if series.by is by:
                for state in _STORED_STATES:
                    if tasks.exact or counts.get(state):
                        gauge.add_metric((series.key, state), counts.get(state, 0))
        yield gauge
        runs = {series.key: ended for series, ended in tasks.runs.items() if series.by is by}
        counter = CounterMetricFamily(
            f"{prefix}_runs", f"Ended runs of tasks, by {label} and outcome.", labels=(label, "outcome")
        )
        for key, ended in runs.items():
            counter.add_metric((key, "succeeded"), ended.succeeded)
            counter.add_metric((key, "error"), ended.errors)
        yield counter
        waits = {key: ended.wait for key, ended in runs.items()}
        yield _histograms(f"{prefix}_wait_seconds", "Time from a task's due time to its start", label, waits)
        durations = {key: ended.run for key, ended in runs.items()}
        yield _histograms(f"{prefix}_run_seconds", "Duration of a task's run", label, durations)
    workflows = HistogramMetricFamily(
        "outbox_workflow_seconds", "Time from a workflow's first call to its end.", labels=("name", "outcome")
    )
    for series, ended in tasks.runs.items():
        if series.by in OF_WORKFLOWS:
            workflows.add_metric(
                (series.key, series.by.value), _buckets(ended.run, WORKFLOW_BUCKETS), ended.run.seconds
            )
    yield workflows
    yield from _version_families(tasks)


def _version_families(tasks: TaskMetrics) -> Iterator[Metric]:
    labels = ("name", "version")
    calls = GaugeMetricFamily(
        "outbox_version_tasks",
        "Unfinished and failed calls that need a version. It is a lower bound for a task without `versions`.",
        labels=labels,
    )
    workers = GaugeMetricFamily("outbox_version_workers", "Live workers that have a version.", labels=labels)
    old = GaugeMetricFamily(
        "outbox_old_path_tasks", "Unfinished and failed calls for which a patch is false.", labels=("name", "patch")
    )
    for name, version, count, live in tasks.versions:
        calls.add_metric((name, str(version)), count)
        workers.add_metric((name, str(version)), live)
    for name, patch, _true, false, _unasked in tasks.patches:
        old.add_metric((name, patch), false)
    yield from (calls, workers, old)


def _histograms(name: str, documentation: str, label: str, histograms: Mapping[str, Histogram]) -> Metric:
    family = HistogramMetricFamily(name, f"{documentation}, by {label}.", labels=(label,))
    for key, histogram in histograms.items():
        family.add_metric((key,), _buckets(histogram, BUCKETS), histogram.seconds)
    return family


def _buckets(histogram: Histogram, bounds: Sequence[float]) -> list[tuple[str, float]]:
    return [(floatToGoString(bound), histogram.at_most(bound)) for bound in bounds]  # type: ignore[no-untyped-call]
