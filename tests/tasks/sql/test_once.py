"""`run_once` commits a task's PostgreSQL writes once."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import psycopg
import pytest
from celery import chord
from django.db.backends.sqlite3.base import DatabaseWrapper
from sqlalchemy import text

from outbox_core import Batch, install
from outbox_core.common.ids import task_key
from outbox_core.engine.model.repeats import RECEIPTS_OF
from outbox_core.errors import AccessDeniedError, ConfigurationError, ContentionError, InvalidInputError, RetryLater
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.testing import OutboxTest
from tests.tasks.sql import async_sessions
from tests.tasks.sql.ledger import BOOK
from tests.tasks.sql.once import connect, outcome
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T04")


@pytest.mark.parametrize("kind", ["psycopg", "psycopg2", "session", "connection"])
def test_only_one_successful_call_commits(flows, ledger, server, kind):
    returned = []

    def book(session, result):
        if hasattr(session, "cursor"):
            session.cursor().execute(BOOK)
        else:
            session.execute(text(BOOK))
        flows.value.delay("thanks")
        return result()

    def pay(task):
        with closing(connect(kind, server.url)) as session:
            for name, result, error in (("raises", {}.popitem, KeyError), ("unstorable", object, InvalidInputError)):
                with pytest.raises(error):
                    ledger.outbox.run_once(name, book, session, result, session=session)
            session.commit()
            for end in (session.rollback, session.commit):
                returned.append(
                    ledger.outbox.run_once("book", book, session, lambda: (Decimal(1), "%s"), session=session)
                )
                end()
        if not task.request.retries:
            raise task.retry(countdown=0)

    outcome(flows, pay)
    flows.work()
    assert returned == [["1", "%s"]] * 4
    assert ledger.count() == 1
    assert flows.ran("value") == ["thanks"]


@pytest.mark.parametrize("kind", async_sessions.KINDS)
def test_asynchronous_sessions(flows, ledger, server, kind):
    outbox = ledger.outbox
    returned = []

    async def book(session, divisor):
        await async_sessions.sql(session, BOOK)
        flows.value.delay(divisor)
        return 6 // divisor

    @flows.app.task(bind=True, shared=False)
    async def pay(self):
        async with async_sessions.opened(kind, server.url) as session:
            if self.request.retries:
                return [*returned, await outbox.arun_once("book", book, session, 2, session=session)]
            async with outbox.using(session):
                flows.value.delay("before")
                with pytest.raises(ZeroDivisionError):
                    await outbox.arun_once("book", book, session, 0)
                returned.append(await outbox.arun_once("book", book, session, 2))
                flows.value.delay("after")
            await session.commit()
        raise self.retry(countdown=0)

    result = pay.delay()
    flows.work()
    flows.work()
    assert flows.result(result) == [3, 3]
    assert ledger.count() == 1
    assert sorted(flows.ran("value"), key=str) == [2, "after", "before"]


@pytest.mark.parametrize("level", ["READ_COMMITTED", "REPEATABLE_READ", "SERIALIZABLE"])
@pytest.mark.parametrize("end", ["commit", "close"])
def test_an_overlapping_run_waits_for_the_first(flows, ledger, server, level, end):
    ledger.connection.isolation_level = psycopg.IsolationLevel[level]
    install(flows.app, allow="run-once-repeated")  # A thread of the same run stands in for the other run.

    def book_once(session):
        return ledger.outbox.run_once("book", lambda: session.execute(BOOK).fetchone()[0], session=session)

    def book_and_commit():
        with ledger.connection.transaction():
            return book_once(ledger.connection)

    def pay(_task):
        with ThreadPoolExecutor() as threads, closing(psycopg.connect(server.url)) as first:
            book_once(first)
            second = threads.submit(copy_context().run, book_and_commit)
            wait_until(lambda: ledger.admin.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount, 10, "a wait")
            getattr(first, end)()
        if end == "commit" and level != "READ_COMMITTED":
            assert isinstance(second.exception(), ContentionError)
            return book_and_commit()
        return second.result()

    assert outcome(flows, pay) == (1 if end == "commit" else 2)
    assert ledger.count() == 1


def test_steps_keep_their_receipts_from_the_start_but_a_copy_has_its_own(flows, ledger):
    def pay(task):
        booked = [task.step.run("step", ledger.book_once) for _ in range(2)]
        flows.do("bank")
        return booked

    flows.broken.add("bank")
    result = flows.flow(pay).delay()
    flows.work()
    flows.broken.clear()
    ledger.outbox.find_tasks(state="failed").change("retry", by="ada", why="test", from_start=True)
    flows.work()
    assert flows.result(result) == [1, 2]
    ledger.outbox.find_tasks(state="succeeded").change("again", by="ada", why="test")
    flows.work()
    assert ledger.count() == 4


def test_replacements_and_members_of_a_chord_have_their_own_receipts(flows, ledger):
    def pay(task, is_last):
        ledger.book_once()
        return is_last or task.replace(task.s(1))

    task = flows.flow(pay)
    chord([task.s(0), task.s(0)], task.s()).delay()
    flows.work()
    assert ledger.count() == 5


def test_a_call_keeps_its_receipt_in_another_batch(flows, ledger):
    def pay(_task, calls):
        with pytest.raises(InvalidInputError, match="exactly one call"):
            ledger.book_once()
        for call in calls:
            booked = ledger.book_once(call)
            if call.retries < call.args[0]:
                call.retry(countdown=0)
            else:
                call.succeed(booked)

    task = flows.flow(pay, batch=Batch(wait=0))
    with OutboxTest(app=flows.app) as kit:
        results = [task.delay(retries) for retries in range(3)]
        kit.run_to_the_end()
        assert sorted(result.get(1) for result in results) == [1, 2, 3]


def test_each_test_kit_has_its_own_receipts_for_bots(app, ledger):
    returned = []

    def pay(_run):
        returned.append(ledger.book_once())
        if len(returned) % 2:
            raise RetryLater(1)

    for _ in range(2):
        with OutboxTest(app=app, bots={"pay": pay}) as kit:
            app.outbox.subscribe("acme", "payments", "pay", types=["order"])
            app.outbox.publish("order", event_id="one", tenant="acme")
            kit.run_to_the_end()
    assert returned == [1, 1, 2, 2]
    assert ledger.results() == []


@pytest.mark.parametrize("subscriber", ["bot", "shop.pay"])
def test_a_backfill_keeps_a_dropped_calls_receipts_but_not_a_repeated_ones(app, ledger, subscriber):
    returned = []

    def pay(_run=None):
        returned.append(ledger.book_once())
        if len(returned) == 1:
            raise RetryLater(60)

    app.task(name="shop.pay", shared=False)(pay)
    with OutboxTest(app=app, bots={"bot": pay}) as kit:
        app.outbox.subscribe("acme", "payments", subscriber)
        app.outbox.publish("order", tenant="acme")
        kit.drain_and_run_all()
        app.outbox.tenant("acme").part(MongoSubscriptions).remove("payments")
        kit.run_to_the_end()
        app.outbox.subscribe("acme", "payments", subscriber)
        for again in (False, True):
            kit.backfill("payments", again=again)
            kit.run_to_the_end()
    assert returned == [1, 1, 2]


@pytest.mark.parametrize("old_times", [["created_at"], ["created_at", "not_before"]], ids=["retried", "paused"])
def test_a_call_that_replaced_a_dropped_one_long_ago_does_not_write(flows, ledger, old_times):
    result = flows._task("pay", lambda _task: ledger.book_once()).delay()
    fields = dict.fromkeys(old_times, datetime.now(UTC) - timedelta(31))
    fields["trace"] = {RECEIPTS_OF: task_key("default", "dropped")}
    flows.app.outbox.store.database["trigger_effects"].update_one({"event_id": result.id}, {"$set": fields})
    flows.work()
    assert "their receipts may have expired" in flows.row(result)["last_error"]
    assert ledger.results() == []


def test_erasing_a_call_that_replaced_a_dropped_one_removes_its_results(flows, ledger):
    outbox = flows.app.outbox
    result = flows._task("pay", lambda _task: ledger.book_once()).delay()
    trace = {RECEIPTS_OF: task_key("default", "dropped")}
    outbox.store.database["trigger_effects"].update_one({"event_id": result.id}, {"$set": {"trace": trace}})
    flows.work()
    assert any(ledger.results())
    outbox.find_tasks(result.id).change("erase", by="ada", why="test")
    assert ledger.results() == [None]


def test_eager_and_direct_calls(flows, ledger):
    def pay(task):
        booked = ledger.book_once()
        return booked if task.request.retries else task.retry(countdown=0)

    task = flows.flow(pay)
    assert [task.apply().get(), task.apply().get()] == [1, 2]
    with pytest.raises(InvalidInputError, match="running durable task"):
        task()
    with pytest.raises(InvalidInputError, match="new id in each run"):
        outcome(flows, lambda _: task.apply(throw=True))


@pytest.mark.parametrize("is_async", [False, True])
def test_each_item_of_a_map_has_its_own_receipt(flows, ledger, is_async):
    def book(_item):
        ledger.book_once()

    async def abook(item):
        await asyncio.to_thread(book, item)

    task = flows.app.task(shared=False)(abook if is_async else book)
    for canvas in (task.map([1] * 4), task.starmap([(1,)] * 4), task.chunks([(1,)] * 4, 2)):
        before = ledger.count()
        canvas.delay()
        flows.work()
        assert ledger.count() == before + 4


def test_each_inline_error_callback_has_its_own_receipt(flows, ledger):
    seen = []

    def pay(_task):
        ledger.book_once()
        raise KeyError

    @flows.app.task(shared=False)
    def refund(request, _error, _traceback):
        seen.append((ledger.book_once(), len(request.errbacks)))

    @flows.app.task(shared=False)
    async def arefund(request, _error, _traceback):
        seen.append((await asyncio.to_thread(ledger.book_once), len(request.errbacks)))

    flows.flow(pay).apply_async(link_error=[refund.s(), refund.s(), arefund.s()])
    flows.work()
    ledger.outbox.find_tasks(state="failed").change("retry", by="ada", why="test")
    flows.work()
    assert seen == [(2, 3), (3, 3), (4, 3)] * 2


@pytest.mark.parametrize("kind", [kind for kind in async_sessions.KINDS if not kind.startswith("scoped")])
def test_calls_on_one_connection_can_be_nested_but_not_concurrent(flows, ledger, server, kind):
    async def book_two(session, names):
        def book(name):
            return ledger.outbox.arun_once(name, insert, session, session=session)

        first, second = await asyncio.gather(*map(book, names), return_exceptions=True)
        assert first is None
        assert isinstance(second, InvalidInputError)
        assert "another call is running" in str(second)
        await book(names[1])

    async def insert(session):
        await async_sessions.sql(session, BOOK)

    @flows.app.task(shared=False)
    async def pay():
        async with async_sessions.opened(kind, server.url) as session:
            await book_two(session, ["a", "b"])
            await ledger.outbox.arun_once("outer", book_two, session, ["c", "d"], session=session)
            await session.commit()

    pay.delay()
    flows.work()
    assert ledger.count() == 4


def test_misuse_is_refused(flows, ledger, admin, connection):
    def pay(_task):
        for name, function, session, message in (
            ("book", ledger.book, None, "needs a PostgreSQL transaction"),
            ("book", ledger.book, admin, "outside a transaction"),
            ("", ledger.book, connection, "the name"),
            ("book", lambda: asyncio.sleep(0), connection, "arun_once"),
            ("book", lambda: "x" * 20_000_000, connection, "the limit"),
            ("book", connection.rollback, connection, "must not commit"),
        ):
            with pytest.raises(InvalidInputError, match=message):
                ledger.outbox.run_once(name, function, session=session)
            connection.commit()

    outcome(flows, pay)
    assert ledger.results() == []


def test_a_missing_privilege_or_table_is_explained(flows, ledger, connection):
    def pay(_task):
        connection.execute("CREATE ROLE booker; SET LOCAL ROLE booker")
        with pytest.raises(AccessDeniedError, match="GRANT SELECT, INSERT, UPDATE, DELETE"):
            ledger.book_once()
        connection.rollback()
        ledger.admin.execute("DROP TABLE outbox.receipts")
        with pytest.raises(ConfigurationError, match="outbox schema"):
            ledger.book_once()

    outcome(flows, pay)
    assert ledger.outbox.find_tasks(state="succeeded").change("erase", by="ada", why="test").settled == 1


def test_a_django_database_that_is_not_postgresql_is_refused(flows):
    sqlite = DatabaseWrapper({"NAME": ":memory:"})
    with pytest.raises(InvalidInputError, match="only PostgreSQL"):
        outcome(flows, lambda _: flows.app.outbox.run_once("book", int, session=sqlite))
