"""`outbox metrics`: a real exporter over a real database, scraped over HTTP, through an outage and to its end."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox
from outbox_core.common.limits import Limits
from outbox_core.dev import EmbeddedMongo
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.mongo.client import connect
from outbox_core.engine.telemetry.meters import Count, Raised
from outbox_core.engine.telemetry.task_runs import BOUNDS, By, Runs, Series, TaskMetrics
from outbox_core.errors import TransientError
from outbox_core.operations.metrics.prometheus import BUCKETS, COUNTERS, Snapshots, families
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.schema.steps import MongoSchema, apply_steps
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.telemetry.metrics import Overview
from tests.cli.scraping import Looking, Samples, samples_of
from tests.harness.examples import subscription
from tests.harness.on_mongo import MongoHarness
from tests.simulation.play import append, drain_whole, run_whole
from tests.stores.profiling import profiled
from tests.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    from pymongo.database import Database

pytestmark = pytest.mark.promise("O04")

SCRIPT = [sys.executable, "-c", "from outbox_core.cli import main; main()"]


@pytest.fixture
def harness(named_database: Database[dict[str, Any]]) -> MongoHarness:
    return MongoHarness(named_database)


def worked(harness: MongoHarness) -> None:
    """Three events, of which each launches a bot that works and one that never will."""
    runtime = harness.runtime({"good": lambda _run: None, "bad": lambda _run: 1 / 0}, max_effect_attempts=1)
    add_subscription(harness.acme, subscription("good", bot_id="good"))
    add_subscription(harness.acme, subscription("bad", bot_id="bad"))
    append(harness.acme, runtime, "e1", "e2", "e3")
    drain_whole(harness.acme, runtime)
    run_whole(harness.acme, runtime)


def run(*words: str) -> Any:
    return CliRunner().invoke(outbox, ["metrics", *words])


def test_once_prints_what_the_store_says(harness: MongoHarness) -> None:
    worked(harness)
    result = run("--once")
    assert result.exit_code == 0, result.stderr
    samples = samples_of(result.stdout)
    assert samples["outbox_up{}"] == 1
    assert samples["outbox_dead_letters{kind=effect}"] == 3
    assert samples["outbox_dead_letters_by_class{error_class=ZeroDivisionError}"] == 3
    assert samples["outbox_rows{state=failed,tenant=acme}"] == 3
    assert samples["outbox_schema_steps_pending{}"] == 0


def test_json_says_the_same_numbers(harness: MongoHarness) -> None:
    worked(harness)
    document = json.loads(run("--json").stdout)
    assert document["dead"] == {"effect": 3, "event": 0, "delivery": 0}
    assert {"state": "failed", "tenant": "acme", "rows": 3} in document["rows"]
    assert document["undrained_tenants"] == 0


def test_json_says_of_each_alarm_what_it_is_about_and_since_when(harness: MongoHarness) -> None:
    harness.store.part(MongoMetricsStore).raised(
        [Raised(alarm="unknown_kind", subject="acme|send", text="nobody knows bot 'send'")]
    )
    document = json.loads(run("--json").stdout)
    (condition,) = document["conditions"]
    assert document["alarms"] == {"unknown_kind": 1}
    assert condition | {"since": ""} == {
        "alarm": "unknown_kind",
        "subject": "acme|send",
        "text": "nobody knows bot 'send'",
        "since": "",
    }
    assert datetime.fromisoformat(condition["since"]) <= harness.now()


@pytest.mark.promise("O06")
@pytest.mark.parametrize("words", [("--port", "x"), ("--interval", "0"), ("--top", "0"), ("--port", "70000")])
def test_bad_input_is_one_clear_line(harness: MongoHarness, words: tuple[str, str]) -> None:
    del harness
    result = run(*words)
    assert result.exit_code == 2
    assert words[0] in result.stderr


def test_no_effect_is_read_however_many_there_are(harness: MongoHarness) -> None:
    rows = harness.database["trigger_effects"]
    now = harness.now()
    states = ("pending", "claimed", "paused", "failed", "done")
    rows.insert_many(
        [
            {
                "_id": f"acme|e{number}|s",
                "tenant_id": "acme",
                "state": states[number % 5],
                "sub_id": "s",
                "not_before": now,
                "updated_at": now,
                "done_at": now,
                "error_class": "E",
            }
            for number in range(2_000)
        ]
    )
    found: list[dict[str, Any]] = []
    with profiled(harness.database, found):
        seen = harness.store.part(MongoMetricsStore).read(20)
    assert seen.rows["pending", "acme"] == seen.rows["failed", "acme"] == 400
    of_rows = [one for one in found if one["ns"].endswith(".trigger_effects") and "listIndexes" not in one["command"]]
    assert len(of_rows) >= 6
    assert {one["docsExamined"] for one in of_rows} == {0}
    assert all("COLLSCAN" not in one.get("planSummary", "") for one in of_rows)


class Exporter:
    """A process of `outbox metrics` on a port that it chose."""

    def __init__(self, log: Path) -> None:
        self.log = log
        with log.open("wb") as out:
            self.process = subprocess.Popen(
                [*SCRIPT, "metrics", "--port", "0", "--interval", "1"],
                stderr=out,
                stdout=out,
                env={**os.environ, "PYTHONUNBUFFERED": "1"},
            )
        wait_until(lambda: self._port() is not None, 60, "the exporter listens")

    def _port(self) -> str | None:
        found = re.search(r"http://127\.0\.0\.1:(\d+)/metrics", self.log.read_text("utf-8"))
        return found[1] if found else None

    def scrape(self) -> Samples:
        with urllib.request.urlopen(f"http://127.0.0.1:{self._port()}/metrics", timeout=10) as answer:
            return samples_of(answer.read().decode())


def parked(exporter: Exporter) -> bool:
    return exporter.scrape()["outbox_dead_letters{kind=effect}"] == 3


@pytest.mark.long
def test_an_exporter_follows_the_store_through_an_outage_and_ends_when_asked_to_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its own server, which is stopped and started again under it; two exporters at once say the same."""
    server = EmbeddedMongo(tmp_path / "mongo")
    server.start()
    monkeypatch.setenv("OUTBOX_MONGO_URL", server.url)
    monkeypatch.setenv("OUTBOX_MONGO_DB", "watched")
    monkeypatch.setenv("OUTBOX_OP_TIMEOUT", "2s")
    database = connect(server.url, "watched", Limits())
    harness = MongoHarness(database)
    harness.store.part(MongoSchema).ensure_schema()
    exporters = [Exporter(tmp_path / f"exporter{number}.log") for number in range(2)]
    try:
        assert exporters[0].scrape()["outbox_up{}"] == 1
        worked(harness)
        for one in exporters:
            wait_until(partial(parked, one), 60, "the next look")
        server.stop()
        wait_until(lambda: exporters[0].scrape()["outbox_up{}"] == 0, 60, "the outage is seen")
        away = exporters[0].scrape()
        assert away["outbox_dead_letters{kind=effect}"] == 3, "the last look stands"
        assert away["outbox_snapshot_age_seconds{}"] > 1
        server.start()
        wait_until(lambda: exporters[0].scrape()["outbox_up{}"] == 1, 60, "the store is back")
        for one in exporters:
            one.process.send_signal(signal.SIGTERM)
            assert one.process.wait(30) == 0
        assert "Traceback" not in exporters[0].log.read_text("utf-8")
    finally:
        for one in exporters:
            one.process.kill()
            one.process.wait(30)
        database.client.close()
        server.stop()


@pytest.mark.long
def test_a_port_that_is_taken_is_one_clear_line(harness: MongoHarness, tmp_path: Path) -> None:
    del harness
    first = Exporter(tmp_path / "exporter.log")
    try:
        result = run("--port", str(first._port()))
        assert result.exit_code == 2
        assert re.fullmatch(r"outbox: cannot listen at 127\.0\.0\.1:\d+: .*\n", result.stderr)
    finally:
        first.process.kill()
        first.process.wait(30)


def test_a_store_that_was_never_there_shows_as_down(caplog: pytest.LogCaptureFixture) -> None:
    def away() -> Overview:
        raise TransientError("nobody answers")

    snapshots = Snapshots(away, clock=lambda: 0.0)
    for _ in range(3):
        assert snapshots.refresh(15) == 15
    (only,) = snapshots.collect()
    assert (only.name, only.samples[0].value) == ("outbox_up", 0.0)
    assert "nobody answers" in caplog.text


def test_the_exporter_reads_for_at_most_a_tenth_of_the_time_and_retries_soon_after_an_outage() -> None:
    looking = Looking()
    assert looking.snapshots.refresh(15) == 15
    looking.takes = 10.0
    assert looking.snapshots.refresh(15) == 100
    assert looking.shown()["outbox_snapshot_seconds{}"] == 10
    looking.finds = TransientError("nobody answers")
    assert looking.snapshots.refresh(15) == 15


def test_an_unexpected_error_in_a_read_does_not_stop_the_exporter(caplog: pytest.LogCaptureFixture) -> None:
    looking = Looking()
    looking.snapshots.refresh(15)
    looking.finds = ValueError("cannot convert float NaN to integer")
    assert looking.snapshots.refresh(15) == 15
    assert looking.shown()["outbox_up{}"] == 0
    assert "NaN" in caplog.text


def test_no_counter_goes_back_while_an_exporter_lives() -> None:
    """Prometheus would take the whole of it for new."""
    looking = Looking()
    key = (Count.FENCED_OUT.value, "")
    shown = []
    for counts in ({key: 7.0}, {key: 3.0}, {}, {key: 9.0}):
        looking.finds = Overview(now=datetime.now(UTC), counts=counts)
        looking.snapshots.refresh(15)
        shown.append(looking.shown()["outbox_fenced_out_total{}"])
    assert shown == [7, 7, 7, 9]


def test_once_says_how_long_its_read_took(harness: MongoHarness) -> None:
    del harness
    assert samples_of(run("--once").stdout)["outbox_snapshot_seconds{}"] > 0.001


def test_every_family_is_there_before_anything_has_happened(harness: MongoHarness) -> None:
    names = {family.name for family in families(harness.store.part(MongoMetricsStore).read(20))}
    assert {name for name, _, _ in COUNTERS.values()} < names
    assert len(names) == len(list(families(harness.store.part(MongoMetricsStore).read(20))))


def test_tasks_are_exported_by_name_and_queue(harness):
    call = {"tenant_id": "acme", "bot_id": "shop.mail", "message": "{}", "queue": "eu"}
    later = datetime(2999, 1, 1, tzinfo=UTC)
    harness.acme.effects.enqueue([NewTask(task_id="now", **call), NewTask(task_id="later", due=later, **call)])
    runs = Runs(succeeded=2, errors=1)
    for seconds in (0.1, 0.11, 10**7):
        runs.run.observe(seconds)
    harness.store.part(MongoMetricsStore).add_runs({Series(By.NAME, "shop.mail"): runs, Series(By.QUEUE, "idle"): runs})
    expected = {
        "outbox_tasks{name=shop.mail,state=waiting}": 1,
        "outbox_tasks{name=shop.mail,state=scheduled}": 1,
        "outbox_queue_tasks{queue=eu,state=waiting}": 1,
        "outbox_queue_tasks{queue=idle,state=waiting}": 0,
        "outbox_task_runs_total{name=shop.mail,outcome=succeeded}": 2,
        "outbox_queue_runs_total{outcome=error,queue=idle}": 1,
        "outbox_task_run_seconds_bucket{le=0.1,name=shop.mail}": 1,
        "outbox_task_run_seconds_bucket{le=10000.0,name=shop.mail}": 2,
        "outbox_task_run_seconds_count{name=shop.mail}": 3,
        "outbox_queue_run_seconds_sum{queue=idle}": 10**7 + 0.21,
    }
    samples = samples_of(run("--once").stdout)
    assert {name: samples.get(name) for name in expected} == expected
    assert set(BUCKETS[:-1]) <= set(BOUNDS)


def test_the_exporter_works_before_the_index_of_tasks_is_built(harness):
    harness.database["trigger_effects"].drop_index("tasks_by_name")
    printed = run("--once").stdout
    apply_steps(harness.database)
    assert samples_of(printed)["outbox_schema_steps_pending{}"] == 1


def test_the_runs_of_a_task_never_decrease():
    looking = Looking()
    mail = Series(By.NAME, "mail")
    shown = []
    for runs in ({mail: Runs(7)}, {mail: Runs(3)}, {}, {mail: Runs(9)}):
        looking.finds = Overview(now=datetime.now(UTC), tasks=TaskMetrics(runs=runs))
        looking.snapshots.refresh(15)
        shown.append(looking.shown()["outbox_task_runs_total{name=mail,outcome=succeeded}"])
    assert shown == [7, 7, 7, 9]


def test_tasks_that_are_not_running_are_counted_from_index_keys(harness):
    call = {"tenant_id": "acme", "bot_id": "mail", "message": "{}"}
    harness.acme.effects.enqueue([NewTask(task_id=str(number), **call) for number in range(600)])
    found = []
    with profiled(harness.database, found):
        for tenant in (None, "acme"):
            assert [one.tasks for one in harness.store.part(MongoMetricsStore).task_counts(tenant, 1_000).counts] == [
                600
            ]
    reads = [one for one in found if one["ns"].endswith(".trigger_effects")]
    assert {one["docsExamined"] for one in reads} == {0}
    assert not any(one.get("hasSortStage") for one in reads)
