"""The test kit with an application's MongoDB sessions, lifespan and events."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from pymongo import AsyncMongoClient, MongoClient, WriteConcern
from pymongo.errors import DuplicateKeyError, OperationFailure

from outbox_core import ConfigurationError, InvalidInputError, install
from outbox_core.testing import OutboxTest


@pytest.fixture
def session(mongo_server):
    with MongoClient(mongo_server.url) as client, client.start_session() as session:
        yield session


def types(kit, **options):
    return [event.attributes.type for event in kit.events(**options)]


@pytest.mark.parametrize("end", ["commit_transaction", "abort_transaction", "end_session"])
def test_work_in_a_session_exists_only_after_its_commit(app, kit, echo, session, end):
    session.start_transaction()
    echo.apply_async((1,), session=session)
    with app.outbox.using(session):
        (echo.si(2) | echo.si(3)).delay()
        app.outbox.publish("placed")
    assert (kit.drain_and_run_all(), types(kit)) == ([], [])
    getattr(session, end)()
    app.outbox.publish("later")
    commits = end == "commit_transaction"
    assert types(kit) == (["placed", "later"] if commits else ["later"])
    kit.run_to_the_end()
    kit.assert_delivered(echo.name, 3 if commits else 0)
    kit.assert_quiet()


def test_an_async_session_aborts_and_then_commits(app, kit, echo, mongo_server):
    async def request():
        async with AsyncMongoClient(mongo_server.url) as client, client.start_session() as session:
            for end in ("abort", "commit"):
                await session.start_transaction()
                await app.outbox.apublish(end, session=session)
                await echo.aapply_async((end,), session=session)
                await getattr(session, f"{end}_transaction")()

    asyncio.run(request())
    assert types(kit) == ["commit"]
    kit.run_to_the_end()
    assert kit.effect().delivered


def test_a_commit_that_the_server_refuses_stores_nothing(kit, echo, session, database_name):
    session.start_transaction()
    echo.apply_async(session=session)
    orders = session.client[database_name]["orders"]
    orders.insert_one({"_id": 1}, session=session)
    with pytest.raises(DuplicateKeyError):
        orders.insert_one({"_id": 1}, session=session)
    with pytest.raises(OperationFailure):
        session.commit_transaction()
    assert kit.run_to_the_end() == []


def test_an_open_transaction_delays_no_other_request(app, kit, echo, session):
    with session.start_transaction():
        app.outbox.publish("slow", session=session)
        echo.apply_async(session=session, ordering_key="k")
        with session.client.start_session() as other, other.start_transaction():
            app.outbox.publish("fast", session=other)
            echo.apply_async(session=other, ordering_key="k")
        kit.drain_and_run_all()
        kit.assert_delivered(echo.name)
    assert types(kit) == ["fast", "slow"]


def test_an_abort_frees_a_unique_key_and_a_commit_holds_it(kit, echo, session):
    for end in ("abort", "commit", "commit"):
        session.start_transaction()
        echo.apply_async(session=session, unique_key="k")
        getattr(session, f"{end}_transaction")()
    kit.run_to_the_end()
    kit.assert_delivered(echo.name)


def test_a_signal_follows_its_transaction(app, kit, session):
    @app.task(name="waiter", bind=True)
    def waiter(self):
        return self.step.wait_for("go")

    result = waiter.delay()
    for end in ("abort", "commit"):
        session.start_transaction()
        app.outbox.signal(result.id, "go", end, session=session)
        getattr(session, f"{end}_transaction")()
        kit.drain_and_run_all()
    assert result.result == "commit"


def test_a_session_that_production_refuses_is_refused(kit, session):
    with pytest.raises(InvalidInputError, match="no transaction is open"):
        kit.publish("placed", session=session)
    with session.start_transaction(write_concern=WriteConcern(1)), pytest.raises(InvalidInputError, match="w:1"):
        kit.publish("placed", session=session)


def test_events_include_those_without_a_tenant_in_order(app, kit):
    kit.publish("first")
    app.outbox.publish("second")
    kit.publish("other", tenant="acme")
    kit.publish("third")
    assert types(kit) == ["first", "second", "third"]
    assert types(kit, tenant="test") == ["first", "third"]


def test_a_kit_for_one_tenant_lists_only_its_events():
    kit = OutboxTest(tenant="acme")
    kit.publish("own")
    kit.outbox.publish("other")
    assert types(kit) == ["own"]


@asynccontextmanager
async def failing():
    raise ConnectionError("the database is down")
    yield


@asynccontextmanager
async def working():
    yield "replacement"


def test_a_lifespan_is_replaced_for_one_test_and_its_error_is_raised_in_the_next(app):
    @app.task(name="job", bind=True)
    async def job(self):
        return self.lifespan

    install(app, lifespan=failing)
    with OutboxTest(app=app, lifespan=working) as kit:
        result = job.delay()
        kit.drain_and_run_all()
        assert result.result == "replacement"
    with OutboxTest(app=app) as kit:
        job.delay()
        for run in (kit.drain_and_run_all, kit.run_to_the_end):
            with pytest.raises(ConnectionError, match="the database is down"):
                run()


def test_an_invalid_replacement_is_refused(app):
    with pytest.raises(ConfigurationError, match="needs app="):
        OutboxTest(lifespan=working)
    with pytest.raises(ConfigurationError, match="without calling it"), OutboxTest(app=app, lifespan=working()):
        pass
