"""Doctor reports work that has been due for long, and not the work that waits by design."""

from datetime import timedelta

import pytest

from outbox_core import Batch
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.operations.health.doctor import Doctor
from tests.harness.lifecycle import register, tell_many
from tests.harness.workers import report

pytestmark = pytest.mark.promise("O04")

LONG = timedelta(minutes=27)
WHY = ("--why", "test")


@pytest.fixture
def job(app):
    return app.task(name="job")(lambda: None)


@pytest.fixture
def overdue(app, mongo_harness):
    """Let time pass, and return what doctor then says about overdue work. One worker is alive."""

    def after(delta=LONG, **worker):
        mongo_harness.advance(delta)
        app.outbox.store.workers.record(report(**worker))
        results = Doctor(app.outbox, "worker", lambda _: []).results()
        return {name.removeprefix("overdue "): result for name, result in results if name.startswith("overdue")}

    return after


def test_a_backlog_is_reported_with_its_age_and_cause(job, overdue):
    first = job.delay()
    job.delay()
    assert overdue(timedelta(minutes=4)) == {}
    busy = overdue(timedelta(minutes=23), running=2)["calls"]
    assert busy.status == "warning"
    assert busy.text.startswith("a call of job in queue celery has been due for 27")
    assert busy.fix.startswith(f"task {first.id} of tenant default: all 2 processes of celery@one are busy")
    assert "its workers are behind" in overdue(running=0)["calls"].fix


@pytest.mark.parametrize(
    ("worker", "cause"),
    [({"queues": ("other",)}, "no live worker consumes"), ({"tasks": ()}, "no live worker has a durable task")],
)
def test_a_call_that_no_worker_can_run_is_an_error(job, overdue, worker, cause):
    job.delay()
    result = overdue(**worker)["calls"]
    assert result.status == "error"
    assert cause in result.fix


def test_countdowns_pauses_and_waits_for_an_unfinished_call_are_not_overdue(app, job, overdue, cli):
    job.apply_async(countdown=3_600, ordering_key="key")
    job.apply_async(ordering_key="key")
    app.outbox.tenant("default").effects.unblock()
    job.apply_async(tenant="acme")
    app.outbox.append("acme", type="placed")
    cli("pause", "tenant", "acme", *WHY)
    cli("tasks", "pause", "other", "--yes", *WHY)
    app.task(name="other")(lambda: None).apply_async(queue="mail")
    assert overdue() == {}


def test_a_paused_tenant_does_not_hide_the_backlog_of_another(job, overdue, cli):
    job.apply_async(tenant="acme")
    cli("pause", "tenant", "acme", *WHY)
    job.apply_async(tenant="beta")
    assert "of tenant beta" in overdue()["calls"].fix


def test_a_backlog_behind_a_limit_is_only_mentioned(app, overdue):
    job = app.task(name="job", rate_limit="1/h")(lambda: None)
    job.delay()
    job.delay()
    assert app.outbox.run_slice("default", queue=str(StoredQueue("celery", key="job"))).claimed == 1
    result = overdue()["calls"]
    assert (result.status, result.fix) == ("ok", "")
    assert result.text.endswith("as its limit requires")
    assert overdue(2 * LONG)["calls"].status == "warning", "the rate has allowed a start for a while"


def test_a_batch_is_overdue_only_after_its_wait(app, overdue):
    job = app.task(name="job", batch=Batch(size=10, wait="30m"))(lambda _calls: None)
    job.delay(1)
    assert overdue() == {}
    assert overdue()["calls"].status == "warning"


def test_a_call_behind_a_failed_one_is_reported(app, overdue, work):
    job = app.task(name="job")(lambda: 1 / 0)
    failed = job.apply_async(ordering_key="key")
    job.apply_async(ordering_key="key")
    app.outbox.tenant("default").effects.unblock()
    work()
    result = overdue()["calls"]
    assert result.status == "warning"
    assert f"{failed.id} holds the key until it is retried or cancelled" in result.fix


def test_a_bot_that_its_workers_have_is_not_called_unknown(app, overdue):
    app.outbox.subscribe("acme", "orders", "report", types=["placed"])
    app.outbox.append("acme", type="placed")
    app.outbox.drain_tenant("acme")
    assert overdue(bots=("report",))["calls"].status == "warning"


def test_events_and_schedules_are_reported(app, job, overdue):
    app.outbox.append("acme", type="placed")
    app.outbox.schedule_task("job", job.s(), every="1m")
    app.outbox.schedule("acme", "tick", "* * * * *")
    results = overdue()
    assert results["events"].text.startswith("an event of tenant acme has waited for 27")
    assert "a periodic task is 26" in results["schedules"].text
    assert "the event schedule acme|tick is" in results["schedules"].text


def test_a_consumer_that_is_far_behind_is_reported(app, overdue):
    register(app.outbox.tenant("acme"), "search")
    tell_many(app.outbox.tenant("acme"), 1)
    assert "consumers" not in overdue()
    assert overdue()["consumers"].text.startswith("consumer search of tenant acme is 54")
