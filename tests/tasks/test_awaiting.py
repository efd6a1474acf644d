"""Async code sends signatures, and awaits and revokes their results, without blocking its event loop."""

import asyncio
import logging
import socket
import time
from contextlib import asynccontextmanager, closing
from datetime import timedelta

import pytest
from celery import Celery, chord, current_task, group
from celery.exceptions import TaskRevokedError
from celery.exceptions import TimeoutError as ResultTimeoutError
from pymongo import AsyncMongoClient

from outbox_core import ConfigurationError, InvalidInputError, TransientError, durable_task, install, log_context
from outbox_core.common.limits import Limits
from outbox_core.engine.run.event_loop import run_coroutine
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.stores.profiling import profiled

pytestmark = pytest.mark.promise("T22")


@pytest.fixture
def stored(app):
    app.backend_cls = "outbox"
    return app


@pytest.fixture
def divide(stored):
    return stored.task(name="divide")(lambda x, y: x / y)


def test_tasks_and_canvases_are_sent_and_awaited(stored, divide, work):
    async def main():
        pair = group([divide.s(4, 2), divide.s(9, 3)], app=stored)
        total = stored.task(name="total")(lambda numbers: numbers[0] + numbers[1])
        results = [
            await divide.adelay(1, 2),
            await (divide.s(8, 2) | divide.s(2)).adelay(),
            await pair.clone().adelay(),
            await chord(pair, total.s(), app=stored).aapply_async(tenant="default"),
        ]
        assert [await one.astate() for one in results] == ["PENDING"] * 4
        waits = asyncio.gather(*(one.aget(timeout=30) for one in results))
        await asyncio.to_thread(work)
        assert await waits == [0.5, 2, [2, 3], 5]
        assert [await one.astate() for one in results] == ["SUCCESS"] * 4

    asyncio.run(main())


def test_failures_revocations_and_timeouts_are_raised(stored, divide, work):
    async def main():
        failed = await (divide.s(1, 0) | divide.s(2)).adelay()
        mixed = await group([divide.s(1, 1), divide.s(1, 0)], app=stored).adelay()
        revoked = await (divide.s(1, 1) | divide.s(2)).adelay()
        await revoked.parent.arevoke()
        with pytest.raises(ResultTimeoutError):
            await failed.aget(timeout=0.05)
        await asyncio.to_thread(work)
        assert await mixed.astate() == "FAILURE"
        for result, error in ((failed, ZeroDivisionError), (mixed, ZeroDivisionError), (revoked, TaskRevokedError)):
            with pytest.raises(error):
                await result.aget(timeout=30)
        first, second = await mixed.aget(propagate=False)
        assert (first, type(second)) == (1, ZeroDivisionError)

    asyncio.run(main())


def test_a_tasks_own_timeout_is_not_a_timeout_of_the_wait(stored, work):
    def run():
        raise TimeoutError("the bank was slow")

    result = stored.task(name="slow")(run).delay()
    work()
    with pytest.raises(TimeoutError, match="the bank was slow"):
        asyncio.run(result.aget(timeout=30))


def test_a_canvas_joins_an_asynchronous_transaction(stored, divide, mongo_server, mongo_harness):
    async def main():
        async with AsyncMongoClient(mongo_server.url) as client, client.start_session() as session:
            for end in ("abort_transaction", "commit_transaction"):
                await session.start_transaction()
                await group([divide.s(1, 1), divide.s(2, 2)], app=stored).aapply_async(session=session)
                await getattr(session, end)()

    asyncio.run(main())
    assert len(mongo_harness.raw("trigger_effects")) == 2


def test_a_wait_that_could_never_end_is_refused(stored, divide):
    async def main():
        async with stored.outbox.batch():
            with pytest.raises(InvalidInputError, match="await its result after the block"):
                await divide.delay(1, 1).aget()

    asyncio.run(main())


def test_another_backend_is_refused_unless_the_task_ran_eagerly(echo):
    for method in ("aget", "astate"):
        with pytest.raises(ConfigurationError, match='need result_backend="outbox"'):
            asyncio.run(getattr(echo.delay(1), method)())
    assert asyncio.run(echo.apply((1,)).aget()) == [1]


def test_an_ambiguous_id_fails_only_its_own_waiter(stored, divide, work):
    for tenant in ("a", "b"):
        divide.apply_async((1, 1), task_id="same", tenant=tenant)
    other = divide.delay(4, 2)
    work()

    async def main():
        return await asyncio.gather(stored.AsyncResult("same").aget(), other.aget(), return_exceptions=True)

    ambiguous, value = asyncio.run(main())
    assert (type(ambiguous), value) == (InvalidInputError, 2)


def test_a_thousand_waiters_share_their_reads(stored, divide, mongo_harness):
    with stored.outbox.batch():
        results = [divide.delay(number, 1) for number in range(1_000)]

    async def wait(number, result):
        await asyncio.sleep(number / 1_000)
        with pytest.raises(ResultTimeoutError):
            await result.aget(timeout=1)

    async def main():
        await asyncio.gather(*(wait(*one) for one in enumerate(results)))

    mongo_harness.database.create_collection("system.profile", capped=True, size=2**27)
    commands = []
    began = time.monotonic()
    with profiled(mongo_harness.database, commands):
        asyncio.run(main())
    assert 2 <= len(commands) <= 50 * (time.monotonic() - began)


@pytest.mark.long
def test_the_event_loop_goes_on_while_mongodb_and_the_broker_do_not_answer():
    with socket.create_server(("127.0.0.1", 0), backlog=100) as silent:
        port = silent.getsockname()[1]
        app = Celery("down", broker=f"redis://127.0.0.1:{port}", backend="outbox", set_as_current=False)
        app.conf.update(task_send_sent_event=True, broker_transport_options={"socket_timeout": 1})
        settings = Settings(
            mongo_url=f"mongodb://127.0.0.1:{port}",
            limits=Limits(op_timeout=timedelta(seconds=1), gap_grace=timedelta(seconds=3)),
        )
        with closing(install(app, settings, durable="job")):
            job = app.task(name="job", shared=False)(_nothing)
            asyncio.run(_while_down(app, job))


def _nothing(): ...


async def _while_down(app, job):
    """Each call must reach its first suspension without an answer, and so fail only later."""
    result = app.AsyncResult("unknown")
    calls = [
        job.adelay(),
        (job.si() | job.si()).adelay(),
        group([job.si()], app=app).adelay(),
        app.outbox.asignal("unknown", "go"),
        app.outbox.arevoke("unknown"),
        result.astate(),
        result.aget(timeout=1),
    ]
    tasks = [asyncio.create_task(call) for call in calls]
    await asyncio.sleep(0)
    assert not any(task.done() for task in tasks)
    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(error, TransientError) for error in errors] == [True] * 6 + [False]
    assert isinstance(errors[-1], ResultTimeoutError)


def test_a_coroutine_has_the_current_task_and_the_context_of_its_logs(app, kit):
    seen = []

    async def run(self):
        await asyncio.sleep(0)
        seen.append((current_task.name, current_task.request.id, log_context()["effect_id"], self.is_cancelled))
        seen.append(await asyncio.to_thread(lambda: current_task.name))

    result = app.task(name="job", bind=True)(run).delay()
    kit.drain_and_run_all()
    assert seen == [("job", result.id, f"default|#task|{result.id}", False), "job"]
    assert not current_task


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_an_exit_in_a_child_of_a_coroutine_does_not_stop_the_event_loop(error):
    async def child():
        raise error

    async def parent():
        await asyncio.create_task(child())

    with pytest.raises(error):
        run_coroutine(parent())
    assert run_coroutine(asyncio.sleep(0, "next")) == "next"


def test_a_task_that_stops_at_its_hard_time_limit_has_failed(app, kit):
    def run(self, seconds):
        kit.advance(seconds)
        return self.is_cancelled

    job = app.task(name="job", bind=True, soft_time_limit=5, time_limit=10)(run)
    results = [job.delay(seconds) for seconds in (1, 6, 11)]
    kit.drain_and_run_all()
    assert [one.result for one in results[:2]] == [False, True]
    kit.assert_dead("job", says="TimeLimitExceeded")


class Pool:
    def __init__(self, failures=0):
        self.events = []
        self.failures = failures

    @asynccontextmanager
    async def lifespan(self, app):
        self.events.append("enter")
        if self.events.count("enter") <= self.failures:
            raise ConnectionError("the pool is down")
        entering = asyncio.current_task()
        yield (app, asyncio.get_running_loop())
        self.events.append("leave" if asyncio.current_task() is entering else "left in another task")


def use_lifespan(app, pool):
    async def run(self):
        pool.events.append(self.lifespan == (app, asyncio.get_running_loop()))

    install(app, lifespan=pool.lifespan)
    return app.task(name="job", bind=True, autoretry_for=(Exception,), max_retries=0)(run)


def test_a_lifespan_is_entered_before_the_first_async_task_and_left_at_the_end(app, echo):
    pool = Pool()
    job = use_lifespan(app, pool)
    with OutboxTest(app=app, bots={}) as kit:
        echo.delay()
        kit.drain_and_run_all()
        assert pool.events == []
        job.delay()
        kit.drain_and_run_all()
        job.apply().get()
    assert pool.events == ["enter", True, True, "leave"]
    with pytest.raises(ConfigurationError, match="task job has no lifespan"):
        job.lifespan  # noqa: B018 - this raises


def test_an_inline_error_link_runs_although_the_lifespan_raises(app, divide):
    seen = []

    async def alert(_request, error, _traceback):
        seen.append(type(error))

    use_lifespan(app, Pool(failures=9))
    with OutboxTest(app=app, bots={}) as kit:
        divide.apply_async((1, 0), link_error=app.task(name="alert")(alert).s())
        kit.drain_and_run_all()
    assert seen == [ZeroDivisionError]


def test_tasks_wait_for_a_lifespan_that_raises_which_is_reported_once(app, caplog, monkeypatch):
    monkeypatch.setattr("outbox_core.tasks.lifespan._RETRY_S", 0.0001)
    pool = Pool(failures=3)
    job = use_lifespan(app, pool)
    with OutboxTest(app=app, bots={}) as kit:
        job.delay()
        while kit.effect().waits:
            kit.outbox.settle_all()  # As a worker does. The kit's own methods would raise the error.
            kit.advance(5)
        ran = kit.effect()
    assert (ran.delivered, ran.attempts, pool.events) == (True, 0, [*["enter"] * 4, True, "leave"])
    (error,) = [one.message for one in caplog.records if one.levelno >= logging.ERROR]
    assert error.startswith("lifespan raised ConnectionError('the pool is down'); this process's async tasks wait")


async def _undecorated():
    yield


@pytest.mark.parametrize("lifespan", [_undecorated, asynccontextmanager(_undecorated)(), "pool", lambda _a, _b: None])
def test_an_invalid_lifespan_is_refused(app, lifespan):
    with pytest.raises(ConfigurationError, match=r"^lifespan: "):
        install(app, lifespan=lifespan)


def test_a_tasks_own_attributes_win(app):
    job = app.task(name="job", lifespan=30, is_cancelled=lambda _self: "own")(lambda: None)
    assert (job.lifespan, job.is_cancelled()) == (30, "own")


def test_durable_task_refuses_a_base_that_is_not_durable():
    with pytest.raises(ConfigurationError, match="base must be a subclass of DurableTask"):
        durable_task(base="celery:Task")
