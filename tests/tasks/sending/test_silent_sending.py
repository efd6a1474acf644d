"""Calls to a broker or a Redis result backend that neither answers nor closes its connections."""

import os
import time
from collections import Counter
from contextlib import closing
from unittest import mock
from urllib.parse import urlsplit

import psutil
import pytest
from celery import chord, group
from kombu.exceptions import OperationalError
from redis import Redis

from outbox_core.errors import UnreachableError
from outbox_core.tasks.sending.broker import _VERIFIED_S, broker_of
from outbox_core.worker.celery.broker import waiting_in
from tests.acceptance.processes import stopped
from tests.cluster.proxy import Proxy, ProxyThread
from tests.deploy.relay import Relay
from tests.tasks.sending.broker_faults import (
    BROKERS,
    CALL_S,
    RETRIED_S,
    assert_done_once,
    ordinary,
    stored,
    within,
)
from tests.waiting import wait_until
from tests.worker.silent_broker import LATE_S, POOLS, append, ordinary_runs, run_durable, send_ordinary

pytestmark = [pytest.mark.long, pytest.mark.promise("C03")]

SILENT_S = float(os.environ.get("OUTBOX_TEST_SILENT_S", "10"))


def frozen_broker(shop):
    port = urlsplit(shop.app.conf.broker_url).port
    if port == shop.redis.port:
        return stopped(shop.redis.pid)
    servers = [one for one in psutil.Process().children(recursive=True) if "beam" in one.name()]
    return stopped(next(one.pid for one in servers if any(c.laddr.port == port for c in one.net_connections())))


@BROKERS
@pytest.mark.parametrize("connected", [False, True], ids=["first", "connected"])
def test_an_application_waits_once_and_its_stored_calls_do_not_raise(prepare, rabbit, connected):
    shop = prepare(rabbit=rabbit, task_send_sent_event=True)
    shop.app.outbox.ensure_schema()
    if connected:
        group(shop.add.s(1, 2), ordinary(shop, 9).set(queue="unused")).delay()
    with frozen_broker(shop):
        with within(CALL_S, "calls and canvases"):
            members = group(shop.add.s(1, 2), shop.add.s(3, 4)).delay()
            body = chord([shop.add.s(1, 2), shop.add.s(3, 4)], shop.describe.s()).delay()
            mixed = group(shop.add.s(5, 6), ordinary(shop, 0)).delay()
            revoked = shop.add.apply_async((1, 2), countdown=600)
            revoked.revoke()
        with within(CALL_S, "50 further calls"):
            for _ in range(50):
                shop.add.delay(1, 2)
        with within(CALL_S, "revoking an ordinary task"), pytest.raises(OperationalError):
            shop.app.control.revoke("not-stored")
        with within(CALL_S, "asking for the workers"), pytest.raises(UnreachableError):
            shop.app.outbox_installation.without_workers([])
    shop.worker()
    assert members.get(timeout=30) == [3, 7]
    assert body.get(timeout=30) == "(([3, 7],), {})"
    assert mixed.get(timeout=30) == [11, 0]
    assert ordinary_runs(shop) == Counter([0])
    wait_until(lambda: revoked.state == "REVOKED", 10, "the revocation's result")
    assert shop.app.control.revoke("not-stored", reply=True, timeout=5, limit=1)


@BROKERS
def test_a_call_is_refused_in_time_if_its_reply_queue_cannot_be_declared(prepare, rabbit):
    shop = prepare(rabbit=rabbit, backend="rpc://")
    with frozen_broker(shop), within(CALL_S, "the call"), pytest.raises(OperationalError):
        shop.add.delay(1, 2)
    assert stored(shop, "add") == 0


@BROKERS
def test_a_refused_call_leaves_no_thread_that_keeps_declaring_its_reply_queue(prepare, rabbit):
    shop = prepare(rabbit=rabbit, backend="rpc://")
    broken = mock.patch.object(shop.app.backend.Queue, "declare", side_effect=ConnectionResetError)
    with broken as declare, pytest.raises(OperationalError):
        shop.add.delay(1, 2)
    assert declare.call_count == 1
    assert stored(shop, "add") == 0


@BROKERS
def test_the_reply_queue_is_declared_after_the_broker_has_closed_the_connections(prepare, rabbit):
    shop = prepare(rabbit=rabbit, backend="rpc://")
    shop.add.delay(1, 2)
    if rabbit:
        shop.rabbitmqctl("close_all_connections", "a restart")
    else:
        with Redis(port=shop.redis.port) as client:
            client.client_kill_filter(_type="normal")
    time.sleep(_VERIFIED_S)
    shop.add.delay(1, 2)
    assert stored(shop, "add") == 2


def test_a_connection_that_is_in_use_when_the_outbox_closes_is_closed_afterwards(prepare):
    app = prepare().app

    def close_outbox(connection, _wait):
        app.outbox.close()
        return connection

    assert not broker_of(app).call(close_outbox).connected


@pytest.mark.parametrize(("rabbit", "pool"), [*((False, pool) for pool in POOLS), (True, "prefork"), (True, "gevent")])
def test_tasks_that_use_the_broker_do_not_fill_the_pool(prepare, rabbit, pool):
    shop = prepare(rabbit=rabbit, backend=None, task_ignore_result=True)
    shop.worker("-P", pool)

    def send(first):
        shop.add.apply_async((1, 2), link=ordinary(shop, first))
        (shop.add.s(1, 2) | ordinary(shop, first + 1)).delay()
        chord([shop.add.s(1, 2), shop.add.s(3, 4)], ordinary(shop, first + 2)).delay()

    send(0)
    wait_until(lambda: len(ordinary_runs(shop)) == 3, 20, "the follow-on tasks run")
    # A message that is sent just as the broker goes silent can arrive beside its retry.
    wait_until(lambda: not stored(shop, "outbox.publish", state={"$ne": "done"}), what="the first are published")
    time.sleep(_VERIFIED_S)
    with frozen_broker(shop):
        for first in (3, 6, 9):
            send(first)
        wait_until(lambda: stored(shop, "outbox.publish") > 4, LATE_S, "the follow-on tasks are stored")
        run_durable(shop, 1)
        results = [shop.app.send_task("reporting", [1], durable=True) for _ in range(4)]
        results += [shop.app.send_task("calling", durable=True) for _ in range(4)]
        run_durable(shop, SILENT_S)
        assert_done_once(shop, results)
    wait_until(lambda: len(ordinary_runs(shop)) == 12, RETRIED_S, "the follow-on tasks run")
    assert ordinary_runs(shop) == Counter(range(12))
    wait_until(lambda: not stored(shop, "outbox.publish", state={"$ne": "done"}), RETRIED_S, "all are published")
    with shop.app.connection_for_write() as connection:
        assert waiting_in(connection.Producer(), "unused") == 8


@BROKERS
def test_ordinary_tasks_that_retry_or_continue_a_chain_do_not_fill_the_pool(prepare, rabbit):
    shop = prepare(rabbit=rabbit, backend=None, task_ignore_result=True)
    shop.worker()
    (shop.app.signature("early", [0, 2]) | ordinary(shop, 1)).delay()
    shop.app.send_task("retrying", [2])
    wait_until(lambda: "first try" in shop.notes() and ordinary_runs(shop), 20, "the ordinary tasks run")
    with frozen_broker(shop):
        run_durable(shop, 15)
        assert stored(shop, "outbox.publish") == 2
    wait_until(lambda: len(ordinary_runs(shop)) == 3, RETRIED_S, "the retry and the chain continue")
    assert ordinary_runs(shop) == Counter(range(3))


@pytest.mark.parametrize("pool", POOLS)
def test_results_are_stored_later_if_the_silent_redis_is_also_the_backend(prepare, pool):
    shop = prepare(task_track_started=True)
    worker = shop.worker("-P", pool, "-E")
    assert shop.add.delay(1, 2).get(timeout=20) == 3
    ordinary_results = [shop.app.send_task("early", [number, 1]) for number in range(4)]
    wait_until(lambda: len(ordinary_runs(shop)) >= 2, 15, "ordinary tasks run")
    with stopped(shop.redis.pid):
        progress = shop.app.send_task("reporting", [7], durable=True)
        parked = shop.app.send_task("parked", durable=True)
        large = shop.app.send_task("large", [2_000_000], durable=True)
        retried = shop.flaky.delay(2)
        failed = shop.flaky.delay(5)
        later_step = (shop.flaky.si(5) | shop.add.si(1, 2)).delay()
        run_durable(shop, SILENT_S)
        assert_done_once(shop, [progress, parked, large])
        wait_until(lambda: shop.notes().count("after_return") == 3, 30, "the retries end")
        worker.kill()
        erased = shop.app.outbox.find_tasks(progress.id).change("erase", by="ops", why="a request")
        assert (erased.settled, erased.failed) == (0, 1)
    shop.worker("-P", pool)
    pending = {"state": {"$ne": "done"}}
    wait_until(lambda: not stored(shop, "outbox.write_result", **pending), 120, "the results are written")
    assert (progress.state, progress.result) == ("SUCCESS", 7)
    assert (parked.state, parked.info) == ("PARKED", 2)
    assert len(large.result) == 2_000_000
    assert (retried.state, retried.result) == ("SUCCESS", [0, 1])
    assert (failed.state, type(failed.result)) == ("FAILURE", OSError)
    assert later_step.state == "FAILURE"
    assert [one.result for one in ordinary_results if shop.notes(one)][:2] == [0, 1]


def test_a_task_whose_own_code_needs_the_backend_waits_for_it(prepare):
    shop = prepare()
    shop.worker()
    with stopped(shop.redis.pid):
        result = shop.app.send_task("fanning", durable=True)
        time.sleep(SILENT_S)
    assert result.get(timeout=RETRIED_S) == "PENDING"
    wait_until(lambda: ordinary_runs(shop) == Counter([0, 1]), RETRIED_S, "both members run")


def test_a_stored_ordinary_call_keeps_its_headers_and_its_expiry_and_hides_its_secrets(prepare):
    shop = prepare(backend=None, task_ignore_result=True)
    shop.worker()
    with stopped(shop.redis.pid):
        assert_done_once(shop, [shop.app.send_task("mailing", durable=True)])
        calls = list(shop.app.outbox.find_tasks(name="outbox.publish"))
        assert len(calls) == 2
        assert not any("hunter2" in repr(shop.app.outbox.task(call.task_id)) for call in calls)
        time.sleep(2)
    wait_until(lambda: stored(shop, "outbox.publish", state="done") == 2, RETRIED_S, "both are published")
    wait_until(lambda: "mail to ann for request-1" in shop.notes(), 20, "the mail")
    assert "mail to late for request-1" not in shop.notes()


def test_a_tasks_own_producer_is_used(prepare):
    shop = prepare()
    shop.worker()
    shop.app.send_task("billing", durable=True).get(timeout=20)
    assert (shop.app.backend.client.llen("billing:charges"), shop.app.backend.client.llen("charges")) == (1, 0)


def test_results_are_stored_by_a_user_that_may_not_watch(prepare):
    shop = prepare()
    shop.worker()
    shop.app.backend.client.execute_command("ACL", "SETUSER", "default", "-watch")
    try:
        assert shop.add.delay(1, 2).get(timeout=20) == 3
    finally:
        shop.app.backend.client.execute_command("ACL", "SETUSER", "default", "+watch")
    assert stored(shop, "outbox.write_result") == 0


def test_results_are_stored_although_the_old_connections_never_answer_again(prepare):
    shop = prepare()
    with closing(Relay(shop.redis.port)) as relay:
        append(shop, f"app.conf.result_backend = {relay.url!r}\n")
        shop.worker()
        assert group(shop.sleep.si(0.5) for _ in range(2)).delay().get(timeout=20)
        relay.silence()
        with within(RETRIED_S, "the results"):
            assert group(shop.add.s(1, one) for one in range(6)).delay().get(timeout=RETRIED_S) == [1, 2, 3, 4, 5, 6]


def test_a_pause_of_two_seconds_defers_nothing(prepare):
    shop = prepare()
    shop.worker()
    send_ordinary(shop, [0])
    assert shop.add.delay(1, 2).get(timeout=20) == 3
    with stopped(shop.redis.pid):
        results = [shop.app.send_task("calling", durable=True), shop.add.delay(1, 2)]
        time.sleep(2)
    assert_done_once(shop, results)
    assert stored(shop, "outbox.publish") == stored(shop, "outbox.write_result") == 0


@BROKERS
@pytest.mark.parametrize("backend", ["redis", "rpc"])
def test_beat_sends_durable_entries_and_each_overdue_ordinary_one_once(prepare, rabbit, backend):
    shop = prepare(rabbit=rabbit, **({"backend": "rpc://"} if backend == "rpc" else {}))
    shop.app.outbox.ensure_schema()
    entries = {
        "durable": {"task": "add", "schedule": 0.5, "args": [1, 2]},
        "ordinary": {"task": "early", "schedule": 2, "args": [0]},
    }
    append(shop, f"app.conf.beat_schedule = {entries!r}\n")
    beat = shop.beat()
    wait_until(lambda: "ordinary (early)" in beat.log.read_text(), 20, "beat sends its entries")
    with frozen_broker(shop):
        end = time.monotonic() + SILENT_S
        while time.monotonic() < end:
            before = stored(shop, "add")
            wait_until(lambda before=before: stored(shop, "add") > before, LATE_S, "the next durable call")
        assert stored(shop, "outbox.publish") == 1
    assert "Message Error" not in beat.log.read_text()
    shop.worker()
    wait_until(lambda: stored(shop, "outbox.publish", state="done"), 20, "the overdue entry is published")
    runs = ordinary_runs(shop)[0]
    wait_until(lambda: ordinary_runs(shop)[0] > runs + 2, 20, "beat sends ordinary entries again")
    assert stored(shop, "outbox.publish") == 1


def test_beat_keeps_an_ordinary_call_while_mongodb_is_silent_too(prepare, mongo_server):
    shop = prepare()
    shop.app.outbox.ensure_schema()
    append(shop, "app.conf.beat_schedule = {'ordinary': {'task': 'early', 'schedule': 2, 'args': [0]}}\n")
    with ProxyThread() as thread, closing(Proxy(thread, lambda: urlsplit(mongo_server.url).port)) as proxy:
        shop.environment["OUTBOX_MONGO_URL"] = f"mongodb://{proxy.address}/?directConnection=true"
        beat = shop.beat()
        wait_until(lambda: "ordinary (early)" in beat.log.read_text(), 20, "beat sends its entry")
        with frozen_broker(shop):
            with proxy.hanging():
                wait_until(lambda: "neither the broker nor MongoDB" in beat.log.read_text(), 90, "both time out")
            wait_until(lambda: stored(shop, "outbox.publish"), 40, "the call is stored")
    assert "Message Error" not in beat.log.read_text()


def test_a_canvas_keeps_the_eta_of_an_ordinary_member_that_is_stored(prepare):
    shop = prepare(backend=None, task_ignore_result=True)
    with frozen_broker(shop):
        sent_at = time.monotonic()
        group(shop.add.s(1, 2), ordinary(shop, 0).set(countdown=20)).delay()
        time.sleep(15)
    assert stored(shop, "outbox.publish") == 1
    shop.worker()
    wait_until(lambda: ordinary_runs(shop), 40, "the ordinary member runs")
    assert 19 < time.monotonic() - sent_at < 35


def test_a_stored_call_outlasts_a_memory_alarm_of_rabbitmq(prepare):
    shop = prepare(rabbit=True, backend=None, task_ignore_result=True)
    shop.worker()
    shop.rabbitmqctl("set_vm_memory_high_watermark", "0")
    for number in range(4):
        padded = ordinary(shop, number).set(headers={"padding": "x" * 100_000})
        shop.add.apply_async((1, 2), link=padded)
    run_durable(shop, SILENT_S)
    assert stored(shop, "outbox.publish", state="done") == 0
    shop.rabbitmqctl("set_vm_memory_high_watermark", "0.6")
    wait_until(lambda: len(ordinary_runs(shop)) == 4, RETRIED_S, "the follow-on tasks run")
