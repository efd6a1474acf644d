"""The stored statistics of tasks, and the summary that is read from them."""

from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.store.effects_codec import task_document
from outbox_core.engine.telemetry.task_runs import By, Histogram, Runs, Series
from outbox_core.operations.metrics.store import task_counts
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.tasks.summary import task_metrics, task_summary
from outbox_core.telemetry.runs_codec import Period, activity_increments
from tests.harness.examples import materialize

MAIL = Series(By.NAME, "shop.mail")
DEFAULT_QUEUE = Series(By.QUEUE, "")
STATES = ("waiting", "scheduled", "running", "retrying", "suspended", "paused", "failed")


def put(harness, name, count=1, *, tenant="acme", **fields):
    now = harness.now() - timedelta(seconds=5)
    first = len(harness.raw("trigger_effects"))
    if fields.get("state") == "claimed":
        fields["not_before"] = now + timedelta(hours=1)  # Its lease.
    for number in range(first, first + count):
        task = NewTask(tenant_id=tenant, task_id=str(number), bot_id=name, message="{}")
        harness.put_raw("trigger_effects", task_document(task, now, (), 0) | fields)


def runs(succeeded=0, errors=0, seconds=1.0):
    ended = Runs(succeeded, errors)
    for _ in range(succeeded + errors):
        ended.wait.observe(seconds / 10)
        ended.run.observe(seconds)
    return ended


def stored(rows):
    return {row.key: {state: getattr(row, state) for state in STATES if getattr(row, state)} for row in rows}


def test_stored_tasks_are_counted_by_state_name_queue_and_tenant(harness):
    later = harness.now() + timedelta(hours=1)
    put(harness, "mail")
    put(harness, "mail", state="blocked")
    put(harness, "mail", not_before=later)
    put(harness, "mail", not_before=later, attempts=1)
    put(harness, "mail", retries=2)
    put(harness, "mail", not_before=later, retries=1, waits_for="signal")
    put(harness, "mail", state="done")
    put(harness, "report", state="claimed", queue="slow.eu#limit:report", tenant="other")
    put(harness, "report", state="paused", queue="slow.eu")
    put(harness, "outbox.publish", state="failed", attempts=3, queue="slow.eu")
    materialize(harness.acme, 2, now=harness.now())
    summary = task_summary(harness.store.part(MongoMetricsStore), 60, None)
    mail = {"waiting": 2, "scheduled": 1, "retrying": 2, "suspended": 1}
    assert list(stored(summary.by_name).items()) == [
        ("mail", mail),
        ("report", {"running": 1, "paused": 1}),
        ("outbox.publish", {"failed": 1}),
    ]
    assert stored(summary.by_queue) == {"": mail, "slow.eu": {"running": 1, "paused": 1, "failed": 1}}
    assert stored([summary.total]) == {"": {**mail, "running": 1, "paused": 1, "failed": 1}}
    assert summary.exact
    assert summary.total.run_p50 is None
    assert stored(task_summary(harness.store.part(MongoMetricsStore), 60, "other").by_name) == {
        "report": {"running": 1}
    }


def test_a_backlog_hides_no_other_name_and_not_its_own_retries(mongo_harness, monkeypatch):
    monkeypatch.setattr(task_counts, "PAGES_PER_BUDGET", 5)
    monkeypatch.setattr("outbox_core.operations.tasks.summary.SUMMARY_BUDGET", 20)
    put(mongo_harness, "a", 5)
    put(mongo_harness, "backlog", 30)
    put(mongo_harness, "backlog", retries=1)
    for fields in ({}, {"attempts": 1}, {"state": "claimed"}, {"state": "failed"}):
        put(mongo_harness, "quiet", **fields)
    metrics = mongo_harness.store.part(MongoMetricsStore)
    summary = task_summary(metrics, 60, None)
    assert stored(summary.by_name) == {
        "a": {"waiting": 5},
        "backlog": {"waiting": 14, "retrying": 1},
        "quiet": {"waiting": 1, "running": 1, "retrying": 1, "failed": 1},
    }
    assert [row.exact for row in summary.by_name] == [True, False, True]
    assert not summary.exact
    assert task_metrics(metrics).stored[Series(By.NAME, "backlog")] == {"waiting": 30, "retrying": 1}
    monkeypatch.setattr(task_counts, "MIN_PAGES", 1)
    monkeypatch.setattr(task_counts, "SECONDS_PER_KEY", 0)
    assert not any(row.exact for row in task_summary(metrics, 60, None).by_name)


@pytest.mark.parametrize("key", ["a.b", "$set", "a%2Eb", "x|y:z", "почта", "nul\0"])
def test_runs_of_several_workers_are_added_under_any_name(harness, key):
    metrics = harness.store.part(MongoMetricsStore)
    series = Series(By.QUEUE, key)
    metrics.add_runs({series: runs(90, seconds=0.2)})
    metrics.add_runs({series: runs(errors=30, seconds=40)})
    (row,) = task_summary(metrics, 60, None).by_queue
    assert (row.key, row.succeeded, row.errors, row.rate) == (key, 90, 30, 2)
    assert [row.wait_p50, row.wait_p95, row.run_p50, row.run_p95] == pytest.approx([0.02, 4, 0.2, 40], rel=0.12)
    assert metrics.total_runs()[series].run.seconds == pytest.approx(1218)


def test_runs_do_not_appear_in_the_released_activity_and_counters(harness):
    metrics = harness.store.part(MongoMetricsStore)
    metrics.add_activity(1, 0, [])
    metrics.add_runs({MAIL: runs(1)})
    assert [one.done for one in metrics.activity()] == [1]
    assert metrics.read(5).counts == {}


@pytest.mark.parametrize("minutes", [1, 7, 60, 90, 1440])
def test_the_chart_has_60_periods_that_add_up_to_the_total(harness, minutes):
    metrics = harness.store.part(MongoMetricsStore)
    metrics.add_runs({DEFAULT_QUEUE: runs(7, 3)})
    now = harness.now()
    (recent,) = metrics.recent_runs(now + timedelta(minutes=minutes - 1), minutes + 1).values()
    assert sum(recent.succeeded) == 7
    assert metrics.recent_runs(now + timedelta(minutes=minutes), minutes) == {}
    total = task_summary(metrics, max(minutes, 2), None).total
    assert len(total.chart) == 60
    assert [sum(column) for column in zip(*total.chart, strict=True)] == [7, 3]
    assert total.chart[-1] != (0, 0) or minutes < 1440


@pytest.mark.parametrize("minute", [0, 1, 30, 59])
@pytest.mark.parametrize("minutes", [1, 2, 60, 61, 150])
def test_a_period_reads_the_times_of_each_of_its_minutes_once(minute, minutes):
    now = datetime(2030, 1, 1, 12, minute, tzinfo=UTC)
    written = Counter(
        one.document_id
        for age in range(300)
        for one in activity_increments(now - timedelta(minutes=age), {MAIL: runs(1)})
        if "times" in one.document_id
    )
    assert sum(written[key] for key in Period(now, minutes).document_ids) == minutes


def test_damaged_statistics_are_omitted():
    now = datetime(2030, 1, 1, 12, 0, tzinfo=UTC)
    period = Period(now, 1)
    counts, times = period.document_ids
    documents = [
        {"_id": counts, "succeeded": {"name:a": 2, "what:b": 1}, "errors": {"name:a": "x"}},
        {"_id": times, "wait": [], "run": {"name:a": {"3": 2, "999": 1, "4": None, "5": -1}}},
    ]
    ((series, found),) = period.decode(documents).items()
    assert (series.key, found.succeeded, found.errors, found.run.buckets) == ("a", [2], [0], {3: 2})


def test_quantiles_are_within_12_percent_from_a_millisecond_to_a_day():
    for seconds in (0.001 * 1.013**power for power in range(1420)):
        histogram = Histogram()
        histogram.observe(seconds)
        assert histogram.quantile(0.5) == pytest.approx(seconds, rel=0.125)


def test_exported_labels_are_bounded_and_counters_keep_theirs(harness, monkeypatch):
    monkeypatch.setattr("outbox_core.operations.tasks.summary.MAX_SERIES", 2)
    for count, name in enumerate("abcd", start=1):
        harness.store.part(MongoMetricsStore).add_runs({Series(By.NAME, name): runs(count)})
        put(harness, name, count)
    found = task_metrics(harness.store.part(MongoMetricsStore))
    assert {series.key: one.succeeded for series, one in found.runs.items()} == {"a": 1, "b": 2, "_other": 7}
    waiting = {series.key: states["waiting"] for series, states in found.stored.items() if series.by is By.NAME}
    assert waiting == {"d": 4, "c": 3, "_other": 3}
