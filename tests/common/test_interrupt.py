"""The timer that ends bots: whatever they are doing, never later, and without harm to the store's connections."""

from __future__ import annotations

import contextlib
import signal
import socket
import sys
import threading
import time
import uuid
from contextvars import copy_context
from datetime import timedelta
from typing import TYPE_CHECKING, Any
from unittest import mock

import pymongo
import pytest
from billiard.pool import soft_timeout_sighandler
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.saferepr import saferepr
from kombu.serialization import dumps
from pymongo import _csot

from outbox_core.common.background import result_within
from outbox_core.common.limits import Limits
from outbox_core.common.system import SignalInterrupt, SystemClock, SystemEntropy
from outbox_core.engine.model.hints import Hints
from outbox_core.engine.mongo.client import connect, may_interrupt
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.store.store import Store
from outbox_core.errors import BotOverstayedError
from outbox_core.events.append import append_events
from outbox_core.schema.steps import MongoSchema
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.examples import new_event, subscription
from tests.harness.surroundings import KnownBots, new_runtime
from tests.waiting import awake

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.dev import EmbeddedMongo
    from outbox_core.engine.store.store import Tenant
    from outbox_core.subscriptions.bots import Run
    from outbox_core.subscriptions.runtime import Runtime

LIMIT = timedelta(milliseconds=300)


def spin() -> None:
    while True:
        pass


def sleep() -> None:
    time.sleep(30)


def wait_on_a_socket() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.recv(1)


def wait_on_a_lock() -> None:
    threading.Event().wait(30)


def swallow_every_exception() -> None:
    while True:
        with contextlib.suppress(Exception):
            time.sleep(30)


@pytest.fixture
def alarms() -> Iterator[list[int]]:
    """A handler of somebody else's, and what reached it."""
    heard: list[int] = []
    timer = signal.setitimer(signal.ITIMER_REAL, 0)
    before = signal.signal(signal.SIGALRM, lambda number, _: heard.append(number))
    try:
        yield heard
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        signal.setitimer(signal.ITIMER_REAL, *timer)


@pytest.mark.long
@pytest.mark.promise("E32")
@pytest.mark.parametrize("busy", [spin, sleep, wait_on_a_socket, wait_on_a_lock, swallow_every_exception])
def test_code_that_exceeds_its_time_limit_is_interrupted_whatever_it_does(busy: Callable[[], None]) -> None:
    began = time.monotonic()
    overstayed = pytest.raises(BotOverstayedError, match=r"^timed out after 0\.3s$")
    with awake() as seconds:
        with overstayed, SignalInterrupt().limit(LIMIT):
            busy()
        assert seconds() < 3
    assert time.monotonic() - began > 0.25


@pytest.mark.long
@pytest.mark.promise("E32")
def test_nothing_is_raised_after_the_block_and_what_was_set_before_is_put_back(alarms: list[int]) -> None:
    mine = signal.getsignal(signal.SIGALRM)
    signal.setitimer(signal.ITIMER_REAL, 0.6, 7)
    with SignalInterrupt().limit(timedelta(milliseconds=200)):
        pass
    assert signal.getsignal(signal.SIGALRM) is mine
    left, interval = signal.getitimer(signal.ITIMER_REAL)
    assert 0 < left <= 0.6
    assert interval == pytest.approx(7)
    time.sleep(0.8)
    assert alarms == [signal.SIGALRM]


@pytest.mark.long
@pytest.mark.promise("E32")
def test_an_alarm_that_comes_as_the_block_ends_is_either_raised_within_it_or_not_at_all(alarms: list[int]) -> None:
    """Thousands of blocks as long as their limit: the timer never outlives one."""
    outcomes = {True: 0, False: 0}
    interrupt = SignalInterrupt()
    for step in range(4_000):
        duration = 0.000_02 + (step % 100) * 0.000_001
        overstayed = False
        try:
            with interrupt.limit(timedelta(seconds=duration)):
                until = time.perf_counter() + 0.000_05
                while time.perf_counter() < until:
                    pass
        except BotOverstayedError:
            overstayed = True
        outcomes[overstayed] += 1
        assert signal.getitimer(signal.ITIMER_REAL) == (0.0, 0.0)
    assert outcomes[True] > 100, outcomes
    assert alarms == []


@pytest.mark.promise("E32")
def test_in_a_thread_that_is_not_the_main_one_the_block_does_nothing() -> None:
    ended: list[str] = []

    def work() -> None:
        with SignalInterrupt().limit(timedelta(milliseconds=10)):
            time.sleep(0.1)
        ended.append("by itself")

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert ended == ["by itself"]


@pytest.mark.promise("E32")
@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
def test_an_interrupt_of_the_process_passes(error: type[BaseException], alarms: list[int]) -> None:
    with pytest.raises(error), SignalInterrupt().limit(timedelta(minutes=10)):
        raise error
    assert signal.getitimer(signal.ITIMER_REAL) == (0.0, 0.0)
    assert alarms == []


class Deployment:
    """One tenant on a real database, worked in the test's main thread as a prefork child does."""

    def __init__(self, mongo: EmbeddedMongo, database: str, **limits: Any) -> None:
        self.limits = Limits(**{"effect_time_limit": LIMIT, "transactional_time_limit": LIMIT, **limits})
        clock, entropy = SystemClock(), SystemEntropy()
        self.database = connect(mongo.url, database, self.limits)
        store = Store(self.database, self.limits, clock, entropy)
        store.part(MongoSchema).ensure_schema()
        self.tenant: Tenant = store.tenant("acme")
        self.surroundings: dict[str, Any] = {
            "clock": clock,
            "entropy": entropy,
            "hints": Hints(),
            "limits": self.limits,
        }

    def runtime(self, *bots: Bot) -> Runtime:
        return new_runtime(
            **self.surroundings,
            bots=KnownBots({bot.bot_id: bot for bot in bots}),
            interrupt=SignalInterrupt(may_interrupt),
        )

    def owe(self, runtime: Runtime, bot_id: str, *event_ids: str) -> None:
        add_subscription(self.tenant, subscription(bot_id, bot_id=bot_id))
        append_events(self.tenant, runtime, [new_event(event_id) for event_id in event_ids])
        drain_tenant(self.tenant, runtime)

    def rows(self) -> list[dict[str, Any]]:
        return list(self.database["trigger_effects"].find().sort("_id", 1))

    def make_due(self) -> None:
        """Let the backoff pass."""
        self.database["trigger_effects"].update_many({"state": "pending"}, [{"$set": {"not_before": "$$NOW"}}])


@pytest.fixture
def deployment(mongo_server: EmbeddedMongo, database_name: str) -> Iterator[Deployment]:
    made = Deployment(mongo_server, database_name)
    yield made
    made.database.client.drop_database(database_name)
    made.database.client.close()


@pytest.mark.long
@pytest.mark.promise("E32")
def test_a_bot_that_never_returns_spends_its_attempts_and_is_dead_lettered_while_others_run(
    deployment: Deployment,
) -> None:
    ran: list[str] = []

    def bot(run: Run) -> None:
        ran.append(run.event.event_id)
        if run.event.event_id == "a":
            swallow_every_exception()

    runtime = deployment.runtime(Bot(bot_id="bot", function=bot))
    deployment.owe(runtime, "bot", "a", "b")
    for attempt in range(1, deployment.limits.max_effect_attempts + 1):
        run_slice(deployment.tenant, runtime)
        overstaying, other = deployment.rows()
        assert (overstaying["attempts"], overstaying["state"]) == (attempt, "failed" if attempt == 5 else "pending")
        assert overstaying["last_error"] == "timed out after 0.3s"
        assert (other["state"], other["attempts"]) == ("done", 0)
        deployment.make_due()
    run_slice(deployment.tenant, runtime)
    assert sorted(ran) == ["a"] * 5 + ["b"]
    record = deployment.tenant.part(MongoAdministeredEffects).get(deployment.rows()[0]["_id"])["run"]
    assert record["error"] == "timed out after 0.3s"


@pytest.mark.long
@pytest.mark.promise("E32", "E37")
@pytest.mark.parametrize("where", ["between its writes", "inside the driver", "waiting for the server"])
def test_a_transactional_bot_that_exceeds_its_time_limit_leaves_nothing_and_no_broken_connection(
    deployment: Deployment, where: str
) -> None:
    overstay = [True]

    def bot(run: Run) -> str:
        transaction = run.transaction
        assert transaction is not None
        written, session = transaction.database["written"], transaction.session
        written.insert_one({"effect": run.effect_id}, session=session)
        transaction.append(type="follow-up")
        if overstay[0]:
            if where == "between its writes":
                spin()
            while where == "inside the driver":
                written.find_one({}, session=session)
            list(written.find({"$where": "sleep(20000) || true"}, session=session))
        return "done"

    deployment.database["written"].insert_one({"stands": "before"})
    runtime = deployment.runtime(Bot(bot_id="bot", function=bot, transactional=True))
    deployment.owe(runtime, "bot", "a", "b")
    run_slice(deployment.tenant, runtime)
    assert [(row["state"], row["attempts"]) for row in deployment.rows()] == [("pending", 1)] * 2
    assert {row["last_error"] for row in deployment.rows()} == {"timed out after 0.3s"}
    assert deployment.database["written"].count_documents({"effect": {"$exists": True}}) == 0
    overstay[0] = False
    deployment.make_due()
    for _ in range(3):  # On the same connections; the first may find the old transactions' locks going.
        run_slice(deployment.tenant, runtime)
        deployment.make_due()
    assert [(row["state"], row["attempts"]) for row in deployment.rows()] == [("done", 1)] * 2
    assert deployment.database["written"].count_documents({"effect": {"$exists": True}}) == 2
    assert deployment.database["board_events"].count_documents({"type": "follow-up"}) == 2


# Hypothesis, where another test of the process uses it, listens to the collector: an interrupt there comes again later.
@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.promise("E32")
def test_answers_are_never_mixed_up_after_hundreds_of_interrupts_in_the_driver(deployment: Deployment) -> None:
    numbers = deployment.database["numbers"]
    numbers.insert_many([{"_id": number, "text": f"text {number}"} for number in range(200)])
    interrupt, interrupted = SignalInterrupt(may_interrupt), 0
    for step in range(300):
        try:
            with interrupt.limit(timedelta(milliseconds=0.5 + step % 30 / 10)):
                while True:
                    for number in range(200):
                        found = numbers.find_one({"_id": number})
                        assert found == {"_id": number, "text": f"text {number}"}
        except BotOverstayedError:
            interrupted += 1
    assert interrupted == 300
    assert [document["_id"] for document in numbers.find().sort("_id", 1)] == list(range(200))


@pytest.mark.promise("E32")
def test_a_timeout_between_sending_a_command_and_reading_its_reply_is_deferred(mongo_harness):
    numbers = mongo_harness.database["numbers"]
    numbers.insert_many([{"_id": 1}, {"_id": 2}])
    signalled = []

    def signal_after_send(frame, event, _result):
        if event == "return" and frame.f_code.co_name == "send_message" and not signalled:
            signalled.append(frame.f_globals["__name__"])
            try:
                # Deliver the alarm as the interpreter would, in the frame that has sent the command.
                with mock.patch("signal.setitimer") as rearm:
                    signal.getsignal(signal.SIGALRM)(signal.SIGALRM, frame)
            except BotOverstayedError:
                pytest.fail("interrupted with a reply unread")
            rearm.assert_called_once()

    with SignalInterrupt(may_interrupt).limit(timedelta(minutes=10)):
        sys.setprofile(signal_after_send)
        try:
            assert numbers.find_one({"_id": 1}) == {"_id": 1}
        finally:
            sys.setprofile(None)
        with pytest.raises(BotOverstayedError):
            signal.raise_signal(signal.SIGALRM)
    assert signalled == ["pymongo.synchronous.pool"]
    assert numbers.find_one({"_id": 2}) == {"_id": 2}


def test_an_inner_limit_repeats_while_an_outer_soft_limit_fires_once(alarms):
    interrupt = SignalInterrupt()
    caught = []
    with interrupt.limit(None, (timedelta(seconds=0.05), KeyError)):  # noqa: SIM117 - the blocks nest
        with interrupt.repeating(timedelta(seconds=0.1), IndexError):
            while len(caught) < 3:
                try:
                    sleep()
                except LookupError as error:
                    caught.append(type(error))
    assert caught == [KeyError, IndexError, IndexError]
    assert (signal.getitimer(signal.ITIMER_REAL), alarms) == ((0.0, 0.0), [])


def test_a_pools_limit_that_a_finalizer_discards_is_raised_again(alarms):
    class Interrupted:
        def __del__(self):
            raise KeyError

    hook, handler = sys.unraisablehook, signal.getsignal(signal.SIGALRM)
    with SignalInterrupt().relaying(KeyError):
        assert signal.getsignal(signal.SIGALRM) is handler
        with pytest.raises(KeyError):
            (Interrupted() and None, sleep())
    assert (sys.unraisablehook, signal.getsignal(signal.SIGALRM), alarms) == (hook, handler, [])


def use_a_timeout():
    with pymongo.timeout(5):
        pass


@pytest.mark.promise("T31")
@pytest.mark.parametrize(
    ("where", "call"),
    [
        ("_TimeoutContext.__exit__", use_a_timeout),
        ("UUID.__repr__", lambda: saferepr([uuid.uuid4()])),
        ("JSONEncoder.default", lambda: dumps(uuid.uuid4(), "json")),
        ("Event.wait", lambda: result_within(5, "test", int)),
    ],
)
def test_a_pools_limit_is_deferred_where_it_would_be_lost_or_leave_a_deadline(alarms, request, where, call):
    previous = signal.signal(signal.SIGUSR1, soft_timeout_sighandler)
    request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, previous))
    reached = []

    def deliver(frame, _event, _result):
        if frame.f_code.co_qualname == where:
            sys.setprofile(None)
            with mock.patch("signal.setitimer", return_value=(0, 0)):  # The test decides when the timer rings.
                signal.getsignal(signal.SIGUSR1)(signal.SIGUSR1, frame)

    def run():
        with SignalInterrupt(may_interrupt).relaying(SoftTimeLimitExceeded):
            sys.setprofile(deliver)
            call()
            reached.append(_csot.get_timeout())
            signal.raise_signal(signal.SIGALRM)

    with pytest.raises(SoftTimeLimitExceeded):
        copy_context().run(run)
    assert (reached, alarms) == ([None], [])
    with pytest.raises(SoftTimeLimitExceeded):  # Outside the block, the pool's handler works as before.
        signal.raise_signal(signal.SIGUSR1)
