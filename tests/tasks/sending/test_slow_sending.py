"""Calls to a broker that is slow, refuses them, or takes them without an answer."""

import time
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import pytest
import redis
from celery import group

from outbox_core.dev import EmbeddedRedis
from outbox_core.worker.celery.broker import waiting_in
from tests.acceptance.redis_servers import TLSRedis
from tests.deploy.relay import Relay
from tests.tasks.sending.broker_faults import (
    BROKERS,
    CALL_S,
    RETRIED_S,
    assert_done_once,
    full,
    ordinary,
    stored,
    within,
)
from tests.waiting import wait_until
from tests.worker.silent_broker import append, ordinary_runs, run_durable, send_ordinary

pytestmark = [pytest.mark.long, pytest.mark.promise("C03")]

TASKS = """
@app.task(name="sending")
def sending(number, size=0, **options):
    early.apply_async([number], headers={"padding": "x" * size}, **options)

@app.task(name="joining")
def joining():
    from celery import chord
    chord([early.si(0), early.si(1)])(early.si(2))

@app.task(name="bursting", base=Task, bind=True)
def bursting(self):
    time.sleep(1)
    for _ in range(5):
        app.send_task("unknown", queue="unused")
    shop.note(self, "sent")
"""
FAIL = """
from outbox_core.errors import TransientError

def fail(*_):
    raise TransientError("MongoDB is unavailable")
"""


@pytest.fixture
def site(prepare):
    def site(**conf):
        shop = prepare(**{"backend": None, "task_ignore_result": True, **conf})
        append(shop, TASKS)
        shop.app.outbox.ensure_schema()
        return shop

    return site


class MutingRelay(Relay):
    """While `is_muting`, it passes each push of a task to Redis, and drops that connection's replies."""

    is_muting = False

    def _requests(self, client):
        for data in super()._requests(client):
            if self.is_muting and b"LPUSH" in data and b'"task": "early"' in data:
                self._silent.add(self._sockets[self._sockets.index(client) + 1])
            yield data


def call(shop, *args, **options):
    return shop.app.send_task("sending", args, options, durable=True)


def last_error(shop):
    return shop.database["trigger_effects"].find_one({"bot_id": "outbox.publish"})["last_error"]


def queued(shop, queue):
    with shop.app.connection_for_write() as connection:
        return waiting_in(connection.Producer(), queue)


def slow_link(shop, **speed):
    """Return a relay between the application and its broker."""
    relay = Relay(urlsplit(shop.app.conf.broker_url).port)
    direct = shop.app.conf.broker_url
    shop.app.conf.broker_write_url = direct.replace(urlsplit(direct).netloc, relay.address)
    return closing(relay), relay.slowed(**speed)


@pytest.mark.alone
@BROKERS
def test_an_applications_durable_call_ends_in_time_although_the_broker_is_slow(site, rabbit):
    shop = site(rabbit=rabbit, task_send_sent_event=True)
    relay, slowed = slow_link(shop, reply_delay_s=2)
    with relay as link, slowed:
        for first in range(0, 40, 10):  # The later canvases find a connection that an earlier one has opened.
            members = [ordinary(shop, number) for number in range(first, first + 10)]
            with within(CALL_S, "a canvas"):
                group(*members, *(shop.add.s(1, 2) for _ in range(10))).delay()
            with within(CALL_S, "a call and its revocation"):
                shop.add.apply_async((1, 2), countdown=600).revoke()
        with within(CALL_S, "a canvas of ordinary members"):
            group(shop.add.s(1, 2), *(ordinary(shop, number) for number in range(40, 50))).delay()
        # At 2 s a reply, the event and the declaration of the queue take all 6 s that a call may wait for the broker.
        # A shorter delay lets some members be published.
        with link.slowed(reply_delay_s=0.8), within(CALL_S, "a canvas that is partly published"):
            group(shop.add.s(1, 2), *(ordinary(shop, number) for number in range(50, 60))).delay()
        assert 0 < stored(shop, "outbox.publish") < 60
    shop.worker()
    wait_until(lambda: len(ordinary_runs(shop)) == 60, RETRIED_S, "the ordinary members run")
    wait_until(lambda: not stored(shop, "outbox.publish", state={"$ne": "done"}))
    assert ordinary_runs(shop) == Counter(range(60))


@BROKERS
def test_an_application_stores_a_member_that_takes_too_long_to_upload(site, rabbit):
    shop = site(rabbit=rabbit)
    relay, slowed = slow_link(shop, bytes_per_s=200_000)
    large = shop.app.signature("unknown", ["x" * 5_000_000], queue="unused")
    with relay, slowed, within(CALL_S, "the canvas"):
        group(shop.add.s(1, 2), large).delay()
    shop.app.conf.broker_write_url = None
    shop.worker()
    wait_until(lambda: stored(shop, "outbox.publish", state="done"), RETRIED_S, "a worker publishes it")
    assert queued(shop, "unused") == 1


def test_revoking_an_ordinary_task_waits_for_a_slow_broker(site):
    shop = site()
    shop.worker()
    relay, slowed = slow_link(shop, reply_delay_s=1)
    with relay, slowed:
        shop.app.control.revoke("not-stored")
    shop.app.conf.broker_write_url = None
    wait_until(lambda: "not-stored" in str(shop.app.control.inspect().revoked()), 20, "the revocation")


def test_a_message_is_sent_at_most_twice_without_an_answer(site):
    shop = site()
    with closing(MutingRelay(shop.redis.port)) as relay:
        append(shop, f"app.conf.broker_url = {relay.url!r}\n")
        shop.worker()
        relay.is_muting = True
        assert_done_once(shop, [call(shop, 0, queue="unused")])
        wait_until(lambda: stored(shop, "outbox.publish", state="failed"), RETRIED_S, "the stored call fails")
        assert queued(shop, "unused") == 2
        failed = shop.app.outbox.find_tasks(name="outbox.publish")
        assert "early was sent twice" in last_error(shop)
        relay.is_muting = False
        assert failed.change("retry", by="ops", why="it has not run").settled == 1
        wait_until(lambda: stored(shop, "outbox.publish", state="done"), RETRIED_S, "the operator's retry")
        assert queued(shop, "unused") == 3


def test_a_follow_on_task_is_sent_at_most_twice_without_an_answer(site):
    shop = site()
    with closing(MutingRelay(shop.redis.port)) as relay:
        append(shop, f"app.conf.broker_url = {relay.url!r}\n")
        shop.worker()
        relay.is_muting = True
        shop.add.apply_async((1, 2), link=ordinary(shop, 0).set(queue="unused"))
        wait_until(lambda: stored(shop, "outbox.publish", state="failed"), RETRIED_S, "the stored call fails")
        assert queued(shop, "unused") == 2


def test_a_call_that_cannot_be_stored_is_sent_at_most_twice_without_an_answer(site):
    shop = site(broker_transport_options={"socket_timeout": 2})
    with closing(MutingRelay(shop.redis.port)) as relay:
        append(shop, f"app.conf.broker_url = {relay.url!r}\n{FAIL}")
        append(shop, "from outbox_core.tasks.sending import send\nsend.store_postponed = fail\n")
        shop.worker()
        relay.is_muting = True
        result = call(shop, 0, queue="unused")
        wait_until(lambda: shop.row(result)["state"] == "failed", RETRIED_S, "the call raises")
        assert queued(shop, "unused") == 2


@pytest.mark.parametrize("is_stored", [True, False], ids=["stored", "without-mongodb"])
def test_beat_sends_a_call_at_most_twice_without_an_answer(site, is_stored):
    shop = site()
    entry = {"task": "early", "schedule": 3600, "args": [0], "options": {"queue": "unused"}}
    with closing(MutingRelay(shop.redis.port)) as relay:
        append(shop, f"app.conf.update(broker_url={relay.url!r}, beat_schedule={{'ordinary': {entry!r}}})\n{FAIL}")
        append(shop, "app.conf.beat_schedule['ordinary']['last_run_at'] = app.now().replace(year=2020)\n")
        if not is_stored:
            append(shop, "from outbox_core.tasks.canvas import collecting\ncollecting.store_calls = fail\n")
        relay.is_muting = True
        beat = shop.beat()
        if is_stored:
            shop.worker()
            wait_until(lambda: stored(shop, "outbox.publish", state="failed"), RETRIED_S, "the stored call fails")
        else:
            wait_until(lambda: "Message Error" in beat.log.read_text(), 30, "beat gives up")
        assert queued(shop, "unused") == 2


def test_calls_run_once_although_redis_pauses_writes(site):
    shop = site()
    shop.worker()
    call(shop, 0)
    wait_until(lambda: ordinary_runs(shop), 20, "the first call")
    with redis.Redis.from_url(shop.redis.url) as server:
        server.execute_command("CLIENT", "PAUSE", 15_000, "WRITE")
    results = [call(shop, number) for number in range(1, 5)]
    run_durable(shop, 12)
    assert_done_once(shop, results)
    wait_until(lambda: not stored(shop, "outbox.publish", state={"$ne": "done"}), RETRIED_S, "all are published")
    wait_until(lambda: len(ordinary_runs(shop)) == 5, RETRIED_S, "the calls run")
    assert ordinary_runs(shop) == Counter(range(5))


def test_calls_run_once_although_rabbitmq_has_a_memory_alarm(site):
    shop = site(rabbit=True)
    shop.worker()
    call(shop, 0)
    wait_until(lambda: ordinary_runs(shop), 20, "the first call")
    shop.rabbitmqctl("set_vm_memory_high_watermark", "0")
    results = [call(shop, number) for number in range(1, 5)]
    shop.add.apply_async((1, 2), link=ordinary(shop, 5))
    run_durable(shop, 8)
    assert_done_once(shop, results)
    shop.rabbitmqctl("set_vm_memory_high_watermark", "0.6")
    wait_until(lambda: not stored(shop, "outbox.publish", state={"$ne": "done"}), RETRIED_S, "all are published")
    send_ordinary(shop, [6])  # It is queued behind any repeated call.
    wait_until(lambda: len(ordinary_runs(shop)) == 7, RETRIED_S, "the calls run")
    assert ordinary_runs(shop) == Counter(range(7))


def test_a_refused_call_is_stored_unless_it_has_no_retry_and_a_lasting_refusal_raises_an_alarm(site):
    shop = site()
    shop.worker()
    with full(shop):
        kept = call(shop, 0)
        raised = call(shop, 1, retry=False)
        assert_done_once(shop, [kept])
        wait_until(lambda: shop.row(raised)["state"] == "failed", what="the call without a retry fails")
        assert "OperationalError" in shop.row(raised)["last_error"]
        assert not shop.database["alarms"].count_documents({"alarm": "undelivered"})
        earlier = {"$set": {"created_at": datetime.now(UTC) - timedelta(minutes=2)}}
        shop.database["trigger_effects"].update_many({"bot_id": "outbox.publish"}, earlier)
        wait_until(lambda: shop.database["alarms"].count_documents({"alarm": "undelivered"}), RETRIED_S, "the alarm")
        assert "maxmemory" in last_error(shop)
    wait_until(lambda: ordinary_runs(shop), RETRIED_S, "the stored call runs")
    assert ordinary_runs(shop) == Counter([0])


@pytest.mark.parametrize("then", ["recovery", "restart"])
def test_a_full_redis_loses_no_queued_message(site, then):
    shop = site()
    worker = shop.worker()
    send_ordinary(shop, range(30), 0.3)
    wait_until(lambda: len(ordinary_runs(shop)) > 2, 15, "ordinary tasks run")
    with full(shop):
        run_durable(shop, 8)
        assert worker.poll() is None
    if then == "restart":
        time.sleep(2)
        worker.stop()
        shop.worker()
    wait_until(lambda: len(ordinary_runs(shop)) == 30, RETRIED_S, "the queued tasks run")
    with redis.Redis.from_url(shop.redis.url) as server:
        wait_until(lambda: not server.hlen("unacked"), 10, "their acknowledgements")
    assert ordinary_runs(shop) == Counter(range(30))


def test_an_ordinary_chord_waits_for_a_full_redis_before_it_sends_a_member(site):
    shop = site()
    append(shop, f"app.conf.update(result_backend={shop.redis.url!r}, task_ignore_result=False)\n")
    worker = shop.worker()
    with full(shop):
        result = shop.app.send_task("joining", durable=True)
        wait_until(lambda: "Retry (2/20)" in worker.log.read_text(), 30, "the chord's write is retried")
        assert stored(shop, "outbox.publish") == 0
    assert_done_once(shop, [result])
    wait_until(lambda: len(ordinary_runs(shop)) == 3, RETRIED_S, "the chord runs")
    assert ordinary_runs(shop) == Counter(range(3))


def test_results_reach_a_new_primary_that_has_the_same_address(site, tmp_path):
    shop = site()
    with EmbeddedRedis(tmp_path / "first") as first, closing(Relay(first.port)) as relay:
        append(shop, f"app.conf.update(result_backend={relay.url!r}, task_ignore_result=False)\n")
        worker = shop.worker("-c1")
        assert_done_once(shop, [shop.app.send_task("large", [1], durable=True, ignore_result=False)])
        relay._port = shop.redis.port  # Open connections stay with the former primary.
        with redis.Redis.from_url(first.url) as former:
            former.replicaof("127.0.0.1", shop.redis.port)
        result = shop.app.send_task("large", [5], durable=True, ignore_result=False)
        with redis.Redis.from_url(shop.redis.url) as primary:
            wait_until(lambda: primary.exists(f"celery-task-meta-{result.id}"), RETRIED_S, "the result")
    assert stored(shop, "outbox.write_result") == 1
    assert "SETEX" not in worker.log.read_text()


def test_beat_stores_an_ordinary_call_that_redis_refuses(site):
    shop = site()
    append(shop, "app.conf.beat_schedule = {'ordinary': {'task': 'early', 'schedule': 2, 'args': [0]}}\n")
    with full(shop):
        beat = shop.beat()
        wait_until(lambda: stored(shop, "outbox.publish") >= 2, 20, "the calls are stored")
    assert "Message Error" not in beat.log.read_text()


def test_threads_share_the_connections_that_the_pool_limit_allows(site):
    shop = site(broker_pool_limit=1)
    shop.worker("-P", "threads", "-c20")
    with redis.Redis.from_url(shop.redis.url) as server:
        send_ordinary(shop, [0])
        wait_until(lambda: ordinary_runs(shop), 15, "the worker has opened its own connections")
        before = server.info()["total_connections_received"]
        for _ in range(20):
            shop.app.send_task("bursting")
        wait_until(lambda: shop.notes().count("sent") == 20, 30, "the calls are sent")
        assert server.info()["total_connections_received"] - before < 10
        assert server.llen("unused") == 100


def test_threads_keep_the_connections_that_took_long_to_open(site):
    shop = site()
    slow_names = """
import socket
resolve = socket.getaddrinfo

def resolve_slowly(host, port, *args, **options):
    time.sleep(4 if port == %d and os.path.exists("slow") else 0)
    return resolve(host, port, *args, **options)

socket.getaddrinfo = resolve_slowly
"""
    append(shop, "import os\n" + slow_names % shop.redis.port)
    shop.worker("-P", "threads", "-c4")
    send_ordinary(shop, [0])
    wait_until(lambda: ordinary_runs(shop), 15, "the worker has opened its own connections")
    (shop.folder / "slow").touch()
    for _ in range(4):
        shop.app.send_task("bursting")
    wait_until(lambda: shop.notes().count("sent") == 4, 30, "the calls are sent")
    wait_until(lambda: not stored(shop, "outbox.publish", state={"$ne": "done"}), 90, "all are published")
    assert stored(shop, "outbox.publish")
    assert queued(shop, "unused") == 20


def test_a_large_call_and_its_result_pass_a_narrow_link_with_tls(site, tmp_path):
    shop = site()
    with TLSRedis(tmp_path / "tls") as server, closing(Relay(server.port)) as relay:
        url = f"rediss://{relay.address}/0?ssl_cert_reqs=none"
        append(shop, f"app.conf.update(broker_url={url!r}, result_backend={url!r}, task_ignore_result=False)\n")
        shop.worker()
        with relay.slowed(bytes_per_s=500_000):
            results = [
                call(shop, 0, 3_000_000),
                shop.app.send_task("large", [1_500_000], durable=True, ignore_result=False),
            ]
            wait_until(lambda: ordinary_runs(shop), 60, "the large call runs")
            assert_done_once(shop, results)
        with redis.Redis.from_url(url) as client:
            assert client.strlen(f"celery-task-meta-{results[1].id}") > 1_500_000
    assert stored(shop, "outbox.publish") == stored(shop, "outbox.write_result") == 0
