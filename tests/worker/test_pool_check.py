"""Two workers on a replica set keep track of every job, whatever happens to their pools and their broker."""

import socket
import time

import pytest
import redis

from tests.tasks import pool_faults
from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T09")]

DISAGREE = "the worker and its pool disagree"


@pytest.fixture
def shop(deploy, replica_set):
    options = {"broker_channel_error_retry": True, "broker_connection_max_retries": None}
    return pool_faults.add_to(deploy(replica_set, backend=None, worker_send_task_events=True, **options))


def start_workers(shop, *options):
    return [shop.worker(f"-n{name}", *options) for name in ("first", "second")]


def logged(workers):
    return "".join(worker.log.read_text() for worker in workers)


def damage(shop, fault):
    replies = shop.app.control.broadcast("damage", arguments={"fault": fault}, reply=True, limit=2, timeout=30)
    assert [list(reply.values()) for reply in replies] == [["done"]] * 2


def await_state(shop, results, state="done", timeout=60):
    query = {"event_id": {"$in": [result.id for result in results]}, "state": state}
    wait_until(lambda: shop.database["trigger_effects"].count_documents(query) == len(results), timeout)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("fault", "seconds", "message"),
    [
        ("forget_request", 0, "is held but has no request"),
        ("skip_submission", 0, "never reached the pool"),
        ("drop_queued_job", 0, "was dropped by the pool"),
        ("forget_running_job", 0, "was forgotten by the pool"),
        ("forget_running_job", 5, "was forgotten by the pool"),
        ("take_slots", 0, "a slot is taken but has no job"),
        ("mark_processes_busy", 0, "is idle but counts as busy"),
        ("stop_reading", 0, "are not read"),
    ],
)
def test_a_difference_is_logged_and_the_task_runs_once_without_using_an_attempt(shop, fault, seconds, message):
    workers = start_workers(shop, "-c1")
    damage(shop, fault)
    result = shop.sleep.delay(seconds)
    await_state(shop, [result])
    assert (len(pids(shop, result)), shop.row(result)["attempts"]) == (1, 0)
    assert message in logged(workers)


@pytest.mark.parametrize(
    ("pool", "fault", "message"),
    [
        ("prefork", "drop_result", "is no longer run by its process"),
        ("solo", "drop_result", "left the pool without a result"),
        ("threads", "raise_in_pool", "left the pool without a result"),
        ("gevent", "raise_in_pool", "left the pool without a result"),
    ],
)
def test_a_run_that_ends_without_a_result_uses_an_attempt(shop, pool, fault, message):
    workers = start_workers(shop, "-c1", "-P", pool)
    damage(shop, fault)
    result = shop.sleep.delay(0)
    await_state(shop, [result])
    assert shop.row(result)["attempts"] == logged(workers).count(message) > 0


def test_a_time_limit_that_the_pool_has_lost_still_ends_the_run(shop):
    workers = start_workers(shop, "-c1")
    damage(shop, "drop_time_limit")
    result = shop.deadlock.apply_async(time_limit=1)
    await_state(shop, [result], "failed")
    assert shop.row(result)["error_class"] == "TimeLimitExceeded"
    assert "has passed its time limit" in logged(workers)


@pytest.mark.soak_variants
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_healthy_pools_are_left_alone(shop, pool):
    workers = start_workers(shop, "-P", pool, "--max-tasks-per-child=10")
    for _ in range(6):
        shop.ordinary.delay(1)
    results = [shop.sleep.delay(seconds) for seconds in (5, *[0.02] * 60)]
    await_state(shop, results)
    assert {len(pids(shop, result)) for result in results} == {1}
    assert DISAGREE not in logged(workers)


def test_a_job_that_the_pool_discards_is_not_taken_for_a_released_one(shop):
    workers = start_workers(shop, "-c2")
    damage(shop, "flush_and_release")
    result = shop.sleep.delay(0.5)
    await_state(shop, [result])
    assert (len(pids(shop, result)), shop.row(result)["claims"]) == (1, 1)
    assert DISAGREE not in logged(workers)


def test_a_result_that_is_partly_read_outlives_the_connection(shop):
    workers = start_workers(shop, "-c1")
    damage(shop, "disconnect_during_result")
    result = shop.fail_with.delay(200_000)
    await_state(shop, [result], "failed")
    assert (len(pids(shop, result)), shop.row(result)["error_class"]) == (1, "ValueError")
    assert "Connection to broker lost" in logged(workers)


@pytest.mark.soak
def test_each_task_runs_once_while_a_read_only_broker_causes_reconnects(shop):
    workers = start_workers(shop, "-c3")
    results = []
    with redis.Redis.from_url(shop.redis.url) as broker, socket.create_server(("127.0.0.1", 0)) as silent:
        for _ in range(4):
            broker.execute_command("REPLICAOF", *silent.getsockname())
            for _ in range(100):
                results.append(shop.sleep.delay(0))
                time.sleep(0.02)
            broker.execute_command("REPLICAOF", "NO", "ONE")
            time.sleep(2)
    await_state(shop, results)
    assert {len(pids(shop, result)) for result in results} == {1}
    assert "Connection to broker lost" in logged(workers)
    assert DISAGREE not in logged(workers)


def test_gossip_stops_without_an_error_when_the_broker_restarts(deploy, replica_set):
    shop = deploy(replica_set, backend=None)
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(  # Whether closing the channel fails depends on when the loss is noticed.
            "from celery import signals\n"
            "@signals.worker_ready.connect\n"
            "def fail_to_cancel(sender, **_):\n"
            "    def cancel():\n"
            "        raise sender.connection_errors[0]('the broker has gone')\n"
            "    sender.gossip.consumers[0].cancel = cancel\n"
        )
    workers = start_workers(shop)
    shop.redis.kill()
    shop.redis.start()
    wait_until(lambda: all(worker.log.read_text().count("Connected to redis") > 1 for worker in workers), 60)
    assert "AttributeError" not in logged(workers)
