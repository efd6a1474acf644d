"""A task's own `apply_async`, which subscriptions and schedules may skip."""

import pytest

from outbox_core import DurableTask, OutboxWarning, StrictModeError
from outbox_core.tasks.periodic.firing import Entries, Firing
from tests.checks.named import services

SKIPPED = r"apply_async.*\[override-skipped:shop.book\]"


class NeedsRequest(DurableTask):
    def apply_async(self, *_args, **_options):
        raise RuntimeError("no request")


class AddsHeader(DurableTask):
    def apply_async(self, *args, **options):
        return super().apply_async(*args, **{**options, "headers": {"own": 1}})


@pytest.fixture
def start(app_settings):
    with services(app_settings) as start:
        yield start


def publish(shop, base):
    @shop.app.task(name="shop.book", shared=False, base=base)
    def book(event):
        shop.runs.append(event["type"])

    shop.outbox.subscribe("default", "booking", book, types=["order.placed"], args_var="event")
    shop.outbox.publish("order.placed", {})
    shop.outbox.drain_tenant("default")
    shop.work()


def test_override_skipped_fires_for_a_subscriber(start):
    shop = start()
    with pytest.warns(OutboxWarning, match=SKIPPED):
        publish(shop, NeedsRequest)
    assert shop.runs == ["order.placed"]


def test_override_skipped_fires_with_strict_and_fails_the_match(start):
    shop = start(strict=True)
    publish(shop, NeedsRequest)
    assert shop.runs == []
    assert [task.error_class for task in shop.outbox.find_tasks(state="failed")] == ["StrictModeError"]


def test_override_skipped_passes_an_override_that_works_in_a_worker(start):
    shop = start()
    publish(shop, AddsHeader)
    assert shop.runs == ["order.placed"]


def test_override_skipped_fires_for_a_schedule_and_its_runs(start):
    shop = start()
    with pytest.warns(OutboxWarning, match=SKIPPED):
        shop.outbox.schedule_task("book", shop.task(base=AddsHeader).s("a"), every="1h")
    shop.outbox.run_schedule("book", by="test", why="test")
    Firing(shop.outbox.store, shop.outbox.runtime, Entries()).fire_all()
    with pytest.warns(OutboxWarning, match=SKIPPED):
        shop.work()
    assert shop.runs == [("a", 0)]


def test_override_skipped_fires_with_strict_before_a_schedule_is_stored(start):
    shop = start(strict=True)
    with pytest.raises(StrictModeError, match=SKIPPED):
        shop.outbox.schedule_task("book", shop.task(base=AddsHeader).s("a"), every="1h")
    assert not shop.outbox.task_schedules()


def test_override_skipped_passes_a_schedule_of_a_plain_task(start):
    shop = start()
    shop.outbox.schedule_task("book", shop.task().s("a"), every="1h")
    assert len(shop.outbox.task_schedules()) == 1
