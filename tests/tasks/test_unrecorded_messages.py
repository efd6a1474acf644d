"""A worker ends while Redis lacks the record of a message that it has received, or its acknowledgement."""

import json
import signal
from collections import Counter

import pytest
import redis

from tests.tasks.sending.broker_faults import RETRIED_S, full, ordinary, stored
from tests.tasks.sending.conftest import prepare  # noqa: F401 - pytest uses it
from tests.waiting import wait_until
from tests.worker.silent_broker import append, ordinary_runs

pytestmark = [pytest.mark.long, pytest.mark.promise("C03")]

REFUSED = "Redis has not recorded"
TASKS = """
import os

@app.task(name="gated", base=Task, bind=True, acks_late=True)
def gated(self):
    shop.note(self, "at the gate")
    while not os.path.exists("gate"):
        time.sleep(0.1)
"""


@pytest.fixture
def shop(prepare):  # noqa: F811 - the fixture
    shop = prepare(backend=None, task_ignore_result=True)
    append(shop, TASKS)
    shop.app.outbox.ensure_schema()
    return shop


@pytest.fixture
def server(shop):
    with redis.Redis.from_url(shop.redis.url) as client:
        yield client


def await_log(worker, text):
    wait_until(lambda: text in worker.log.read_text(), 30, text)


def start_gated(shop):
    shop.app.send_task("gated")
    wait_until(lambda: "at the gate" in shop.notes(), 20, "the task starts")


def await_exit(worker):
    wait_until(lambda: worker.poll() is not None, 60, "the worker exits")


@pytest.mark.parametrize("reconnects", [False, True], ids=["connected", "reconnecting"])
def test_a_message_with_a_countdown_is_published_again_as_it_was(shop, server, reconnects):
    options = {"countdown": 3000, "expires": 3300, "time_limit": 7, "headers": {"request_id": "request-1"}}
    shop.app.send_task("mail", ["ann", "hunter2"], link=ordinary(shop, 1), **options)
    sent = json.loads(server.lindex("celery", 0))
    server.rename("celery", "held")  # A full Redis takes no message, but renames a list.
    worker = shop.worker()
    with full(shop):
        server.rename("held", "celery")
        await_log(worker, REFUSED)
        if reconnects:
            server.client_kill_filter(user="default", skipme=True)
            await_log(worker, "Connection to broker lost")
        worker.stop()
    (call,) = shop.app.outbox.find_tasks(name="outbox.publish")
    assert "hunter2" not in repr(shop.app.outbox.task(call.task_id))
    shop.worker()
    wait_until(lambda: server.hlen("unacked"), RETRIED_S, "another worker receives the message")
    ((again, *_),) = map(json.loads, server.hvals("unacked"))
    assert (again["headers"], again["body"]) == (sent["headers"], sent["body"])
    assert again["properties"]["reply_to"] == sent["properties"]["reply_to"]


def test_a_prefetched_message_runs_once_and_continues_its_chain(shop, server):
    (ordinary(shop, 0).set(compression="gzip") | ordinary(shop, 1)).delay()
    server.rename("celery", "held")
    worker = shop.worker("-c1")
    start_gated(shop)
    with full(shop):
        server.rename("held", "celery")
        await_log(worker, REFUSED)
        worker.signal(signal.SIGTERM)
        await_log(worker, "Warm shutdown")
        (shop.folder / "gate").touch()
        await_exit(worker)
    assert (ordinary_runs(shop), stored(shop, "outbox.publish")) == (Counter(), 1)
    shop.worker()
    wait_until(lambda: len(ordinary_runs(shop)) == 2, RETRIED_S, "the chain runs")
    assert ordinary_runs(shop) == Counter([0, 1])


def test_a_message_that_has_run_is_not_published_again(shop, server):
    ordinary(shop, 0).delay()
    server.rename("celery", "held")
    worker = shop.worker()
    with full(shop):
        server.rename("held", "celery")
        wait_until(lambda: ordinary_runs(shop), 20, "the task runs")
        worker.stop()
    assert stored(shop, "outbox.publish") == stored(shop, "outbox.publish", revoked=True)
    assert server.hlen("unacked") == server.llen("celery") == 0


def test_a_refused_acknowledgement_is_tried_again_when_the_worker_stops(shop, server):
    append(shop, "from outbox_core.worker.celery import unacked\nunacked._RETRY_S = 3600\n")
    worker = shop.worker()
    start_gated(shop)
    server.config_set("min-replicas-to-write", 1)  # Valkey takes an acknowledgement even when it is full.
    (shop.folder / "gate").touch()
    await_log(worker, REFUSED)
    wait_until(lambda: server.info("commandstats")["cmdstat_zrem"]["rejected_calls"] >= 2, what="its first retry")
    server.config_set("min-replicas-to-write", 0)
    worker.stop()
    assert server.hlen("unacked") == server.llen("celery") == 0


def receive_while_full(shop, server, worker):
    """Let the worker receive the messages in the list "held". Call this while Redis is full."""
    server.rename("held", "celery")
    await_log(worker, REFUSED)
    wait_until(lambda: stored(shop, "outbox.publish"), 20, "the message is stored")


def test_a_message_of_a_killed_worker_runs_after_the_visibility_timeout(prepare):  # noqa: F811 - the fixture
    shop = prepare(backend=None, task_ignore_result=True, broker_transport_options={"visibility_timeout": 10})
    append(shop, TASKS)
    shop.app.outbox.ensure_schema()
    ordinary(shop, 0).delay()
    with redis.Redis.from_url(shop.redis.url) as server:
        server.rename("celery", "held")
        worker = shop.worker("-c1")
        start_gated(shop)
        with full(shop):
            receive_while_full(shop, server, worker)
            worker.kill()
    assert not ordinary_runs(shop)
    (shop.folder / "gate").touch()
    shop.worker()
    wait_until(lambda: ordinary_runs(shop), RETRIED_S, "the task runs")
    assert ordinary_runs(shop) == Counter([0])


@pytest.mark.parametrize("recovers", [True, False], ids=["recorded", "acknowledged"])
def test_a_stored_message_is_not_published_once_it_is_recorded_or_acknowledged(shop, server, recovers):
    (ordinary(shop, 0) | ordinary(shop, 1)).delay()
    server.rename("celery", "held")
    worker = shop.worker("-c1")
    start_gated(shop)
    with full(shop):
        receive_while_full(shop, server, worker)
        if recovers:
            server.config_set("maxmemory", 0)
        else:
            (shop.folder / "gate").touch()
        wait_until(lambda: stored(shop, "outbox.publish", revoked=True), 20, "the copy is revoked")
    (shop.folder / "gate").touch()
    wait_until(lambda: len(ordinary_runs(shop)) == 2, RETRIED_S, "the chain runs")
    wait_until(lambda: not stored(shop, "outbox.publish", state={"$ne": "done"}), RETRIED_S, "no call is left")
    assert ordinary_runs(shop) == Counter([0, 1])
