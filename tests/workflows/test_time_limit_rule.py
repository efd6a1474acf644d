"""What becomes of a step that passes its `soft_time_limit`, and of a limit that arrives in the outbox's own code."""

import asyncio
import signal
import time
from contextlib import closing, suppress
from types import SimpleNamespace

import psycopg2
import pytest
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from kombu import serialization

from outbox_core import RetryLater, install
from outbox_core.common.system import SignalInterrupt, SystemClock
from outbox_core.engine.model.cancellation import current_check
from outbox_core.workflows.sent import digest_of
from outbox_core.workflows.time_limit import with_time_limit
from tests.observers.postgres.deployment import postgres_server

pytestmark = pytest.mark.promise("T31")


class Runtime:
    clock = SystemClock()
    interrupt = SignalInterrupt()


def limited(function, seconds=0.05):
    return with_time_limit(function, seconds, Runtime)


def swallowing(times, ending):
    def function():
        for _ in range(times):
            with suppress(Exception):
                time.sleep(60)
        return ending()

    return limited(function)


def swallowing_async(times, ending):
    async def function():
        for _ in range(times):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(60)
        return ending()

    async def run():
        try:
            return await limited(function)()
        finally:
            assert asyncio.current_task().cancelling() == 0

    return lambda: asyncio.run(run())


def raising(error):
    def function(*_args, **_kwargs):
        raise error

    return function


both_kinds = pytest.mark.parametrize("step", [swallowing, swallowing_async])


@both_kinds
def test_a_swallowed_limit_interrupts_again_and_a_late_value_is_kept(step):
    assert step(3, lambda: "late")() == "late"


@both_kinds
@pytest.mark.parametrize("error", [ConnectionError(), SystemExit(1)], ids=repr)
def test_an_error_after_the_limit_becomes_its_cause(step, error):
    with pytest.raises(SoftTimeLimitExceeded) as caught:
        step(1, raising(error))()
    assert (caught.type, caught.value.__cause__) == (SoftTimeLimitExceeded, error)


@both_kinds
@pytest.mark.parametrize("asked", [Ignore(), RetryLater(5)], ids=repr)
def test_a_request_after_the_limit_is_kept(step, asked):
    with pytest.raises(type(asked)):
        step(1, raising(asked))()


@both_kinds
def test_a_function_that_has_seen_the_limit_fails(step):
    with pytest.raises(SoftTimeLimitExceeded):
        step(1, lambda: current_check.get().is_cancelled())()


def test_an_error_before_the_limit_is_kept():
    with pytest.raises(ConnectionError):
        limited(raising(ConnectionError()), 60)()


def test_the_step_raises_celerys_own_class_through_a_handler_for_ctrl_c():
    def train():
        with suppress(KeyboardInterrupt):
            time.sleep(60)
        return "a partial result"

    with pytest.raises(SoftTimeLimitExceeded) as caught:
        limited(train)()
    assert caught.type is SoftTimeLimitExceeded


def test_another_cancellation_is_not_taken_for_the_limit():
    async def function():
        try:
            await asyncio.sleep(60)
        finally:
            asyncio.current_task().cancel()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(limited(function)())


def test_a_thread_of_an_async_function_sees_the_limit():
    seen = []

    def work():
        deadline = time.monotonic() + 10
        while not current_check.get().is_cancelled() and time.monotonic() < deadline:
            time.sleep(0.005)
        seen.append(current_check.get().is_cancelled())

    async def function():
        await asyncio.to_thread(work)

    with pytest.raises(SoftTimeLimitExceeded):
        asyncio.run(limited(function, 0.2)())
    assert seen == [True]


@pytest.mark.usefixtures("kit")
@pytest.mark.parametrize("where", ["key function", "serializer"])
def test_a_limit_that_arrives_during_a_call_reaches_the_caller(app, request, where):
    install(app, durable=["*"])
    interrupted = raising(SoftTimeLimitExceeded())
    serialization.register("interrupted", interrupted, None, "application/x-interrupted")
    request.addfinalizer(lambda: serialization.unregister("interrupted"))
    options = {"ordering_key": interrupted} if where == "key function" else {"serializer": "interrupted"}
    with pytest.raises(SoftTimeLimitExceeded):
        app.task(name="mail", **options)(lambda: None).delay()


def test_a_limit_that_arrives_in_the_repr_of_an_argument_reaches_the_caller():
    argument = type("Lazy", (), {"__repr__": raising(SoftTimeLimitExceeded()), "__str__": lambda _: "lazy"})()
    with pytest.raises(SoftTimeLimitExceeded):
        digest_of(SimpleNamespace(what="mail", identity=lambda: [argument]))


def test_the_functions_own_alarm_does_not_cancel_the_limit():
    def function():
        previous = signal.signal(signal.SIGALRM, signal.SIG_IGN)
        signal.alarm(30)
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous)
        time.sleep(60)

    with pytest.raises(SoftTimeLimitExceeded):
        limited(function)()


@pytest.mark.long
def test_a_query_that_cannot_be_interrupted_keeps_its_result_but_a_loop_of_them_ends():
    with postgres_server() as server, closing(psycopg2.connect(server.url)) as connection:

        def query(times):
            for _ in range(times):
                connection.cursor().execute("SELECT pg_sleep(0.3)")
            return "done"

        assert limited(query)(1) == "done"
        with pytest.raises(SoftTimeLimitExceeded):
            limited(query)(100)
