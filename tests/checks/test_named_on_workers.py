"""Calls by name and broker messages for tasks with keys, on real workers."""

from itertools import pairwise

import pytest
from celery import Celery, chain, chord, group

from tests.tasks.conftest import deploy  # noqa: F401 - a fixture
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("F04")

TASKS = """
import time
from outbox_core import install

install(app, durable=["tasks.book", "tasks.index"])

@app.task(bind=True, ordering_key=lambda account, number: account)
def book(self, account, number):
    began = time.time()
    time.sleep(0.01 if number % 2 else 0.05)
    shop.note(self, ["book", account, number, began, time.time()])
    return number

@app.task(bind=True, unique_key=lambda page, number: page, debounce=2)
def index(self, page, number):
    shop.note(self, ["index", page, number])
    return number

@app.task
def total(numbers):
    return sum(numbers) if isinstance(numbers, list) else -numbers
"""

TAGGED = """
from outbox_core import DurableTask

@app.task(bind=True, base=DurableTask)
def export(self):
    return self.request.properties.get("tags")
"""


@pytest.fixture
def shop(deploy):  # noqa: F811 - the fixture
    shop = deploy()
    shop.use_default_limits()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(TASKS)
    return shop


def noted(shop, kind, key):
    return [note[2:] for note in shop.notes() if isinstance(note, list) and note[:2] == [kind, key]]


def assert_in_order(shop, account, count):
    wait_until(lambda: len(noted(shop, "book", account)) >= count)
    runs = noted(shop, "book", account)
    assert [number for number, _began, _ended in runs] == list(range(count))
    assert all(earlier[2] <= later[1] for earlier, later in pairwise(runs))


def test_several_workers_order_and_merge_calls_by_name(shop):
    workers = [shop.worker("-n", "first"), shop.worker("-n", "second", "-P", "threads")]
    with shop.app.outbox.batch():
        for number in range(20):
            shop.app.send_task("tasks.book", ("a", number), durable=True)
    for number in range(20):
        shop.app.send_task("tasks.book", ("b", number), durable=True)
    merged = [shop.app.send_task("tasks.index", ("home", number), durable=True) for number in range(5)]
    assert_in_order(shop, "a", 20)
    assert_in_order(shop, "b", 20)
    assert [one.get(30) for one in merged] == [4] * 5
    assert noted(shop, "index", "home") == [[4]]
    logs = "".join(worker.log.read_text() for worker in workers)
    assert "no longer claimed by this run" not in logs
    assert "lost its claim" not in logs
    assert logs.count("Task tasks.book[") == 2 * 40  # Each was received once, and succeeded.


def test_a_message_with_tags_is_stored_with_them(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(TAGGED)
    shop.worker()
    with Celery(broker=shop.redis.url, backend=shop.redis.url, set_as_current=False) as sender:
        results = [
            sender.send_task("tasks.export", tags={"user": 1}, headers={"outbox_tags": {"user": 1}}),
            sender.send_task("tasks.export", headers={"outbox_tags": {"user": 2}}),  # RabbitMQ carries only this.
            shop.app.send_task("tasks.export", tags={"user": 3}),
            sender.send_task("tasks.export"),
        ]
        assert [sender.AsyncResult(one.id).get(30) for one in results] == [{"user": 1}, {"user": 2}, {"user": 3}, None]
        sender.backend.result_consumer.cancel_for = lambda _: None
    stored = shop.database["trigger_effects"].find({"bot_id": "tasks.export"})
    assert sorted(one["tags"] for one in stored) == [[f"user={user}", f"^user={user}"] for user in (1, 2, 3)]


def test_messages_with_tags_but_no_header_all_run_from_the_broker(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(TAGGED)
    worker = shop.worker()
    with Celery(broker=shop.redis.url, set_as_current=False) as sender:
        for _ in range(3):
            sender.send_task("tasks.export", task_id="again", tags={"user": 1})
    wait_until(lambda: worker.log.read_text().count("Task tasks.export[again] succeeded") == 3)
    assert "its tags are not in the header outbox_tags" in worker.log.read_text()
    assert shop.database["trigger_effects"].count_documents({"bot_id": "tasks.export"}) == 0


def test_message_bypasses_options_passes_the_members_of_canvases(shop):
    worker = shop.worker()
    with Celery(broker=shop.redis.url, backend=shop.redis.url, set_as_current=False) as sender:

        def book(account, number):
            return sender.signature("tasks.book", (account, number), immutable=True)

        total = sender.signature("tasks.total")
        results = [
            group([book("group", number) for number in range(4)], app=sender).delay(),
            chord([book("chord", number) for number in range(4)], total.clone(), app=sender).delay(),
            chain(book("chain", 0), book("chain", 1), total.clone(), app=sender).delay(),
        ]
        assert [result.get(30) for result in results] == [[0, 1, 2, 3], 6, -1]
        sender.backend.result_consumer.cancel_for = lambda _: None
    assert_in_order(shop, "group", 4)
    assert_in_order(shop, "chord", 4)
    assert shop.database["trigger_effects"].count_documents({"bot_id": "tasks.book"}) == 10
    assert "message-bypasses-options" not in worker.log.read_text()


def test_message_bypasses_options_fires_for_a_member_whose_id_another_canvas_has_used(shop):
    worker = shop.worker()
    with Celery(broker=shop.redis.url, backend=shop.redis.url, set_as_current=False) as sender:
        for number in (1, 2):
            member = sender.signature("tasks.book", ("a", number), task_id="fixed")
            assert chain(member, sender.signature("tasks.total"), app=sender).delay().get(30) == -number
            sender.AsyncResult("fixed").forget()
        sender.backend.result_consumer.cancel_for = lambda _: None
    assert "another canvas has its id" in worker.log.read_text()


def test_message_bypasses_options_fires_for_a_message_that_cannot_be_stored(shop):
    worker = shop.worker()
    with Celery(broker=shop.redis.url, set_as_current=False) as sender:
        sender.send_task("tasks.book", ("a", 1), task_id="an invalid id")
        wait_until(lambda: noted(shop, "book", "a"))
    assert "[message-bypasses-options:tasks.book]" in worker.log.read_text()


def test_override_skipped_fires_with_strict_when_a_worker_starts(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(
            "from celery import signals\n"
            "signals.before_task_publish.connect(lambda **_: None, weak=False)\n"
            "install(app, periodic=True, strict=True)\n"
            "app.conf.beat_schedule = {'book': {'task': book.name, 'schedule': 60, 'args': ('a', 1)}}\n"
        )
    shop.celery("worker", ready="[override-skipped:tasks.book]")
