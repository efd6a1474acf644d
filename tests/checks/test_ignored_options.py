"""Options of other products, and `batch` with `debounce`."""

import pytest
from celery import Task

from outbox_core import Batch, Match
from outbox_core.tasks.sending.definition import _OF_CALLS, _OF_TASKS
from tests.checks.conftest import with_and_without_strict

pytestmark = pytest.mark.promise("T29")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"timeout": 30}, "time_limit"),
        ({"on_cancel": print}, "task_revoked"),
        ({"throttle": {"limit": 1}}, "rate_limit"),
        ({"cancel_on": "order.cancelled"}, "revoke"),
        ({"cron": "0 0 * * *"}, "beat_schedule"),
        ({"idempotency": "event.data.id"}, "task_id"),
        ({"retry": 3}, "max_retries"),
    ],
)
@with_and_without_strict
def test_ignored_option_fires(shop, options, says):
    with shop.failing("ignored-option:shop.work", says):
        shop.task(**options)


@pytest.mark.parametrize("name", ["time_limit", "soft_time_limit"])
@with_and_without_strict
def test_unknown_call_option_fires_for_a_time_limit_of_one_call_of_a_batch(shop, name):
    task = shop.task(batch=Batch(size=2), **{name: 60})
    task.delay(1)
    with shop.failing("unknown-call-option:shop.work", "a whole batch"):
        task.apply_async((1,), **{name: 5})


@pytest.mark.parametrize(
    ("options", "says"),
    [({"idempotency_key": "a"}, "task_id"), ({"run_at": "noon"}, "eta")],
)
@with_and_without_strict
def test_ignored_option_fires_for_a_call(shop, options, says):
    task = shop.task()
    with shop.failing("ignored-option:shop.work", says):
        task.apply_async((1,), **options)
    assert len(shop.kit.effects()) == (not shop.is_strict)


def test_every_listed_option_gets_its_own_advice_instead_of_a_guess_at_its_spelling(shop, recwarn):
    for name in _OF_TASKS:
        shop.task(f"shop.{name}", **{name: 1})
    called = shop.task("shop.called")
    for name in _OF_CALLS:
        called.apply_async(**{name: 1})
    texts = [str(one.message) for one in recwarn]
    assert [text for text in texts if "[ignored-option:" not in text] == []
    assert len(texts) == len(_OF_TASKS) + len(_OF_CALLS)


def test_ignored_option_passes_for_the_applications_own_attributes(shop):
    class Declared(Task):
        timeout = 10
        cron: str

        def before_start(self, *_arguments):
            shop.runs.append(getattr(self, "throttle", None))

    def read(self):
        shop.runs.append(self.timeout)

    shop.task("shop.declared", base=Declared, timeout=30, cron="daily", throttle=5).delay(1)
    shop.task("shop.read", read, bind=True, timeout=20).delay()
    shop.task("shop.unset", timeout=None, retry_steps=False, owner="billing")
    shop.task("plain", timeout=30)
    shop.kit.run_to_the_end()
    assert sorted(shop.runs) == [1, 5, 20]


def test_ignored_option_passes_for_a_stamp_and_for_celerys_options_of_a_call(shop):
    signature = shop.task().s(1)
    signature.stamp(workflow_id="import")
    signature.apply_async(timeout=5, retry=True, retry_policy={"max_retries": 1})
    shop.kit.run_to_the_end()
    assert shop.runs == [1]


def test_batch_with_debounce_fires_for_a_task_and_for_a_call(shop):
    with shop.failing("batch-with-debounce:shop.work", "Batch(wait="):
        shop.task(batch=Batch(), debounce=30, unique_key=lambda event: event, on=Match(types=["paid"]))
    task = shop.task("shop.other", batch=Batch())
    with shop.failing("batch-with-debounce:shop.other"):
        task.apply_async((1,), debounce=30, unique_key="a")


def test_batch_with_debounce_passes_for_a_batch_that_waits(shop):
    task = shop.task(batch=Batch(wait=30))
    for number in range(16):
        task.delay(number)
    shop.kit.run_to_the_end()
    assert [len(calls) for calls in shop.runs] == [16]
