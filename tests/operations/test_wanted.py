"""`outbox_wanted_processes` for work that is not yet a due task, and figures that are unknown."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox as commands
from outbox_core.engine.telemetry.task_runs import By, Series, TaskMetrics
from outbox_core.errors import TransientError
from outbox_core.operations.metrics.prometheus import task_families
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.telemetry.metrics import Overview
from tests.cli.scraping import Looking, samples_of
from tests.harness.upgrading import without_steps
from tests.operations.gauges import WANTED, values

pytestmark = pytest.mark.promise("O19")

WHO = {"by": "ann", "why": "test"}


def send_event(outbox, _task):
    outbox.publish("photo.added", tenant="acme")


def schedule_task(outbox, task):
    outbox.schedule_task("tidy", task.s(), every="1h", tenant="acme")


def schedule_event(outbox, _task):
    outbox.schedule("acme", "nightly", "0 * * * *", type="night")


@pytest.mark.parametrize("send", [send_event, schedule_task, schedule_event])
def test_waiting_work_wants_a_worker_unless_its_tenant_is_paused(app, kit, echo, send):
    assert values(kit.outbox) == [0]
    send(app.outbox, echo)
    assert values(kit.outbox) == [send is send_event]
    kit.advance(timedelta(hours=1, seconds=1))
    assert kit.outbox.overview().wanted == {"": 1}
    app.outbox.pause_tenant("acme", **WHO)
    assert values(kit.outbox) == [0]


def test_a_paused_schedule_wants_no_worker(app, kit, echo):
    schedule_task(app.outbox, echo)
    app.outbox.pause_schedule("tidy", tenant="acme", **WHO)
    kit.advance(timedelta(hours=2))
    assert values(kit.outbox) == [0]


def test_a_call_that_waits_for_its_ordering_key_wants_a_worker(app, kit):
    app.task(name="ordered", ordering_key=lambda: "key")(lambda: None).apply_async(queue="mail")
    assert kit.outbox.overview().wanted == {"mail": 1}


@pytest.mark.parametrize(
    ("count", "absent", "present"), [("demand", WANTED, "outbox_tasks"), ("task_counts", "outbox_tasks", WANTED)]
)
def test_a_failed_count_is_absent_and_the_others_remain(kit, echo, monkeypatch, caplog, count, absent, present):
    def time_out(*_args, **_options):
        raise TransientError("it took too long")

    echo.delay()
    kit.outbox.publish("photo.added")
    monkeypatch.setattr(MongoMetricsStore, count, time_out)
    assert values(kit.outbox, absent) == []
    assert sum(values(kit.outbox, present)) > 0
    assert "it took too long" in caplog.text


def test_a_count_of_tasks_that_stopped_early_has_no_zeros():
    stored = {Series(By.NAME, "mail"): {"waiting": 7}, Series(By.NAME, "uncounted"): {}}
    samples = [sample for family in task_families(TaskMetrics(stored, exact=False)) for sample in family.samples]
    assert [(sample.labels, sample.value) for sample in samples] == [({"name": "mail", "state": "waiting"}, 7)]


def test_the_figures_for_scaling_are_absent_after_a_failed_read():
    looking = Looking()
    looking.finds = Overview(now=datetime.now(UTC), wanted={"mail": 3}, due={"mail": 3}, dead={"effect": 2})
    looking.snapshots.refresh(15)
    assert looking.shown()[f"{WANTED}{{queue=mail}}"] == 3
    looking.finds = TransientError("nobody answers")
    looking.snapshots.refresh(15)
    assert not [name for name in looking.shown() if name.startswith((WANTED, "outbox_due_effects"))]
    assert looking.shown()["outbox_dead_letters{kind=effect}"] == 2


@pytest.mark.long
def test_pending_steps_hide_only_the_figures_that_need_them(named_outbox, named_database):
    def shown():
        return samples_of(CliRunner().invoke(commands, "metrics --once").stdout)

    named_outbox.publish("photo.added")
    with without_steps(named_database):
        assert (shown()[f"{WANTED}{{queue=}}"], shown()["outbox_schedules_failing{}"]) == (1, 0)
    with without_steps(named_database, ["polling", "periodic"]):
        assert not [name for name in shown() if name.startswith((WANTED, "outbox_schedule"))]
        assert shown()["outbox_undrained_tenants{}"] == 1
    with without_steps(named_database, ["queues"]):
        assert {name for name in shown() if "snapshot" not in name} == {"outbox_up{}", "outbox_schema_steps_pending{}"}
        document = json.loads(CliRunner().invoke(commands, "metrics --json").stdout)
        assert (document["due_tenants"], document["schema_steps_pending"]) == (None, 1)
        assert {"due", "rows", "oldest_due_seconds"} <= set(document["unknown"])
