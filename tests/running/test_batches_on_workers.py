"""Batch tasks on real workers."""

import threading
import time
from collections import Counter

import psutil
import pytest
from celery.exceptions import TimeLimitExceeded

from benchmarks.measuring import commands
from tests.tasks.batched import prepared
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T23")]


@pytest.fixture
def shop(deploy):
    return prepared(deploy(backend="outbox"))


def start(shop, count, *options):
    argvs = [(f"-nw{number}", "-c2", "-lWARNING", "--without-mingle", *options) for number in range(count)]
    workers = [shop.celery("worker", *argv, ready="") for argv in argvs]
    wait_until(lambda: sum(one.alive and bool(one.topics) for one in shop.app.outbox.workers()) >= count, 120)
    return workers


def send(shop, name, values, **options):
    with shop.app.outbox.batch():
        return [shop.app.tasks[name].apply_async((value,), **options) for value in values]


def states(shop):
    return Counter(row["state"] for row in shop.database["trigger_effects"].find({}, ["state"]))


@pytest.mark.soak
def test_a_backlog_costs_four_workers_few_commands(shop, record_property):
    shop.use_default_limits()
    results = send(shop, "index", range(20_000), queue="later")
    start(shop, 4)
    before = commands(shop.database)
    began = time.monotonic()
    shop.app.control.add_consumer("later")
    wait_until(lambda: sum(map(len, shop.notes())) >= len(results) or time.sleep(0.5), 300)
    time.sleep(2)
    used = commands(shop.database) - before
    cost = used.total() / len(results)
    record_property("figures", (cost, dict(used), len(shop.notes()), time.monotonic() - began))
    wait_until(lambda: states(shop) == {"done": len(results)})
    assert sorted(value for batch in shop.notes() for value in batch) == list(range(len(results)))
    assert cost <= 0.05


@pytest.mark.soak
def test_four_workers_do_not_split_a_trickle(shop):
    start(shop, 4)
    for number in range(100):
        last = shop.index.delay(number)
        time.sleep(0.1)
    assert last.get(30) == 99
    sizes = list(map(len, shop.notes()))
    assert (sum(sizes), min(sizes[:-1]) >= 15) == (100, True), sizes


@pytest.mark.soak
def test_one_call_in_500_that_kills_its_process_is_the_only_dead_letter(shop):
    results = send(shop, "index", [*range(123), "poison", *range(123, 499)])
    start(shop, 2)
    wait_until(lambda: states(shop) == {"done": 499, "failed": 1} or time.sleep(0.5), 300)
    assert results[123].state == "FAILURE"
    assert {row["attempts"] for row in shop.database["trigger_effects"].find({"state": "done"})} == {0}
    completed = [value for batch in shop.notes() if "poison" not in batch for value in batch]
    assert sorted(completed) == list(range(499))


@pytest.mark.alone
def test_a_killed_worker_loses_no_call_and_uses_no_attempt(shop):
    results = send(shop, "index", [*range(499), "slow"])
    (first,) = start(shop, 1)
    wait_until(shop.notes)
    main = psutil.Process(first.pid)
    for process in (main, *main.children()):
        process.kill()
    # A claim during the recovery would take only the calls that were recovered so far.
    start(shop, 1, "-Qother")
    wait_until(lambda: "claimed" not in states(shop) or time.sleep(0.5), 120)
    shop.app.control.add_consumer("celery")
    wait_until(lambda: states(shop) == {"done": 500} or time.sleep(0.5), 120)
    assert list(map(len, shop.notes())) == [500, 250, 250]
    assert {shop.row(result)["attempts"] for result in results[::50]} == {0}


def test_a_call_that_exceeds_the_time_limit_fails_alone(shop):
    *quick, slow = send(shop, "hasty", [1, 2, 3, "slow"])
    start(shop, 1)
    with pytest.raises(TimeLimitExceeded):
        slow.get(90)
    assert [one.get(30) for one in quick] == [1, 2, 3]


def test_the_time_limits_end_with_the_function(shop):
    results = send(shop, "reporting", range(20))
    start(shop, 1)
    assert [one.get(60) for one in results] == list(range(20))
    assert sum(map(len, shop.notes())) == len(results)


def test_operators_see_each_call_and_terminating_one_leaves_the_others(shop):
    start(shop, 1, "-E")
    events = []
    with shop.app.connection_for_read() as connection:
        receiver = shop.app.events.Receiver(connection, handlers={"*": events.append})
        listening = threading.Thread(target=receiver.run, daemon=True)
        listening.start()
        wait_until(lambda: events)
        results = send(shop, "index", ["slow", 1, 2])
        wait_until(shop.notes)
        shop.app.outbox.revoke(results[0].id, results[1].id, terminate=True)
        task = shop.app.outbox.task(results[2].id).task
        ((request,),) = shop.app.control.inspect(limit=1, timeout=10).active().values()
        assert (task.state, task.batch_size, request["id"]) == ("running", 3, task.batch_id)
        assert sorted(request["kwargs"]["calls"]) == sorted(one.id for one in results)
        assert results[2].get(30) == 2
        wait_until(lambda: sum(one["type"] == "task-succeeded" for one in events) == 3)
        receiver.should_stop = True
        listening.join()
    own = [one["type"] for one in events if one.get("uuid") == results[2].id]
    assert (own, len(shop.notes())) == (["task-received", "task-started", "task-succeeded"], 1)
