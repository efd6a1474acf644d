"""The holder of an ordering key gives way to older calls by name."""

from contextlib import closing

import pytest
from celery import Celery

from outbox_core import Limit, install
from outbox_core.engine.keys.store import named_mongo
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.promise("F03")


class Shop:
    def __init__(self, app, kit):
        self.app = app
        self.kit = kit
        self.runs = []

    def task(self, name="book", **options):
        def book(account, number):
            self.runs.append((account, number))

        options = {"ordering_key": lambda account, _number: account, **options}
        return self.app.task(book, name=f"shop.{name}", shared=False, **options)

    def send(self, *args, name="book", **options):
        """Call a task by name, which must be done before it is defined."""
        return self.app.send_task(f"shop.{name}", args, **options)


@pytest.fixture
def shop():
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(install(app, Settings(), durable=["shop.*"])), OutboxTest(app=app, bots={}) as kit:
        yield Shop(app, kit)


@pytest.mark.parametrize("options", [{}, {"concurrency": 1}, {"limit": Limit("one", concurrency=1, until="finished")}])
def test_a_direct_call_waits_for_an_older_call_by_name_that_has_a_countdown(shop, options):
    shop.send("a", 0, countdown=60)
    shop.send("b", 0, countdown=600)
    shop.send("c", 0, countdown=600, tenant="acme")
    book = shop.task(**options)
    book.delay("a", 1)
    book.delay("a", 2)
    book.delay("c", 1)
    shop.kit.run_for(59)
    assert shop.runs == [("c", 1)]
    shop.kit.run_for(10)
    assert shop.runs[1:] == [("a", 0), ("a", 1), ("a", 2)]


def test_a_backlog_of_calls_by_name_of_any_task_is_ahead_of_a_direct_call(shop, monkeypatch):
    monkeypatch.setattr(named_mongo, "_BATCH", 2)
    for number in range(5):
        shop.send("a", number, countdown=5)
    shop.task()
    shop.task("refund", ordering_key=None).apply_async(("a", 5), ordering_key="a")
    shop.kit.run_for(10)
    assert shop.runs == [("a", number) for number in range(6)]


def test_calls_that_one_process_makes_at_the_same_time_keep_their_order(shop):
    first = shop.task("first")
    for number in range(0, 6, 2):
        first.delay("a", number)
        shop.send("a", number + 1)
    shop.task()
    shop.kit.run_for(1)
    assert shop.runs == [("a", number) for number in range(6)]


def test_a_call_that_has_given_way_can_be_revoked(shop):
    shop.send("a", 0, countdown=60)
    book = shop.task()
    revoked = book.delay("a", 1)
    book.delay("a", 2)
    shop.kit.run_for(1)
    shop.app.outbox.revoke(revoked.id)
    shop.kit.run_for(70)
    assert shop.runs == [("a", 0), ("a", 2)]
