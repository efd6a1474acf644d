"""What a subscriber's call and a webhook delivery leave stored, and that removing it repeats no event."""

import math
from datetime import timedelta

import bson
import pytest

from outbox_core import Match, TransientError
from outbox_core.engine.workflows.ending import WRITE_RESULT
from outbox_core.operations.retention import ending as run_retention
from outbox_core.operations.retention.ending import review_runs
from outbox_core.operations.retention.store.pruning import MongoRunRecords
from outbox_core.operations.tasks.data import Retention
from outbox_core.subscriptions import launching
from outbox_core.subscriptions.bots import Bot
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.promise("T25")

NAME = "shop.tasks.confirm"
OPTIONS = {
    "plain": {},
    "unique": {"unique_key": lambda event: event["type"]},
    "ordered": {"ordering_key": lambda event: event["type"]},
}


class Shop:
    def __init__(self, app, kit):
        self.app = app
        self.kit = kit
        self.outbox = app.outbox
        self.database = app.outbox.store.database
        self.calls = []

    def publish(self, count=1, function=None, keep_for="1h", **options):
        subscribe = self.app.task(name=NAME, on=Match(types=["order.placed"]), keep_for=keep_for, **options)
        subscribe(function or (lambda event: self.calls.append(event["event_id"])))
        self.kit.run_for("1s")
        for number in range(count):
            self.outbox.publish("order.placed", {"text": "marker"}, event_id=f"{number:032}")
        self.kit.run_for("1s")

    def wait(self, duration):
        self.kit.run_for(duration)
        Retention(self.outbox.store, self.outbox.runtime, None).step()
        review_runs(self.outbox.store, self.outbox.runtime)
        self.kit.run_for("2m")
        self.kit.outbox.twin.storage.expire(at_once=True)

    def stored(self):
        found = [one for name in ("trigger_effects", "runs", "results") for one in self.database[name].find({})]
        return [one for one in found if not one.get("bot_id", "").startswith("outbox.")]

    def statuses(self):
        return {event.status for event in self.outbox.find_events().page().events}

    def drain_again(self):
        self.database["trigger_cursors"].delete_many({})
        assert self.outbox.drain_tenant("default").rows
        self.kit.run_for("10m")


@pytest.fixture
def shop(app, kit):
    return Shop(app, kit)


@pytest.mark.parametrize("kind", OPTIONS)
def test_a_call_leaves_its_ids_after_its_retention_and_nothing_after_a_week(shop, kind):
    shop.publish(2, **OPTIONS[kind])
    for duration, most_bytes, state in [("61m", 800, "succeeded"), ("6d", 800, "succeeded"), ("1d", 0, "ended")]:
        shop.wait(duration)
        assert sum(len(bson.encode(one)) for one in shop.stored()) <= 2 * most_bytes
        assert shop.statuses() == {f"{NAME} ({state})"}
        assert not shop.outbox.audit("default").findings
        assert "missing" not in shop.outbox.explain("default", event=1).verdict


@pytest.mark.long_variants
@pytest.mark.parametrize("age", ["61m", "8d"])
@pytest.mark.parametrize("kind", OPTIONS)
def test_neither_a_backfill_nor_a_lost_cursor_repeats_an_event(shop, kind, age):
    shop.publish(2, **OPTIONS[kind])
    called = list(shop.calls)
    shop.wait(age)
    shop.outbox.backfill(NAME, since="30d", by="ada", why="test")
    shop.drain_again()
    assert shop.calls == called != []


@pytest.mark.parametrize("kind", OPTIONS)
def test_a_worker_that_expects_launches_to_stay_for_a_week_repeats_no_event(shop, kind, monkeypatch):
    monkeypatch.setattr(launching, "_RECREATION_MIN_AGE", timedelta(days=3.5))  # As in release 0.5.0.
    shop.publish(2, **OPTIONS[kind])
    called = list(shop.calls)
    shop.wait("61m")
    shop.drain_again()
    assert shop.calls == called != []
    assert {one.get("state", "done") for one in shop.stored()} == {"done"}


@pytest.mark.parametrize(
    ("age", "write"), [("61m", "expire_launches"), ("61m", "postpone"), ("8d", "mark_in_events"), ("8d", "expire")]
)
def test_a_review_can_be_interrupted_before_each_write(shop, monkeypatch, age, write):
    def interrupt(*_):
        raise TransientError("interrupted")

    shop.publish()
    with monkeypatch.context() as patch:
        patch.setattr(MongoRunRecords, write, interrupt)
        with pytest.raises(TransientError):
            shop.wait(age)
    shop.wait("2m")
    shop.drain_again()
    shop.wait("8d")
    assert (len(shop.calls), shop.stored()) == (1, [])


@pytest.mark.parametrize("age", ["61m", "8d"])
@pytest.mark.long
def test_only_one_of_the_workers_that_have_read_a_page_continues(shop, monkeypatch, age):
    to_review = MongoRunRecords.to_review

    def read_and_be_overtaken(*arguments):
        page = to_review(*arguments)
        monkeypatch.setattr(MongoRunRecords, "to_review", to_review)
        assert review_runs(shop.outbox.store, shop.outbox.runtime) < math.inf
        return page

    shop.publish(3)
    shop.kit.run_for(age)
    monkeypatch.setattr(run_retention, "_RUNS_PAGE", 2)
    monkeypatch.setattr(MongoRunRecords, "to_review", read_and_be_overtaken)
    assert review_runs(shop.outbox.store, shop.outbox.runtime) == math.inf


def test_an_event_leads_to_its_failed_call_after_the_week(shop):
    shop.publish(function=lambda event: event["unknown"])
    shop.wait("61m")
    shop.wait("20d")
    assert shop.statuses() == {f"{NAME} (failed)"}
    (launch,) = shop.outbox.explain("default", event=1).left
    assert launch.text.startswith(f"it has called the task {NAME}[")


def test_an_event_leads_to_a_later_copy_of_its_call_until_that_expires(shop):
    shop.publish(keep_for=None)
    shop.wait("5d")
    shop.outbox.find_tasks(name=NAME).change("again", by="ada", why="test")
    shop.wait("5d")
    assert shop.statuses() == {f"{NAME} (succeeded)"}
    shop.wait("3d")
    assert shop.stored() == []


def test_erasing_an_event_finds_the_calls_of_an_expired_subscriber(shop, echo):
    shop.publish(function=lambda event: echo.delay(event["data"]).id)
    shop.wait("61m")
    assert "marker" in repr(shop.stored())
    assert shop.outbox.find_events(search="marker").erase(by="ada", why="test").settled == 1
    assert "marker" not in repr(shop.stored())


@pytest.mark.parametrize(("is_webhook", "records"), [(True, 0), (False, 1)])
def test_a_webhooks_record_expires_with_its_delivery_and_a_bots_stays(app, monkeypatch, is_webhook, records):
    runs = []
    monkeypatch.setattr(Bot, "sends_webhooks", is_webhook)
    with OutboxTest(app=app, bots={"send": lambda run: runs.append(run.effect_id)}) as kit:
        shop = Shop(app, kit)
        app.outbox.subscribe("default", "hook", "send", types=["order.placed"])
        app.outbox.publish("order.placed", {})
        shop.wait("6d")
        assert len(shop.stored()) == 2
        shop.wait("2d")
        assert len(shop.stored()) == records
        shop.drain_again()
    assert len(runs) == 1


def test_a_postponed_write_keeps_its_copy_of_a_result_no_longer_than_any_task(app):
    assert app.outbox.tasks.get(WRITE_RESULT).keep == timedelta(hours=1)
