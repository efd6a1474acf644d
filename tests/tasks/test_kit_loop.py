"""`async with OutboxTest` runs async tasks on the test's own event loop."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from beanie import Document, init_beanie
from celery.exceptions import SoftTimeLimitExceeded
from fastapi import FastAPI
from pymongo import AsyncMongoClient

from outbox_core import ConfigurationError, InvalidInputError, NoReplyYetError
from outbox_core.engine.run.event_loop import task_loop
from outbox_core.tasks import result_polling
from outbox_core.testing import AsyncOutboxTest, OutboxTest
from outbox_core.testing import loop as kit_loop

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend(monkeypatch):
    monkeypatch.setattr(result_polling, "_IDLE_S", 0.01)
    return "asyncio"


@pytest.fixture
async def test(app):
    async with OutboxTest(app=app) as test:
        yield test


@pytest.fixture
def counter(app):
    @app.task(bind=True)
    async def counter(self):
        total = 0
        while signal := await self.step.receive("next", ["add", "ignore"], timeout="1h"):
            if signal.name == "add":
                total += signal.value
                await self.step.reply(signal, total)
        return total

    return counter


@pytest.fixture
def stuck(app):
    """A task that never ends."""

    @app.task()
    async def stuck():
        stuck.has_begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            stuck.has_ended = True

    stuck.has_begun = asyncio.Event()
    stuck.has_ended = False
    return stuck


def kit_threads():
    return [one for one in threading.enumerate() if one.name.startswith("outbox-kit")]


async def test_tasks_and_the_lifespan_run_on_the_loop_and_follow_the_clock(app):
    loop = asyncio.get_running_loop()
    seen = []

    @asynccontextmanager
    async def lifespan():
        yield asyncio.get_running_loop()
        seen.append("left")

    @app.task(name="double")
    def double(number):
        return 2 * number

    @app.task(bind=True)
    async def work(self):
        assert asyncio.get_running_loop() is self.lifespan is loop
        assert await self.step.run("thread", threading.get_ident) != threading.get_ident()
        await self.step.sleep("nap", "1d")
        doubled = await self.step.call("double", double.s(21))
        seen.append(datetime.now(UTC))
        return doubled

    async with OutboxTest(app=app, lifespan=lifespan) as test:
        start = test.now
        result = await work.adelay()
        assert len(await test.drain_and_run_all()) == 1
        await test.advance("1h")
        await test.run_for("1h")
        assert datetime.now(UTC) == start + timedelta(hours=2)
        await test.run_to_the_end()
        assert result.get() == 42
    assert seen == [start + timedelta(days=1), "left"]


async def test_the_loop_is_given_back_as_it_was(app, counter):
    loop = asyncio.get_running_loop()
    created = []

    def factory(loop, coroutine, **options):
        created.append(coroutine)
        return asyncio.Task(coroutine, loop=loop, **options)

    loop.set_task_factory(factory)
    async with OutboxTest(app=app) as test:
        counter.delay()
        await test.run_to_the_end()
    assert created
    assert loop.get_task_factory() is factory
    assert not {"run_in_executor", "time"} & set(vars(loop))
    assert task_loop() is not loop
    assert not kit_threads()
    with OutboxTest(app=app) as test:
        result = counter.delay()
        test.run_to_the_end()
        assert result.get() == 0


async def test_asks_run_the_due_calls_without_moving_the_clock(app, test, counter):
    start = test.now
    call = counter.delay()
    await app.outbox.asignal(call.id, "add", 10)
    totals = await asyncio.gather(*(app.outbox.aask(call.id, "add", 1) for _ in range(5)))
    assert sorted(totals) == [11, 12, 13, 14, 15]
    with pytest.raises(NoReplyYetError):
        await app.outbox.aask(call.id, "ignore")
    assert test.now == start


async def test_many_asks_leave_threads_for_the_tasks(app, test, echo):
    @app.task(bind=True)
    async def forward(self):
        while signal := await self.step.receive("next", ["go"], timeout="1h"):
            await self.step.run("call", send)
            await self.step.reply(signal, signal.value)

    async def send():
        await echo.adelay()

    call = forward.delay()
    assert await asyncio.gather(*(app.outbox.aask(call.id, "go", n) for n in range(40))) == list(range(40))
    test.assert_delivered(echo, 40)


async def test_cancelling_an_ask_ends_the_running_task(app, test, stuck):
    asking = asyncio.create_task(app.outbox.aask(stuck.delay().id, "add"))
    await stuck.has_begun.wait()
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    assert stuck.has_ended
    test.assert_dead(stuck)


@pytest.mark.parametrize("is_async", [True, False])
async def test_an_ask_in_an_async_task_does_not_wait_for_the_kit(app, counter, is_async):
    @app.task(name="asker")
    async def asker(task_id):
        await app.outbox.aask(task_id, "add", 1)

    kit = OutboxTest(app=app)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(kit) if is_async else stack.enter_context(kit)
        asker.delay(counter.delay().id)
        await kit.drain_and_run_all() if is_async else kit.drain_and_run_all()
        kit.assert_dead(asker, says="has not replied yet")


@pytest.fixture
def api(app):
    api = FastAPI()

    @api.post("/async/{task_id}")
    async def in_loop(task_id: str):
        return await app.outbox.aask(task_id, "add", 1)

    @api.post("/sync/{task_id}")
    def in_thread(task_id: str):
        return app.outbox.ask(task_id, "add", 1)

    return api


async def post(api, path):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://test") as web:
        return (await web.post(path)).json()


@pytest.mark.usefixtures("test")
async def test_views_can_ask(counter, api):
    call = counter.delay()
    assert [await post(api, f"/{view}/{call.id}") for view in ("async", "sync")] == [1, 2]


@pytest.mark.parametrize("view", ["async", "sync"])
@pytest.mark.usefixtures("test")
async def test_a_client_that_blocks_the_loop_is_refused(counter, api, view, monkeypatch):
    monkeypatch.setattr(kit_loop, "_BLOCKED_S", 0.05)
    with ThreadPoolExecutor() as portal, pytest.raises(InvalidInputError, match="AsyncClient instead of TestClient"):
        portal.submit(asyncio.run, post(api, f"/{view}/{counter.delay().id}")).result()


async def test_synchronous_calls_that_would_wait_for_the_loop_are_refused(app, test, counter):
    with pytest.raises(InvalidInputError, match=r"await outbox\.aask"):
        app.outbox.ask(counter.delay().id, "add", 1)
    with pytest.raises(InvalidInputError, match="await its function"):
        counter.apply().get()
    with pytest.raises(ConfigurationError, match="async with"), OutboxTest(app=app):
        pass
    with pytest.raises(ConfigurationError, match="async with"), AsyncOutboxTest(app=app):
        pass
    with pytest.raises(ConfigurationError, match="already open"):
        await test.__aenter__()


async def test_another_loop_is_refused(test):
    with pytest.raises(InvalidInputError, match="its own event loop"):
        await asyncio.to_thread(asyncio.run, test.run_for("1h"))


async def test_a_forgotten_await_fails_the_test(app):
    with pytest.raises(AssertionError, match=r"run_for\(\) did nothing"):
        async with OutboxTest(app=app) as test:
            test.run_for("1h")


async def test_a_forgotten_await_is_named_in_the_failure_that_it_causes(app, echo):
    async def scenario():
        async with OutboxTest(app=app) as test:
            echo.delay()
            test.drain_and_run_all()
            test.assert_delivered(echo)

    with pytest.raises(AssertionError, match=r"(?s)0 times.*drain_and_run_all\(\) did nothing"):
        await scenario()


async def test_a_task_can_move_the_clock(app, test):
    @app.task()
    async def slow():
        await test.advance("1h")
        await test.drain_and_run_all()

    start = test.now
    slow.delay()
    await test.drain_and_run_all()
    test.assert_delivered(slow)
    assert test.now == start + timedelta(hours=1)


async def test_faults_are_injected(app):
    ledger = []
    outcomes = []

    @app.task(bind=True, autoretry_for=(ConnectionError,))
    async def deliver(self):
        ledger.append("outside")
        await self.step.run("ship", ledger.append, "shipped")

    for test in AsyncOutboxTest.with_faults(app=app):
        async with test:
            ledger.clear()
            deliver.delay()
            await test.drain_and_run_all()
            outcomes.append((ledger.count("outside"), ledger.count("shipped")))
    assert outcomes == [(1, 1), (2, 1), (2, 1)]


async def test_a_time_limit_interrupts_a_task(app, test):
    @app.task(soft_time_limit=0.05)
    async def slow():
        await asyncio.Event().wait()

    result = slow.delay()
    await test.drain_and_run_all()
    assert isinstance(result.result, SoftTimeLimitExceeded)


async def test_a_failed_run_ends_its_branches_and_not_those_of_the_test(app, test):
    ended = []

    async def wait():
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    async def fail():
        raise ValueError

    @app.task()
    async def work():
        await asyncio.gather(wait(), fail())

    own = asyncio.create_task(wait())
    work.delay()
    await test.drain_and_run_all()
    assert (ended, own.cancel()) == ([True], True)


async def test_cancelling_a_test_ends_the_running_task(app, stuck):
    async def scenario():
        async with OutboxTest(app=app) as test:
            stuck.delay()
            await test.run_for("1d")

    running = asyncio.create_task(scenario())
    await stuck.has_begun.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert stuck.has_ended
    assert not kit_threads()
    assert datetime.now(UTC).year != 2030


async def test_leaving_the_block_ends_what_is_still_running(app, stuck):
    async with OutboxTest(app=app) as test:
        stuck.delay()
        runs = [asyncio.create_task(test.run_for("1d")) for _ in range(2)]
        await stuck.has_begun.wait()
    assert stuck.has_ended
    assert not kit_threads()
    for run in runs:
        with pytest.raises(InvalidInputError, match="has ended"):
            await run


async def test_leaving_the_block_ends_what_a_threads_ask_is_running(app, stuck):
    async with OutboxTest(app=app):
        asking = asyncio.create_task(asyncio.to_thread(app.outbox.ask, stuck.delay().id, "add"))
        await stuck.has_begun.wait()
    assert stuck.has_ended
    with pytest.raises(InvalidInputError, match="has ended"):
        await asking


async def test_a_kit_that_cannot_be_entered_gives_the_loop_back(app):
    with pytest.raises(ConfigurationError, match="lifespan"):
        await OutboxTest(app=app, lifespan="wrong").__aenter__()
    assert task_loop() is not asyncio.get_running_loop()
    assert not kit_threads()


async def test_a_test_and_its_task_share_a_beanie_client(app, test, mongo_server, database_name):
    class Order(Document):
        status: str

    @app.task(bind=True)
    async def ship(self):
        async def update(session):
            await Order.find_one(session=session).set({"status": "shipped"}, session=session)

        await self.step.sleep("wait", "1d")
        await self.step.transaction("ship", update, client=client)

    async with AsyncMongoClient(mongo_server.url) as client:
        await init_beanie(client[database_name], document_models=[Order])
        async with client.start_session() as session, await session.start_transaction():
            await Order(status="placed").insert(session=session)
            result = await ship.aapply_async(session=session)
        await test.run_to_the_end()
        assert result.get() is None
        assert (await Order.find_one()).status == "shipped"


async def test_each_kit_of_with_faults_shares_beanie_with_the_apps_lifespan(app, mongo_server, database_name):
    class Order(Document):
        status: str

    @asynccontextmanager
    async def connect():
        async with AsyncMongoClient(mongo_server.url) as client:
            await init_beanie(client[database_name], document_models=[Order])
            yield client

    @app.task(bind=True)
    async def ship(self):
        async def update(session):
            await Order.find_one(session=session).set({"status": "shipped"}, session=session)

        await self.step.transaction("ship", update, client=self.lifespan)

    statuses = []
    for test in AsyncOutboxTest.with_faults(app=app, lifespan=connect):
        async with test, connect():
            await Order.delete_all()
            await Order(status="placed").insert()
            await ship.aapply_async()
            await test.run_to_the_end()
            statuses.append((await Order.find_one()).status)
    assert statuses == ["shipped", "shipped"]
