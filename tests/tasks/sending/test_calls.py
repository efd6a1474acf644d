"""What a call stores, when it commits, and what is refused."""

import asyncio
import threading
from contextlib import closing, suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta

import pytest
from bson import ObjectId
from celery import Celery, Task, chord, group
from pymongo import AsyncMongoClient, MongoClient, WriteConcern

from outbox_core import ConfigurationError, DurableTask, InvalidInputError, TransientError, install
from outbox_core.common.limits import Limits
from outbox_core.engine.store import effects as effect_store
from outbox_core.settings import Settings
from tests.tasks.deployment import free_ports, published

pytestmark = [pytest.mark.quick, pytest.mark.promise("T01")]


@pytest.fixture
def rows(mongo_harness):
    return lambda: mongo_harness.raw("trigger_effects")


@pytest.fixture
def session(mongo_server):
    with MongoClient(mongo_server.url) as client, client.start_session() as started:
        yield started


@pytest.mark.parametrize("commits", [True, False])
def test_calls_commit_or_abort_with_the_callers_transaction(app, echo, session, rows, commits):
    echo.apply_async(task_id="existing")
    session.start_transaction()
    for task_id in ("existing", "new", "new"):
        echo.apply_async(task_id=task_id, session=session)
    (echo.s() | echo.s()).apply_async(session=session)
    group(echo.s(), echo.s()).apply_async(session=session, tenant="acme")
    with app.outbox.using(session):
        echo.delay()
        with app.outbox.batch():
            echo.delay()
            echo.apply_async(tenant="other")
    assert len(rows()) == 1
    (session.commit_transaction if commits else session.abort_transaction)()
    assert len(rows()) == (8 if commits else 1)


def test_a_call_joins_run_in_transaction_even_inside_a_batch(app, echo, rows):
    with app.outbox.batch(), suppress(ZeroDivisionError):
        kept = app.outbox.run_in_transaction("acme", lambda _: echo.delay())
        app.outbox.run_in_transaction("acme", lambda _: (echo.delay(), 1 / 0))
    assert [row["_id"] for row in rows()] == [f"acme|#task|{kept.id}"]


@pytest.mark.long
def test_a_batch_writes_in_chunks_and_keeps_its_calls_after_an_error(app, echo, rows):
    with suppress(ZeroDivisionError), app.outbox.batch():
        for number in range(1_005):
            echo.delay(number)
        assert len(rows()) == 1_000
        raise ZeroDivisionError
    assert len(rows()) == 1_005


def test_a_copied_context_does_not_keep_the_session(app, echo, session, rows):
    with session.start_transaction(), app.outbox.using(session):
        context = copy_context()
    context.run(echo.delay)
    assert len(rows()) == 1


def test_an_object_id_arrives_as_one_even_with_extended_results(app, work):
    app.conf.result_extended, given = True, {"ids": [ObjectId()]}
    result = app.task(name="same")(lambda value: value == given).delay(given)
    work()
    assert (result.get(1), result.args) == (True, [{"ids": [str(given["ids"][0])]}])


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"args": (object(),)}, "cannot be stored as JSON"),
        ({"args": ({"__type__": "mine", "__value__": 1},)}, "cannot be stored as JSON"),
        ({"args": ("x" * 17_000_000,)}, "16 MiB"),
        ({"args": "text"}, "args must be"),
        ({"tenant": ""}, "tenant"),
        ({"task_id": "a|b"}, "task_id"),
        ({"countdown": float("nan")}, "countdown"),
        ({"eta": 5}, "eta"),
        ({"expires": "soon"}, "expires"),
        ({"time_limit": -1}, "time limit"),
        ({"priority": "high"}, "priority"),
        ({"queue": "a\nb"}, "queue"),
        ({"serializer": "unknown"}, "register it with kombu"),
        ({"exchange": "feeds", "routing_key": "feed.import"}, "to 0 of the queues"),
        ({"headers": {"expires": "never"}}, "headers"),
        ({"own_option": object()}, "cannot be stored as JSON"),
        ({"link": "echo"}, "must be a signature"),
        ({"session": "text"}, "session"),
    ],
)
def test_an_invalid_call_raises_and_stores_nothing(echo, rows, options, problem):
    with pytest.raises(InvalidInputError, match=problem):
        echo.apply_async(**options)
    assert rows() == []


def test_a_call_that_cannot_be_durable_is_refused(app, echo, rows, session):
    plain = app.task(name="plain", base=Task)(lambda *_: None)
    for call, problem in [
        (chord([echo.s(), plain.s()], echo.s().set(countdown="soon")).delay, "countdown"),
        (chord([plain.s(), echo.s(), echo.s(object())], echo.s()).delay, "JSON"),
        (chord([echo.s(), echo.s().set(tenant="other")], echo.s()).delay, "belongs to tenant default"),
        (group(plain.s(), echo.s(), echo.s().set(eta=5)).delay, "eta"),
        (group(echo.s(), plain.s(object())).delay, "cannot be encoded"),
        ((plain.s() | echo.s().set(countdown="soon")).delay, "countdown"),
        ((echo.s() | echo.s().set(tenant="other")).delay, "inherits tenant"),
        ((echo.s() | echo.s().set(countdown="soon")).delay, "countdown"),
        (lambda: plain.apply_async(durable=True), "not durable"),
        (lambda: plain.apply_async(ordering_key="k"), "cannot have an ordering key"),
        (lambda: plain.apply_async(session=session), "cannot join a transaction"),
        (lambda: echo.apply_async(session=session), "no transaction"),
    ]:
        with pytest.raises(InvalidInputError, match=problem):
            call()
    with session.start_transaction(write_concern=WriteConcern(1)), pytest.raises(InvalidInputError, match="majority"):
        echo.apply_async(session=session)
    assert published(app) == []
    plain.map([1]).delay()
    app.tasks["outbox.sweep_tick"].delay()
    assert rows() == []


def test_a_call_needs_an_outbox_and_a_reachable_database():
    app = Celery(broker="memory://", set_as_current=False)

    @app.task(base=DurableTask, shared=False)
    def task(): ...

    with pytest.raises(ConfigurationError, match=r"install\(app\)"):
        task.delay()
    before = dict(app.conf)
    limits = Limits(op_timeout=timedelta(seconds=0.1), gap_grace=timedelta(seconds=0.2))
    with closing(install(app, Settings(mongo_url=f"mongodb://127.0.0.1:{free_ports(1)[0]}", limits=limits))) as outbox:
        assert (install(app), dict(app.conf)) == (outbox, before)
        with pytest.raises(TransientError):
            task.delay()


def test_a_distant_eta_is_only_a_stored_call(echo, rows, work):
    eta = datetime.now(UTC).replace(microsecond=0) + timedelta(days=30)
    echo.apply_async(eta=eta)
    work()
    assert [(row["not_before"], row["claims"]) for row in rows()] == [(eta, 0)]


@pytest.mark.promise("T07")
@pytest.mark.parametrize("commits", [True, False])
def test_async_calls_and_appends_join_the_transaction(app, echo, mongo_server, mongo_harness, rows, commits):
    async def main():
        async with AsyncMongoClient(mongo_server.url) as client, client.start_session() as session:
            await session.start_transaction()
            await echo.aapply_async((1,), task_id="one", session=session)
            async with app.outbox.using(session):
                await echo.adelay(2)
                (echo.s(3) | echo.s()).delay()
            first = await app.outbox.aappend("acme", type="order", event_id="e", session=session)
            (again,) = await app.outbox.aappend_many("acme", [{"type": "order", "event_id": "e"}], session=session)
            assert (again.seq, again.duplicate, rows()) == (first.seq, True, [])
            with pytest.raises(InvalidInputError, match="aapply_async"):
                echo.apply_async(session=session)
            await (session.commit_transaction if commits else session.abort_transaction)()

    asyncio.run(main())
    assert len(rows()) == (3 if commits else 0)
    assert [entry.get("void", False) for entry in mongo_harness.raw("board_events")] == [not commits]


@pytest.mark.promise("T07")
def test_a_slow_call_leaves_the_loop_free_and_cannot_outlive_a_cancelled_transaction(
    echo, mongo_server, rows, monkeypatch
):
    reached, resume, insert = threading.Event(), threading.Event(), effect_store.insert_all
    monkeypatch.setattr(effect_store, "insert_all", lambda *args: (reached.set(), resume.wait(30), insert(*args))[-1])

    async def order():
        async with AsyncMongoClient(mongo_server.url) as client, client.start_session() as session:
            await session.with_transaction(lambda session: echo.aapply_async(session=session))

    async def main():
        request = asyncio.create_task(order())
        assert await asyncio.to_thread(reached.wait, 30)
        request.cancel()
        finished, _ = await asyncio.wait([request], timeout=0.2)
        resume.set()
        await asyncio.wait([request])
        assert (finished, request.cancelled()) == (set(), True)

    asyncio.run(main())
    assert rows() == []
