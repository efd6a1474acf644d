"""The test kit's work grows only with the number of calls. It is counted in function calls, not in time."""

import cProfile

import pytest

from outbox_core import Limit
from outbox_core.testing import OutboxTest
from tests.tasks.kit_apps import installed_app

pytestmark = pytest.mark.long

RATE = Limit("account", rate_limit="20/s")
TWO = [RATE, Limit("customer", concurrency=2, per_tenant=True)]


def empty(_task, _number): ...


def retries(task, number):
    if not task.request.retries:
        raise task.retry(countdown=number + 1)


def sleeps(task, number):
    task.step.sleep("pause", number + 1)


def work(count, body=empty, *, has_countdown=False, run=OutboxTest.run_to_the_end, **options):
    with installed_app() as app:
        task = app.task(name="shop.job", bind=True, shared=False, **options)(body)
        with OutboxTest(app=app) as kit, cProfile.Profile() as profile:
            results = [task.apply_async((one,), countdown=one * has_countdown) for one in range(count)]
            run(kit, "1d")
            assert all(result.successful() for result in results)
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize(
    "options",
    [
        {"limit": RATE},
        {"limit": TWO, "run": OutboxTest.run_for},
        {"has_countdown": True},
        {"body": retries, "run": OutboxTest.run_for},
        {"body": sleeps},
        {"body": sleeps, "limit": Limit("open", concurrency=2, until="finished")},
    ],
    ids=["rate", "two-limits", "countdowns", "retries", "sleeps", "until-finished"],
)
def test_each_further_call_costs_the_same(options):
    work(2, **options)  # This imports what the others need.
    few, some, many = (work(count, **options) for count in (25, 50, 100))
    assert many - some < 2.1 * (some - few)


def test_two_limits_cost_little():
    work(2, limit=TWO)
    assert work(200, limit=TWO) < 5 * work(200)


def test_a_call_starts_when_the_clock_stops_just_as_its_rate_allows_it():
    with installed_app() as app:
        task = app.task(name="shop.job", bind=True, limit=Limit("slow", rate_limit="20/m", burst=2))(empty)
        with OutboxTest(app=app) as kit:
            results = [task.delay(one) for one in range(4)]
            kit.run_for("3s")
            assert [result.ready() for result in results] == [True, True, True, False]
