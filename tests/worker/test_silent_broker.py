"""Workers with Celery's default settings, judged while their broker neither answers nor closes its connections."""

import time
from collections import Counter
from contextlib import ExitStack, closing
from urllib.parse import urlsplit

import pytest
import redis

from outbox_core.dev import EmbeddedRedis
from tests.acceptance.processes import stopped
from tests.deploy.relay import Relay
from tests.waiting import wait_until
from tests.worker.silent_broker import (
    ORDINARY,
    POOLS,
    SILENT,
    SILENT_S,
    append,
    assert_burst_starts,
    assert_sigterm_ends,
    listening,
    ordinary_runs,
    run_durable,
    send_ordinary,
    start_worker,
)

pytestmark = [pytest.mark.long, pytest.mark.promise("C03")]


@pytest.fixture
def prepare(deploy):
    def prepare(**conf):
        shop = deploy(backend=None, task_ignore_result=True, **conf)
        shop.use_default_limits()
        append(shop, ORDINARY)
        return shop

    return prepare


def assert_ordinary_ran_once(shop, count):
    wait_until(lambda: len(ordinary_runs(shop)) == count, 60, "the ordinary tasks")
    with redis.Redis.from_url(shop.redis.url) as client:
        wait_until(lambda: not client.hlen("unacked"), 10, "their acknowledgements")
    assert ordinary_runs(shop) == Counter(range(count))


@pytest.mark.parametrize("events", [[], ["-E"]], ids=["quiet", "events"])
@pytest.mark.parametrize("pool", POOLS)
def test_durable_tasks_continue_while_redis_is_frozen_and_ordinary_ones_run_once(prepare, pool, events):
    shop = prepare()
    worker = shop.worker("-P", pool, *events)
    send_ordinary(shop, range(24), 0.3)
    wait_until(lambda: len(ordinary_runs(shop)) > 2, 15, "ordinary tasks run")
    with stopped(shop.redis.pid):
        run_durable(shop, SILENT_S)
    send_ordinary(shop, range(24, 30))
    assert_ordinary_ran_once(shop, 30)
    assert shop.app.control.ping(timeout=10, limit=1)
    assert worker.log.read_text().count(SILENT) == 1
    assert "Connection to broker lost" not in worker.log.read_text()


@pytest.mark.parametrize("pool", POOLS)
def test_sigterm_ends_a_worker_while_redis_is_frozen(prepare, pool):
    shop = prepare()
    worker = shop.worker("-P", pool, "-E")
    shop.app.send_task("early", [0], countdown=3000)  # The worker holds it unacknowledged.
    result = shop.sleep.delay(5)
    wait_until(lambda: "task_prerun" in shop.notes(result), 15, "the task starts")
    with stopped(shop.redis.pid):
        assert_sigterm_ends(worker)
    assert shop.row(result)["state"] == "done"


@pytest.mark.parametrize("pool", POOLS)
def test_a_worker_recovers_although_its_old_connections_never_answer_again(prepare, pool):
    shop = prepare()
    with closing(Relay(shop.redis.port)) as relay:
        append(shop, f"app.conf.broker_url = {relay.url!r}\n")
        worker = shop.worker("-P", pool, "-E")
        wait_until(lambda: shop.app.control.ping(timeout=2, limit=1), 20, "remote control")
        relay.silence()
        with stopped(shop.redis.pid):
            run_durable(shop, SILENT_S)
        run_durable(shop, 3)  # Redis ends the request for a message that it still holds for a dead connection.
        send_ordinary(shop, range(6))
        assert_ordinary_ran_once(shop, 6)
        assert worker.poll() is None


def test_acknowledgements_are_sent_although_the_connections_were_closed_during_the_silence(prepare):
    shop = prepare()
    with closing(Relay(shop.redis.port)) as relay:
        append(shop, f"app.conf.broker_url = {relay.url!r}\n")
        worker = shop.worker()
        send_ordinary(shop, range(2), 3)
        wait_until(lambda: len(ordinary_runs(shop)) == 2, 15, "ordinary tasks run")
        with stopped(shop.redis.pid):
            run_durable(shop, 8)
            relay.disconnect()
            run_durable(shop, 8)
        send_ordinary(shop, range(2, 6))
        assert_ordinary_ran_once(shop, 6)
        assert worker.poll() is None


@pytest.mark.parametrize(("pause_s", "options"), [(2, {}), (7, {"socket_timeout": 20})], ids=["default", "own"])
def test_a_pause_within_the_timeout_disturbs_nothing(prepare, pause_s, options):
    shop = prepare(broker_transport_options=options)
    worker = shop.worker("-E")
    send_ordinary(shop, range(40), 0.05)
    wait_until(lambda: ordinary_runs(shop), 15, "ordinary tasks run")
    with stopped(shop.redis.pid):
        time.sleep(pause_s)
    assert_ordinary_ran_once(shop, 40)
    assert SILENT not in worker.log.read_text()
    assert "Connection to broker lost" not in worker.log.read_text()


@pytest.mark.parametrize("then", ["recovery", "sigterm"])
@pytest.mark.parametrize("since", ["launch", "mingle"])
@pytest.mark.parametrize("pool", POOLS)
def test_a_starting_worker_runs_durable_tasks_while_redis_is_frozen(prepare, pool, since, then):
    shop = prepare()
    with ExitStack() as silence:
        worker = start_worker(shop, pool, since, lambda: silence.enter_context(stopped(shop.redis.pid)))
        run_durable(shop, 8)
        if then == "sigterm":
            assert_sigterm_ends(worker)
            return
    send_ordinary(shop, range(6))
    assert_ordinary_ran_once(shop, 6)
    wait_until(lambda: shop.app.control.ping(timeout=2, limit=1), 20, "remote control")


@pytest.mark.parametrize("pool", POOLS)
def test_with_several_urls_and_no_timeout_a_worker_stays_with_its_senders(prepare, pool):
    shop = prepare()
    with EmbeddedRedis(shop.folder / "second") as second:
        append(shop, f"app.conf.broker_url = {[shop.redis.url, second.url]!r}\n")
        shop.worker("-P", pool, "-E")
        with stopped(shop.redis.pid):
            run_durable(shop, SILENT_S)
        send_ordinary(shop, range(6))
        assert_ordinary_ran_once(shop, 6)


@pytest.mark.parametrize("pool", POOLS)
def test_with_several_urls_and_a_timeout_a_worker_uses_the_next_one(prepare, pool):
    shop = prepare(broker_transport_options={"socket_timeout": 3})
    with EmbeddedRedis(shop.folder / "first") as first:
        append(shop, f"app.conf.broker_url = {[first.url, shop.redis.url]!r}\n")
        shop.worker("-P", pool, "-E")
        with stopped(first.pid):
            with stopped(shop.redis.pid):
                run_durable(shop, SILENT_S)
            send_ordinary(shop, range(6))
            assert_ordinary_ran_once(shop, 6)
            wait_until(lambda: shop.app.control.ping(timeout=2, limit=1), 20, "remote control")


def test_two_workers_both_take_calls_while_redis_is_frozen(prepare):
    shop = prepare()
    for name in ("first", "second"):
        shop.worker("-n", name)
    run_durable(shop, 3)
    with stopped(shop.redis.pid):
        assert_burst_starts(shop)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_events_and_remote_control_continue_after_redis_has_restarted(prepare, pool):
    shop = prepare()
    worker = shop.worker("-P", pool, "-E")
    shop.redis.kill()
    run_durable(shop, 6)
    shop.redis.start()
    wait_until(lambda: shop.app.control.ping(timeout=2, limit=1), 60, "remote control")
    with listening(shop) as events:
        send_ordinary(shop, range(4))
        wait_until(lambda: events().count("task-succeeded") >= 4, 20, "the tasks' events")
        wait_until(lambda: "worker-heartbeat" in events(), 20, "a heartbeat")
    assert_ordinary_ran_once(shop, 4)
    assert "Traceback" not in worker.log.read_text().rpartition("Connected to")[2]


ASKING = """
import threading
from celery import signals

@signals.worker_ready.connect
def ask_later(sender, **_):
    def ask():
        time.sleep(2)
        for _ in range(2):
            shop.note(app.tasks["early"], f"unconsumed {list(sender.outbox_service.unconsumed(['other']))}")

    threading.Thread(target=ask, daemon=True).start()
"""


def test_the_periodic_search_for_queues_without_workers_gives_up_on_a_silent_broker(prepare):
    shop = prepare()
    append(shop, ASKING)
    shop.worker()
    with stopped(shop.redis.pid):
        wait_until(lambda: shop.notes().count("unconsumed []") == 2, 10, "both questions end")


DELAYED_LOOP = """
from celery.worker.control import control_command

@control_command()
def delay_loop(state):
    time.sleep(5)

@app.task(name="brief", bind=True)
def brief(self, size):
    shop.note(self, "started")
    time.sleep(1.5)
    return "x" * size
"""


@pytest.mark.parametrize("size", [1, 500_000])
@pytest.mark.parametrize("limit", ["time_limit", "soft_time_limit"])
def test_a_result_that_has_arrived_is_read_before_its_time_limit_is_applied(deploy, limit, size):
    shop = deploy(**{f"task_{limit}": 3})
    shop.use_default_limits()
    append(shop, ORDINARY + DELAYED_LOOP + "app.task(brief.run.__func__, name='plain', base=Task, bind=True)\n")
    worker = shop.worker()
    results = [shop.app.send_task(name, [size]) for name in ("brief", "plain")]
    wait_until(lambda: shop.notes().count("started") == 2, 15, "the tasks start")
    shop.app.control.broadcast("delay_loop")
    time.sleep(6)
    assert shop.app.control.ping(timeout=10, limit=1)
    assert "time limit" not in worker.log.read_text()
    assert [len(one.get(timeout=10)) for one in results] == [size, size]
    assert shop.notes().count("started") == 2


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_worker_continues_while_rabbitmq_holds_its_previous_connections(prepare, pool):
    shop = prepare(rabbit=True, control_queue_exclusive=True)
    with closing(Relay(urlsplit(shop.app.conf.broker_url).port)) as relay:
        append(shop, f"app.conf.broker_url = 'amqp://{relay.address}//'\n")
        worker = shop.worker("-P", pool)
        wait_until(lambda: shop.app.control.ping(timeout=2, limit=1), 20, "remote control")
        run_durable(shop, 2)
        relay.silence()
        relay.disconnect(only_clients=True)
        wait_until(lambda: "RabbitMQ still holds" in worker.log.read_text(), 30, "the locked queue")
        send_ordinary(shop, range(20))
        run_durable(shop, 7)
        assert len(ordinary_runs(shop)) >= 12  # RabbitMQ gives the previous connection up to its prefetch count of 8.
        refusals = "".join(log.read_text() for log in (shop.folder / "rabbit").rglob("*.log"))
        assert "locked queue 'outbox.workers" not in refusals
        assert "locked queue 'celery@" in refusals
        relay.disconnect_silenced()
        wait_until(lambda: ordinary_runs(shop) == Counter(range(20)), 20, "each ordinary task has run once")
        wait_until(lambda: shop.app.control.ping(timeout=2, limit=1), 20, "remote control")
        assert worker.poll() is None
