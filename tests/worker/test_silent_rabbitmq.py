"""Workers with Celery's default settings, judged while RabbitMQ neither answers nor closes its connections."""

import os
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing
from urllib.parse import urlsplit

import pytest

from outbox_core.common.ids import task_bot_id
from tests.deploy.relay import Relay
from tests.tasks.deployment import deployment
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

HEARTBEAT_S = int(os.environ.get("OUTBOX_TEST_HEARTBEAT_S", "4"))
LOST = "Connection to broker lost"
CONFIRM = {"broker_transport_options": {"confirm_publish": True}}
LARGE_EVENTS = """
from celery import signals

@signals.worker_ready.connect
def send_large_events(sender, **_):
    timer = sender.timer.call_repeatedly(0.2, lambda: sender.event_dispatcher.send("worker-filler", text="x" * 500_000))
    sender.timer.call_after(14, timer.cancel)
"""
SLOW_COMMANDS = """
from celery.worker.control import control_command

@control_command()
def slow(state, add_queue=False):
    shop.note(app.tasks["early"], "command")
    time.sleep(1)
    if add_queue:
        state.consumer.call_soon(state.consumer.add_task_queue, "added")
    return "x" * 10_000_000
"""
CALLS_TOGETHER = """
import threading
together = threading.Barrier(3)

@app.task(name="call_together")
def call_together(number):
    if number < together.parties:
        together.wait()  # Each call opens a connection, so idle ones remain when one has been found silent.
    app.tasks["early"].delay(number)
"""
ASK_WHEN_TOLD = """
import os, sys, time
if sys.argv[1] == "gevent":
    from gevent import monkey
    monkey.patch_all()
from outbox_core.worker.celery.broker import bounded_connection
from tasks import app

channel = bounded_connection(app).default_channel
print("connected")
while not os.path.exists("told"):
    time.sleep(0.05)
try:
    channel.basic_qos(0, 0, False)
except TimeoutError:
    print("no reply")
"""
QOS_BYTES = 19
"""The size of the request that `basic_qos` sends. Its reply has 12 bytes."""


@pytest.fixture(scope="module")
def rabbit_url(tmp_path_factory, mongo_server):
    with deployment(tmp_path_factory.mktemp("rabbit"), mongo_server, rabbit=True) as owner:
        yield owner.app.conf.broker_url


@pytest.fixture
def prepare(deploy, rabbit_url, tmp_path):
    """Return a deployment with its own queue and exchanges, and the relay through which its workers reach RabbitMQ."""
    with ExitStack() as stack:

        def prepare(**conf):
            names = ("task_default_queue", "control_exchange", "event_exchange")
            conf |= {name: f"{tmp_path.name}.{name}" for name in names}
            shop = deploy(broker=rabbit_url, backend=None, task_ignore_result=True, **conf)
            shop.use_default_limits()
            relay = stack.enter_context(closing(Relay(urlsplit(rabbit_url).port)))
            append(shop, f"{ORDINARY}\napp.conf.broker_url = 'amqp://{relay.address}//'\n")
            return shop, relay

        yield prepare


def assert_recovers(shop, worker, numbers):
    send_ordinary(shop, numbers)
    wait_until(lambda: set(numbers) <= set(ordinary_runs(shop)), 60, "the ordinary tasks")
    wait_until(lambda: shop.app.control.ping(timeout=2, limit=1), 60, "remote control")
    with listening(shop) as events:
        wait_until(lambda: "worker-heartbeat" in events(), 30, "a heartbeat")
    assert worker.poll() is None


@pytest.mark.parametrize("events", [[], ["-E"]], ids=["quiet", "events"])
@pytest.mark.parametrize("pool", POOLS)
def test_durable_tasks_continue_and_ordinary_ones_run_once(prepare, pool, events):
    shop, relay = prepare()
    worker = shop.worker("-P", pool, *events)
    shop.app.send_task("early", [24], countdown=6)  # The worker lowers its prefetch count when it is due.
    send_ordinary(shop, range(24), 0.3)
    wait_until(lambda: len(ordinary_runs(shop)) > 2, 15, "ordinary tasks run")
    with relay.paused():
        run_durable(shop, SILENT_S)
    assert_recovers(shop, worker, range(25, 30))
    assert ordinary_runs(shop) == Counter(range(30))
    assert LOST not in worker.log.read_text()


@pytest.mark.parametrize("events", [[], ["-E"]], ids=["quiet", "events"])
@pytest.mark.parametrize("pool", POOLS)
def test_durable_tasks_continue_beyond_the_heartbeat_timeout(prepare, pool, events):
    shop, relay = prepare(broker_heartbeat=HEARTBEAT_S)
    worker = shop.worker("-P", pool, *events)
    with relay.paused():
        run_durable(shop, 2.5 * min(HEARTBEAT_S, 60) + 15)  # RabbitMQ agrees to at most 60 s.
        assert LOST in worker.log.read_text()
    assert_recovers(shop, worker, range(6))


@pytest.mark.parametrize("cause", ["confirm_publish", "full buffers"])
@pytest.mark.parametrize("pool", POOLS)
def test_events_that_cannot_be_published_delay_nothing(prepare, pool, cause):
    shop, relay = prepare(**(CONFIRM if cause == "confirm_publish" else {}))
    if cause == "full buffers":
        append(shop, LARGE_EVENTS)
    worker = shop.worker("-P", pool, "-E")
    with relay.paused():
        run_durable(shop, SILENT_S)
        assert SILENT in worker.log.read_text()
    assert_recovers(shop, worker, range(6))
    assert LOST not in worker.log.read_text()


@pytest.mark.parametrize("add_queue", [False, True], ids=["reply", "declaration"])
def test_remote_control_does_not_stop_durable_tasks(prepare, add_queue):
    shop, relay = prepare(**CONFIRM)
    append(shop, SLOW_COMMANDS)
    worker = shop.worker()
    shop.app.control.broadcast("slow", {"add_queue": add_queue}, reply=True, timeout=0.1)
    wait_until(lambda: "command" in shop.notes(), 10, "the command")
    with relay.paused():
        run_durable(shop, SILENT_S)
    assert_recovers(shop, worker, range(6))


def test_a_message_that_has_partly_arrived_does_not_stop_durable_tasks(prepare):
    shop, relay = prepare()
    worker = shop.worker("--without-gossip", "--without-heartbeat")
    with relay.paused(after_bytes=50_000):
        shop.app.send_task("early", [0], headers={"filler": "x" * 100_000})
        run_durable(shop, SILENT_S)
        assert not ordinary_runs(shop)
    wait_until(lambda: ordinary_runs(shop), 10, "the ordinary task")
    assert LOST not in worker.log.read_text()


@pytest.mark.parametrize("conf", [{}, CONFIRM], ids=["default", "confirm_publish"])
@pytest.mark.parametrize("pool", POOLS)
def test_sigterm_ends_a_worker(prepare, pool, conf):
    shop, relay = prepare(**conf)
    worker = shop.worker("-P", pool, "-E")
    result = shop.sleep.delay(5)
    wait_until(lambda: "task_prerun" in shop.notes(result), 15, "the task starts")
    with relay.paused():
        assert_sigterm_ends(worker)
    assert shop.row(result)["state"] == "done"


@pytest.mark.parametrize("then", ["recovery", "sigterm"])
@pytest.mark.parametrize("since", ["launch", "mingle"])
@pytest.mark.parametrize("pool", POOLS)
def test_a_starting_worker_runs_durable_tasks(prepare, pool, since, then):
    shop, relay = prepare()
    with ExitStack() as silence:
        worker = start_worker(shop, pool, since, lambda: silence.enter_context(relay.paused()))
        run_durable(shop, 8)
        if then == "sigterm":
            assert_sigterm_ends(worker)
            return
    assert_recovers(shop, worker, range(6))


DELAYED_CONSUME = """
import amqp

consume = amqp.Channel.basic_consume
delayed = []

def delay_once(self, queue="", *args, **options):
    if queue.startswith("celery@") == %r and queue.endswith("pidbox") and not delayed:
        delayed.append(queue)
        time.sleep(4)
    return consume(self, queue, *args, **options)

amqp.Channel.basic_consume = delay_once
"""


@pytest.mark.parametrize(("pool", "step"), [("prefork", "mingle"), ("prefork", "control"), ("gevent", "control")])
def test_a_worker_continues_if_a_temporary_queue_expires_before_it_is_consumed(prepare, pool, step):
    shop, _ = prepare(control_queue_expires=2)
    append(shop, DELAYED_CONSUME % (step == "control"))
    worker = shop.celery("worker", "-lINFO", "-c2", "-P", pool, ready=" ready.")
    wait_until(lambda: "NOT_FOUND" in worker.log.read_text(), 15, "the queue has expired")
    assert_recovers(shop, worker, range(6))


def test_two_workers_both_take_calls_without_their_messages_to_each_other(prepare):
    shop, relay = prepare()
    for name in ("first", "second"):
        shop.worker("-n", name)
    run_durable(shop, 3)
    with relay.paused():
        assert_burst_starts(shop)


def test_a_pause_of_two_seconds_disturbs_nothing(prepare):
    shop, relay = prepare(**CONFIRM)
    worker = shop.worker("-E")
    with listening(shop) as events:
        send_ordinary(shop, range(40), 0.05)
        wait_until(lambda: ordinary_runs(shop), 15, "ordinary tasks run")
        with relay.paused():
            time.sleep(2)
        wait_until(lambda: events().count("task-succeeded") == 40, 20, "every event")
        assert_sigterm_ends(worker)
        wait_until(lambda: "worker-offline" in events(), 10, "the last event")
    assert ordinary_runs(shop) == Counter(range(40))
    assert SILENT not in worker.log.read_text()
    assert LOST not in worker.log.read_text()


def test_a_gevent_worker_publishes_again_although_its_old_connections_stay_silent(prepare):
    shop, relay = prepare(broker_heartbeat=HEARTBEAT_S)
    append(shop, CALLS_TOGETHER)
    shop.worker("-P", "gevent", "-c4", "--without-gossip")
    for number in range(3):
        shop.app.send_task("call_together", [number], durable=True)
    wait_until(lambda: len(ordinary_runs(shop)) == 3, 30, "the first calls")
    relay.silence()
    shop.app.send_task("call_together", [3], durable=True)
    published = {"bot_id": task_bot_id("outbox.publish"), "state": "done"}
    wait_until(lambda: shop.database["trigger_effects"].find_one(published), 60, "the stored call is published")


@pytest.mark.parametrize(
    ("library", "after_bytes"), [("gevent", 0), ("threads", QOS_BYTES + 9)], ids=["gevent", "within a frame"]
)
def test_a_bounded_connection_stops_waiting_for_a_reply(prepare, library, after_bytes):
    shop, relay = prepare()
    (shop.folder / "ask.py").write_text(ASK_WHEN_TOLD)
    asking = shop.start([sys.executable, "-u", "ask.py", library], ready="connected")
    with relay.paused(after_bytes):
        (shop.folder / "told").touch()
        wait_until(lambda: "no reply" in asking.log.read_text(), 30, "the timeout")
