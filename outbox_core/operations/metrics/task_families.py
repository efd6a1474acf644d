"""The Prometheus metrics of tasks, by name and by queue."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.utils import floatToGoString

from outbox_core.engine.model.states import State
from outbox_core.engine.telemetry.task_runs import By
from outbox_core.tasks.states import STORED_STATES, TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from prometheus_client.core import Metric

    from outbox_core.engine.telemetry.task_runs import Histogram, TaskMetrics

BUCKETS = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1_200, 3_000, 10_000, inf)
"""The exported bounds. Each finite one is a stored bound, so its count is exact."""

_STORED_STATES = [state.value for state in TaskState if STORED_STATES[state] != (State.DONE,)]
_NAMES = {By.NAME: ("outbox_tasks", "outbox_task"), By.QUEUE: ("outbox_queue_tasks", "outbox_queue")}
"""The name of the gauge, and the prefix of the other metrics."""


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
        buckets = [(floatToGoString(bound), histogram.at_most(bound)) for bound in BUCKETS]  # type: ignore[no-untyped-call]
        family.add_metric((key,), buckets, histogram.seconds)
    return family
