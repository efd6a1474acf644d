"""What `task_summary` reports about tasks that ran."""

from datetime import timedelta

import pytest
from celery import chord

from outbox_core.errors import InvalidInputError
from tests.waiting import wait_until


def by_name(outbox):
    return {row.key: row for row in outbox.task_summary().by_name}


def test_a_retry_is_an_error_and_a_suspension_is_neither_error_nor_success(app, kit):
    @app.task(name="retries", bind=True)
    def retries(self):
        raise self.retry(countdown=3600)

    fails = app.task(name="fails")(lambda: 1 / 0)
    sleeps = app.task(name="sleeps", bind=True)(lambda self: self.step.sleep("nap", 3600))
    for task in (retries, fails, sleeps):
        task.delay()
    kit.drain_and_run_all()
    found = {
        name: (row.succeeded, row.errors, row.retrying, row.failed, row.suspended)
        for name, row in by_name(kit.outbox).items()
    }
    assert found == {"retries": (0, 1, 1, 0, 0), "fails": (0, 1, 0, 1, 0), "sleeps": (0, 0, 0, 0, 1)}


def test_a_task_claimed_ahead_waits_while_the_one_before_it_runs(app, kit):
    slow = app.task(name="slow")(lambda: kit.outbox.runtime.clock.advance(timedelta(seconds=2)))
    quick = app.task(name="quick")(lambda: kit.outbox.runtime.clock.advance(timedelta(seconds=0.01)))
    slow.apply_async(task_id="a")
    quick.apply_async(task_id="b")
    kit.drain_and_run_all()
    found = by_name(kit.outbox)
    assert found["slow"].run_p50 == pytest.approx(2, rel=0.12)
    assert (found["quick"].wait_p50, found["quick"].run_p50) == pytest.approx((2, 0.01), rel=0.12)


def test_built_in_tasks_that_succeed_and_revoked_tasks_are_not_counted(kit, echo):
    chord([echo.s(1), echo.s(2)], echo.s()).delay()
    echo.apply_async(expires=-1)
    kit.drain_and_run_all()
    summary = kit.outbox.task_summary()
    assert [(row.key, row.succeeded, row.errors) for row in summary.by_name] == [("echo", 3, 0)]
    assert summary.total.succeeded == 3


def test_names_and_queues_beyond_the_limit_are_counted_as_other(app, kit, monkeypatch):
    monkeypatch.setattr("outbox_core.telemetry.stored_meters.MAX_SERIES", 2)
    tasks = {name: app.task(name=name)(lambda: None) for name in "abcd"}
    for name in "abcda":
        tasks[name].apply_async(queue=f"queue.{name}")
        kit.drain_and_run_all()
    summary = kit.outbox.task_summary()
    assert [(row.key, row.succeeded) for row in summary.by_name] == [("a", 2), ("b", 1), ("_other", 2)]
    assert [(row.key, row.succeeded) for row in summary.by_queue] == [("queue.a", 2), ("queue.b", 1), ("_other", 2)]


@pytest.mark.parametrize("minutes", [0, 1441, 1.5, "60", True, None])
def test_a_period_that_is_not_kept_is_refused(app, minutes):
    with pytest.raises(InvalidInputError, match="must be a whole number from 1 to 1440"):
        app.outbox.task_summary(minutes)


@pytest.mark.long
def test_a_real_worker_reports_its_runs(deploy):
    shop = deploy()
    shop.use_default_limits()
    shop.worker("-c1", "-Q", "celery,mail.eu")
    for _ in range(4):
        shop.sleep.delay(0.5)
    shop.flaky.delay(1)
    shop.routed.delay()
    shop.insert.delay(0)
    shop.hold_gil.apply_async((600,), time_limit=1)
    shop.add.apply_async((1, 2), countdown=3600)
    wait_until(lambda: (total := shop.app.outbox.task_summary().total).succeeded + total.errors == 9, 60)
    found = by_name(shop.app.outbox)
    ended = {name: (row.succeeded, row.errors) for name, row in found.items()}
    assert ended == {
        "add": (0, 0),
        "flaky": (1, 1),
        "hold_gil": (0, 1),
        "insert": (1, 0),
        "routed": (1, 0),
        "sleep": (4, 0),
    }
    assert 0.45 < found["sleep"].run_p50 < 1
    assert found["sleep"].wait_p95 > 1.3
    assert found["hold_gil"].run_p50 > 0.85
    assert (found["add"].scheduled, found["add"].waiting) == (1, 0)
    assert [row.key for row in shop.app.outbox.task_summary().by_queue] == ["", "mail.eu"]
