"""Which task is failing, slow or backed up: figures for each name and each queue."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import timedelta
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.engine.model.effect import PROJECTION
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.telemetry.meters import REST
from outbox_core.engine.telemetry.task_runs import MAX_SERIES, OF_BOTS, By, Histogram, Runs, Series, TaskMetrics
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.states import TaskState
from outbox_core.telemetry.metrics import ACTIVITY_TTL

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.telemetry.task_runs import RecentRuns, TaskCount
    from outbox_core.telemetry.metrics import MetricsStore

SUMMARY_BUDGET = 25_000
EXPORT_BUDGET = 1_000_000
"""Roughly how many stored tasks are counted. A person waits for the summary, but nobody waits for the exporter."""

CHART_PERIODS = 60
MAX_MINUTES = ACTIVITY_TTL // timedelta(minutes=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskFigures:
    """The figures of a name or a queue.

    The counts from `waiting` to `failed` are of the tasks stored now, and are lower bounds unless `exact`. The rest
    describes the runs that ended in the period. `errors` includes retries, and `rate` is successes and errors per
    minute. Times are in seconds, and the wait lasts from the due time to the start. `chart` has the successes and
    errors of 60 equal periods, oldest first.
    """

    key: str
    waiting: int
    scheduled: int
    running: int
    retrying: int
    suspended: int
    paused: int
    failed: int
    succeeded: int
    errors: int
    rate: float
    wait_p50: float | None
    wait_p95: float | None
    run_p50: float | None
    run_p95: float | None
    chart: Sequence[tuple[int, int]]
    exact: bool = True

    @property
    def runs(self) -> int:
        """The runs that ended in the period."""
        return self.succeeded + self.errors


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskSummary:
    """Figures at server time `now`, sorted by key, with built-in tasks and `_other` last.

    `exact` is False if a count stopped early. Runs are not recorded by tenant, so their figures cover all tenants.
    """

    now: datetime
    minutes: int
    by_name: Sequence[TaskFigures]
    by_queue: Sequence[TaskFigures]
    total: TaskFigures
    exact: bool
    by_tenant: Sequence[TaskFigures] = ()


def task_summary(
    store: MetricsStore, minutes: int, tenant_id: str | None, *, all_work: bool = False, default_queue: str = ""
) -> TaskSummary:
    """Read the summary. Raises InvalidInputError if the period is not kept."""
    if type(minutes) is not int or not 1 <= minutes <= MAX_MINUTES:
        raise InvalidInputError(f"minutes: {minutes!r:.40} must be a whole number from 1 to {MAX_MINUTES}")
    found = store.task_counts(tenant_id, SUMMARY_BUDGET, all_work=all_work)
    recent = _runs_by_series(store.recent_runs(found.now, minutes), all_work=all_work)
    counts = _without_healthy_built_ins(found.counts) if all_work else found.counts
    stored = _by_series(counts)
    if default_queue:  # Its work may be stored with or without its name.
        named = Series(By.QUEUE, default_queue)
        unnamed = Series(By.QUEUE, "")
        if named in stored or named in recent:
            stored[unnamed] += stored.pop(named, Counter())
            recent[unnamed] += recent.pop(named, [])
    inexact_names = {one.name or PROJECTION for one in found.counts if not one.exact}
    exact = found.complete and not inexact_names
    rows: dict[By, list[TaskFigures]] = {by: [] for by in By}
    for series in sorted(stored.keys() | recent.keys(), key=_display_order):
        is_exact = exact
        if series.by is By.NAME:
            is_exact = found.complete and series.key not in inexact_names
        rows[series.by].append(_figures(series.key, stored[series], recent[series], minutes, exact=is_exact))
    return TaskSummary(
        now=found.now,
        minutes=minutes,
        by_name=rows[By.NAME],
        by_queue=rows[By.QUEUE],
        by_tenant=rows[By.TENANT],
        total=_total(stored, recent, minutes, exact=exact),
        exact=exact,
    )


def _runs_by_series(recorded: Mapping[Series, RecentRuns], *, all_work: bool) -> dict[Series, list[RecentRuns]]:
    """Group the runs by the summary's rows. Those of bots are recorded apart, and count only for `all_work`."""
    recent = defaultdict(list)
    for series, runs in recorded.items():
        if series.by not in OF_BOTS:
            recent[series].append(runs)
        elif all_work:
            recent[Series(OF_BOTS[series.by], series.key)].append(runs)
    return recent


def _without_healthy_built_ins(counts: Iterable[TaskCount]) -> list[TaskCount]:
    return [one for one in counts if one.state == TaskState.FAILED or not is_built_in(one.name)]


def _total(
    stored: Mapping[Series, Counter[str]], recent: Mapping[Series, Sequence[RecentRuns]], minutes: int, *, exact: bool
) -> TaskFigures:
    """Add up the queues, because each task and run is in exactly one."""
    all_stored: Counter[str] = Counter()
    for series, states in stored.items():
        if series.by is By.QUEUE:
            all_stored += states
    all_runs: list[RecentRuns] = []
    for series, runs in recent.items():
        if series.by is By.QUEUE:
            all_runs += runs
    return _figures("", all_stored, all_runs, minutes, exact=exact)


def task_metrics(store: MetricsStore, default_queue: str = "") -> TaskMetrics:
    """Read the counts of stored tasks and the totals of all runs, with bounded labels.

    Runs keep the names and queues that were recorded first, so that no counter decreases. Stored tasks keep the largest
    ones, and then those that have only runs, so that a gauge falls to zero instead of disappearing.
    The tasks and runs of `default_queue` are counted under "".
    """
    named = Series(By.QUEUE, default_queue)
    unnamed = Series(By.QUEUE, "")
    totals: dict[Series, Runs] = defaultdict(Runs)
    for series, total in store.total_runs().items():
        totals[unnamed if series == named else series].add(total)
    runs: dict[Series, Runs] = defaultdict(Runs)
    for series, label in _labels(totals).items():
        runs[label].add(totals[series])
    found = store.task_counts(None, EXPORT_BUDGET)
    counts = _by_series(found.counts)
    if states := counts.pop(named, None):
        counts[unnamed] += states
    largest = sorted(counts, key=lambda series: (-counts[series].total(), series))
    stored: dict[Series, Counter[str]] = defaultdict(Counter)
    for series, label in _labels(dict.fromkeys([*largest, *runs])).items():
        stored[label].update(counts.get(series, {}))
    is_exact = found.complete and all(one.exact for one in found.counts)
    return TaskMetrics(dict(stored), dict(runs), exact=is_exact)


def _labels(ordered: Iterable[Series]) -> dict[Series, Series]:
    """Give the first MAX_SERIES names and queues their own label, and the others `REST`."""
    seen: Counter[By] = Counter()
    labels = {}
    for series in ordered:
        seen[series.by] += 1
        labels[series] = series if seen[series.by] <= MAX_SERIES else Series(series.by, REST)
    return labels


def _by_series(counts: Iterable[TaskCount]) -> dict[Series, Counter[str]]:
    stored: dict[Series, Counter[str]] = defaultdict(Counter)
    for one in counts:
        if one.tenant_id:
            stored[Series(By.TENANT, one.tenant_id)][one.state] += one.tasks
        stored[Series(By.NAME, one.name or PROJECTION)][one.state] += one.tasks
        stored[Series(By.QUEUE, StoredQueue.parse(one.queue).name)][one.state] += one.tasks
    return stored


def _display_order(series: Series) -> tuple[bool, bool, str]:
    return series.key == REST, series.by is By.NAME and is_built_in(series.key), series.key


def _figures(
    key: str, stored: Mapping[str, int], runs: Sequence[RecentRuns], minutes: int, *, exact: bool
) -> TaskFigures:
    wait = Histogram()
    run = Histogram()
    for one in runs:
        wait.add(one.wait)
        run.add(one.run)
    succeeded = _periods([one.succeeded for one in runs], minutes)
    errors = _periods([one.errors for one in runs], minutes)
    return TaskFigures(
        key=key,
        waiting=stored[TaskState.WAITING],
        scheduled=stored[TaskState.SCHEDULED],
        running=stored[TaskState.RUNNING],
        retrying=stored[TaskState.RETRYING],
        suspended=stored[TaskState.SUSPENDED],
        paused=stored[TaskState.PAUSED],
        failed=stored[TaskState.FAILED],
        succeeded=sum(succeeded),
        errors=sum(errors),
        rate=(sum(succeeded) + sum(errors)) / minutes,
        wait_p50=wait.quantile(0.5),
        wait_p95=wait.quantile(0.95),
        run_p50=run.quantile(0.5),
        run_p95=run.quantile(0.95),
        chart=list(zip(succeeded, errors, strict=True)),
        exact=exact,
    )


def _periods(series: Sequence[Sequence[int]], minutes: int) -> list[int]:
    """Add up counts per minute into the chart's periods. A minute that spans several periods is divided among them."""
    if not series:
        return [0] * CHART_PERIODS
    counts = [*map(sum, zip(*series, strict=True)), 0]
    before = [0, *accumulate(counts)]
    edges = (divmod(period * minutes, CHART_PERIODS) for period in range(CHART_PERIODS + 1))
    totals = [before[minute] + counts[minute] * part // CHART_PERIODS for minute, part in edges]
    return [end - start for start, end in pairwise(totals)]
