"""Calls in the transactions of asynchronous SQL sessions."""

import asyncio

import pytest
import sqlalchemy
from celery import group
from sqlalchemy import orm

from outbox_core.errors import ConfigurationError, ContentionError, InvalidInputError
from tests.tasks.sql.async_sessions import KINDS, run, sql
from tests.tasks.sql.sessions import sender, stored


@pytest.fixture
def add(server, admin):  # noqa: ARG001 - it empties the database
    with sender(server.url) as task:
        yield task


@pytest.mark.parametrize("kind", KINDS)
def test_only_committed_calls_are_stored(add, admin, server, kind):
    outbox = add.app.outbox

    async def scenario(session):
        await add.aapply_async([0], session=session)
        await session.rollback()
        async with outbox.using(session):
            add.delay(1)
            await asyncio.create_task(add.adelay(2))
            add.delay(3)
            await sql(session, "SAVEPOINT s")
            add.delay(0)
            await sql(session, "ROLLBACK TO s")
            await outbox.asignal("some-task", "go", 4)
            group(add.s(5), add.s(6)).delay()
        assert stored(admin) == []
        await session.commit()
        async with outbox.batch(session):
            add.delay(7)
            await session.commit()
            assert stored(admin) == [1, 2, 3, 4, 5, 6, 7]
        async with outbox.using(session):
            add.delay(0)
            await session.rollback()
            await add.adelay(8)
        await outbox.asignal("some-task", "go", 9, session=session)
        await session.commit()

    run(kind, server, scenario)
    assert stored(admin) == [1, 2, 3, 4, 5, 6, 7, 8, 9]


@pytest.mark.parametrize("kind", ["session+psycopg", "session+asyncpg"])
def test_a_plain_call_is_refused_in_a_later_savepoint_or_transaction(add, admin, server, kind):
    async def scenario(session):
        async with add.app.outbox.using(session):
            add.delay(1)
            savepoint = await session.begin_nested()
            with pytest.raises(InvalidInputError, match="open another `async with"):
                add.delay(0)
            await add.adelay(0)
            async with add.app.outbox.using(session):
                add.delay(0)
                await savepoint.rollback()
            add.delay(2)
            await session.commit()
            with pytest.raises(InvalidInputError, match="open another `async with"):
                add.delay(0)
        await session.run_sync(lambda inner: add.apply_async([3], session=inner))
        await session.commit()
        with pytest.raises(InvalidInputError, match="it is asynchronous"):
            add.apply_async([0], session=session.sync_session)

    run(kind, server, scenario)
    assert stored(admin) == [1, 2, 3]


def test_psycopg_transaction_blocks(add, admin, server):
    async def scenario(connection):
        lock = connection.lock
        async with connection.transaction(), add.app.outbox.using(connection):
            add.delay(1)
            async with connection.transaction(force_rollback=True):
                add.delay(0)
            add.delay(2)
        assert connection.lock is lock

    run("psycopg", server, scenario, autocommit=True)
    assert stored(admin) == [1, 2]


def test_cancelling_the_next_statement_drops_no_call(add, admin, server):
    async def scenario(connection):
        async with add.app.outbox.using(connection):
            add.delay(1)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await connection.execute("SELECT 1")
        await connection.commit()

    run("psycopg", server, scenario)
    assert stored(admin) == [1]


@pytest.mark.parametrize("kind", ["psycopg", "session+psycopg", "session+asyncpg"])
def test_errors(add, admin, server, kind):
    async def outside(session):
        with pytest.raises(InvalidInputError, match="outside a transaction"):
            await add.aapply_async([0], session=session)

    async def scenario(session):
        with pytest.raises(InvalidInputError, match="it is asynchronous"):
            add.apply_async([0], session=session)
        with pytest.raises(InvalidInputError, match="cannot be appended"):
            await add.app.outbox.aappend_many("acme", [], session=session)
        await sql(session, "SET TRANSACTION READ ONLY")
        with pytest.raises(InvalidInputError, match="read-only"):
            await add.aapply_async([0], session=session)
        with pytest.raises(InvalidInputError, match="has failed"):
            await add.aapply_async([0], session=session)
        await session.rollback()
        await sql(session, "SET LOCAL lock_timeout = 1")
        with admin.transaction():
            admin.execute("LOCK outbox.calls")
            async with add.app.outbox.using(session):
                add.delay(0)
                with pytest.raises(ContentionError) as conflict:
                    await session.commit()
        assert type(conflict.value.__cause__).__name__.startswith("LockNotAvailable")
        await session.rollback()
        admin.execute("DROP TABLE outbox.calls")
        with pytest.raises(ConfigurationError, match="`outbox schema`"):
            await add.aapply_async([0], session=session)
        await sql(session, "SELECT 1")

    run(kind, server, outside, autocommit=True)
    run(kind, server, scenario)


def test_an_awaited_call_uses_the_callers_own_scoped_session(add, admin, server):
    engine = sqlalchemy.create_engine(server.url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
    session = orm.scoped_session(orm.sessionmaker(engine))
    asyncio.run(add.aapply_async([1], session=session))
    asyncio.run(add.app.outbox.asignal("some-task", "go", 2, session=session))
    session.commit()
    assert stored(admin) == [1, 2]
