"""`step.transaction` with an async body, on the application's own client."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from pymongo import AsyncMongoClient
from pymongo.errors import DuplicateKeyError, PyMongoError

from outbox_core import InvalidInputError, Match, StrictModeError
from outbox_core.dev import EmbeddedMongo
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.transactions import MongoTransaction
from outbox_core.errors import UnclearCommitError
from outbox_core.tasks.current import current_attempt
from outbox_core.workflows.writer import StepWriter
from tests.cluster.failpoints import failing, write_concern_error
from tests.waiting import wait_until
from tests.workflows.async_transactions import on_mongo, only

pytestmark = pytest.mark.promise("T12")


@pytest.mark.quick
def test_writes_calls_events_and_signals_commit_with_the_step_or_not_at_all(flows, shop):
    outbox = flows.app.outbox
    waiting = flows._task("waiting", lambda self: self.step.wait_for("paid")).delay()
    heard = []
    flows.app.task(name="hear", on=Match(types=["billed"]))(lambda *_, **__: heard.append(1))
    outbox.declare_subscriptions()

    async def body(session):
        number = await shop.write(session)
        flows.total.delay(number)
        await outbox.apublish("billed")
        await outbox.aappend("default", type="billed", session=session)
        await outbox.asignal(waiting.id, "paid", number)
        if number == 1:
            raise OSError
        return number

    async def flow(self, client):
        number = await self.step.transaction("bill", body, client=client)
        await self.step.wait_for("go")
        return number

    result = shop.run(flow, autoretry_for=(OSError,), default_retry_delay=0)
    outbox.signal(result.id, "go")
    flows.work()
    outbox.drain_tenant("default")
    flows.work()
    assert (flows.result(result), flows.result(waiting), flows.ran("total"), heard) == (2, 2, [2], [1, 1])
    assert (shop.committed(), len(shop.bodies)) == ((1, 1), 2)


@pytest.mark.parametrize(
    "write",
    [
        lambda rows, **options: rows.insert_one({}, **options),
        lambda rows, **options: rows.insert_many([{}], **options),
        lambda rows, **options: rows.update_one({}, {"$set": {"n": 1}}, **options),
        lambda rows, **options: rows.find_one_and_delete({}, **options),
    ],
    ids=["insert_one", "insert_many", "update_one", "find_one_and_delete"],
)
def test_only_a_write_that_lacks_its_session_by_mistake_is_refused(flows, shop, monkeypatch, write):
    async def flow(self, client):
        rows = client[shop.rows.database.name].rows

        async def body(session):
            with flows.app.outbox.outside_transaction():
                await write(rows)
            await write(rows, session=session)
            await flows.value.adelay("receipt")

        await self.step.transaction("correct", body, client=client)
        await write(rows)
        assert findings == []
        await self.step.transaction("wrong", lambda _session: forgetful(rows), client=client)

    async def forgetful(rows):
        await write(rows)

    findings = []
    monkeypatch.setattr(flows.app.outbox.runtime.checks, "on_failure", findings.append)
    result = shop.run(flow)
    assert (type(result.result), [one.key for one in findings]) == (StrictModeError, ["write-without-session:bill"])


def test_a_write_conflict_calls_the_body_again(flows, shop):
    shop.rows.insert_one({"_id": "stock", "sold": 0})

    async def body(session):
        number = await shop.write(session)
        if number == 1:
            shop.rows.update_one({"_id": "stock"}, {"$inc": {"sold": 10}})
        rows = session.client[shop.rows.database.name].rows
        await rows.update_one({"_id": "stock"}, {"$inc": {"sold": 1}}, session=session)
        return number

    result = shop.run(only(body))
    assert (flows.result(result), flows.row(result)["claims"], shop.committed()) == (2, 1, (2, 1))
    assert shop.rows.find_one("stock")["sold"] == 11


@pytest.mark.parametrize("flows", ["memory"], indirect=True)
def test_a_run_that_lost_its_claim_commits_nothing(flows, kit, shop):
    async def body(session):
        if not shop.bodies:
            kit.advance(timedelta(hours=1))
            flows.app.outbox.tenant("default").effects.reclaim()
        return await shop.write(session)

    result = shop.run(only(body))
    kit.run_to_the_end()
    assert (flows.result(result), shop.committed()) == (2, (1, 1))


@on_mongo
def test_a_revoked_task_commits_nothing(flows, shop):
    async def body(session):
        await shop.write(session)
        with flows.app.outbox.outside_transaction():
            await flows.app.outbox.arevoke(current_attempt.get().run.effect.task_id)

    result = shop.run(only(body))
    assert (flows.row(result)["outcome"], shop.committed()) == ("revoked", (0, 0))


@on_mongo
def test_a_renewal_of_the_lease_does_not_abort_a_slow_body(flows, shop):
    async def body(session):
        number = await shop.write(session)
        run = current_attempt.get().run
        assert run.store.effects.renew(run.claim, [run.effect.effect_id], run.limits.effect_lease) == 1
        return number

    assert flows.result(shop.run(only(body))) == 1


@on_mongo
def test_only_the_commit_is_repeated_if_its_answer_is_unclear(flows, shop):
    with failing(shop.admin, ["commitTransaction"], write_concern_error(64), times=2, app_name="shop") as fault:
        result = shop.run(only(shop.write))
    assert (fault.hits, flows.result(result), shop.committed()) == (2, 1, (1, 1))


@on_mongo
@pytest.mark.parametrize("has_committed", [True, False])
def test_the_next_claim_finds_out_whether_an_unclear_commit_succeeded(flows, shop, monkeypatch, has_committed):
    def commit(transaction):
        monkeypatch.undo()
        if has_committed:
            transaction.commit()
        raise UnclearCommitError("lost")

    async def flow(self, client):
        with suppress(Exception):
            return await self.step.transaction("bill", shop.write, client=client)

    monkeypatch.setattr(MongoTransaction, "commit", commit)
    result = shop.run(flow)
    wait_until(lambda: flows.work() or result.ready())
    assert (flows.result(result), shop.committed()) == (1 if has_committed else 2, (1, 1))


def test_cancelling_the_body_aborts_the_transaction(flows, shop):
    async def flow(self, client):
        async def body(session):
            await shop.write(session)
            limit.reschedule(0)
            await asyncio.Event().wait()

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await self.step.transaction("bill", body, client=client)
        return "gave up"

    assert (flows.result(shop.run(flow)), shop.committed()) == ("gave up", (0, 0))


def test_a_commit_that_has_begun_outlasts_a_cancellation(flows, shop, monkeypatch):
    write = StepWriter.write

    async def flow(self, client):
        step = asyncio.ensure_future(self.step.transaction("bill", shop.write, client=client))

        def cancel_first(*args):
            step.get_loop().call_soon_threadsafe(step.cancel)
            return write(*args)

        monkeypatch.setattr(StepWriter, "write", cancel_first)
        await asyncio.wait([step])
        if step.cancelled():
            raise self.retry(countdown=0)
        return [step.result(), self.request.retries]

    assert (flows.result(shop.run(flow)), shop.committed()) == ([1, 1], (1, 1))


@on_mongo
def test_a_time_limit_aborts_the_transaction(flows, shop):
    async def body(session):
        await shop.write(session)
        await asyncio.Event().wait()

    result = shop.run(only(body), soft_time_limit=1)
    with pytest.raises(SoftTimeLimitExceeded):
        flows.result(result)
    assert shop.committed() == (0, 0)


def test_an_eager_call_commits(flows, shop):
    assert shop.task(only(shop.write)).apply().get() == 1
    flows.work()
    assert shop.committed() == (1, 1)


@on_mongo
def test_tasks_check_calls_no_body(shop, cli):
    names = ["bill"]

    async def flow(self, client):
        for name in names:
            await self.step.transaction(name, shop.write, client=client)
        await self.step.wait_for("go")

    shop.run(flow)
    assert cli("tasks", "check", "--yes", "--json")["departures"] == []
    names.append("tax")
    (departure,) = cli("tasks", "check", "--yes", "--json", code=1)["departures"]
    assert "tax" in departure["place"]
    assert (len(shop.bodies), shop.committed()) == (1, (1, 1))


@pytest.mark.parametrize("says", ["expected a pymongo AsyncMongoClient, not a MongoClient", "as client="])
def test_an_async_body_needs_an_async_client(flows, shop, says):
    client = shop.admin if "expected" in says else None
    result = shop.run(lambda self, _: self.step.transaction("bill", shop.write, client=client))
    with pytest.raises(InvalidInputError, match=says):
        flows.result(result)
    assert shop.bodies == []


@on_mongo
@pytest.mark.long
def test_a_client_of_another_cluster_is_refused_before_the_body(flows, shop, tmp_path):
    with EmbeddedMongo(tmp_path) as other:
        result = shop.run(only(shop.write), url=other.url)
    with pytest.raises(InvalidInputError, match="a transaction cannot span the two"):
        flows.result(result)
    assert shop.bodies == []


def forget(way, coroutine, kept):
    """Leave a coroutine without awaiting it, and return what the body returns."""
    if way == "kept":
        kept.append(coroutine)
    elif way == "task":
        kept.append(asyncio.ensure_future(coroutine))
    return coroutine if way == "returned" else None


@pytest.mark.parametrize("way", ["dropped", "kept", "returned", "task"])
def test_a_write_that_an_async_body_has_not_awaited_fails_the_step(flows, shop, way):
    kept = []

    async def body(session):
        await shop.write(session)
        return forget(way, session.client[shop.rows.database.name].rows.insert_one({}, session=session), kept)

    with pytest.raises(InvalidInputError, match=r"'bill': AsyncCollection.insert_one\(\) was never awaited"):
        flows.result(shop.run(only(body)))
    assert shop.committed() == (0, 0)
    if way == "kept":
        kept.pop().close()


def test_the_other_branches_of_a_failed_body_write_nothing_after_the_abort(flows, shop):
    aborted = asyncio.Event()

    async def write_late(session):
        await aborted.wait()
        await shop.write(session)

    async def refuse():
        raise OSError

    async def flow(self, client):
        with suppress(OSError):
            await only(lambda session: asyncio.gather(write_late(session), refuse()))(self, client)
        aborted.set()
        await asyncio.sleep(0)

    flows.result(shop.run(flow))
    assert (shop.bodies, shop.committed()) == ([], (0, 0))


class Repository:
    def __init__(self, shop, session):
        self.session = session
        self.rows = session.client[shop.rows.database.name].rows

    async def add(self):
        await self.rows.insert_one({}, session=self.session)


@pytest.mark.parametrize("way", ["task", "gather", "call", "nested", "kept"])
def test_an_unawaited_write_need_not_have_the_session_as_a_variable(flows, shop, way):
    kept = []

    async def start():
        kept.append(asyncio.create_task(asyncio.Event().wait()))

    async def body(session):
        await shop.write(session)
        if way == "nested":
            await asyncio.create_task(start())
        elif way == "call":
            kept.append(asyncio.create_task(flows.value.adelay("other")))
        else:
            leave = {"task": asyncio.create_task, "gather": asyncio.gather, "kept": kept.append}[way]
            leave(Repository(shop, session).add())

    with pytest.raises(InvalidInputError, match="was never awaited"):
        flows.result(shop.run(only(body)))
    assert shop.committed() == (0, 0)
    if way == "kept":
        kept.pop().close()


def test_the_other_branches_of_a_failed_body_end_before_the_abort(flows, shop):
    in_transaction = []

    async def linger():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            in_transaction.append(shop.bodies[0].in_transaction)

    async def refuse(session):
        await shop.write(session)
        raise OSError

    with pytest.raises(OSError):  # noqa: PT011
        flows.result(shop.run(only(lambda session: asyncio.gather(linger(), refuse(session)))))
    assert (in_transaction, shop.committed()) == ([True], (0, 0))


def test_asyncio_tasks_of_libraries_and_of_other_branches_continue(flows, shop, mongo_server):
    async def flow(self, client):
        began, ended = asyncio.Event(), asyncio.Event()

        async def sibling():
            await began.wait()
            return await asyncio.create_task(ended.wait())

        async def body(session):
            began.set()
            await other.admin.command("ping")  # Starts the client's monitors.
            asyncio.create_task(asyncio.Event().wait()).cancel()
            await shop.write(session)

        earlier = asyncio.create_task(sibling())
        async with AsyncMongoClient(mongo_server.url) as other:
            await only(body)(self, client)
        ended.set()
        return await earlier

    assert (flows.result(shop.run(flow)), shop.committed()) == (True, (1, 1))


@on_mongo
@pytest.mark.parametrize("kind", ["async", "async, writes again", "sync", "transactional"])
def test_a_body_that_catches_a_duplicate_key_fails_once(flows, shop, kind):
    shop.rows.insert_one({"_id": 1})

    def body(transaction):
        shop.bodies.append(transaction)
        rows = transaction.database.client[shop.rows.database.name].rows
        with suppress(DuplicateKeyError):
            rows.insert_one({"_id": 1}, session=transaction.session)

    async def async_body(session):
        await shop.write(session)
        repository = Repository(shop, session)
        with suppress(DuplicateKeyError):
            await repository.rows.insert_one({"_id": 1}, session=session)
        if kind != "async":
            await repository.add()

    if kind == "sync":
        result = flows._task("bill", lambda self: self.step.transaction("bill", body)).delay()
    elif kind == "transactional":
        result = flows._task("bill", lambda _: body(current_transaction.get()), transactional=True).delay()
    else:
        result = shop.task(only(async_body)).delay()
    flows.work()
    with pytest.raises(InvalidInputError, match=r"caught an error that aborted its transaction.*E11000"):
        flows.result(result)
    assert (len(shop.bodies), shop.committed()) == (1, (1, 0))


@on_mongo
def test_a_body_that_catches_a_conflict_is_called_again(flows, shop):
    shop.rows.insert_one({"_id": 1})

    async def body(session):
        number = await shop.write(session)
        if number == 1:
            shop.rows.update_one({"_id": 1}, {"$inc": {"sold": 1}})
        with suppress(PyMongoError):
            await Repository(shop, session).rows.update_one({"_id": 1}, {"$inc": {"sold": 1}}, session=session)
        return number

    assert (flows.result(shop.run(only(body))), shop.committed()) == (2, (2, 1))


@on_mongo
@pytest.mark.parametrize("kind", ["async", "async, calls a task", "sync"])
def test_a_body_that_commits_is_told_that_its_writes_have_committed(flows, shop, kind):
    def body(transaction):
        transaction.database.client[shop.rows.database.name].rows.insert_one({}, session=transaction.session)
        transaction.session.commit_transaction()

    async def async_body(session):
        await Repository(shop, session).add()
        await session.commit_transaction()
        if kind != "async":
            await flows.value.adelay("receipt")

    result = shop.run((lambda self, _: self.step.transaction("bill", body)) if kind == "sync" else only(async_body))
    with pytest.raises(InvalidInputError, match="writes have committed"):
        flows.result(result)
    assert shop.committed() == (1, 0)


@on_mongo
def test_a_duplicate_key_of_the_outbox_itself_calls_the_body_again(flows, shop):
    shop.rows.insert_one({"_id": 1})

    def body(transaction):
        shop.bodies.append(transaction)
        rows = transaction.database.client[shop.rows.database.name].rows
        insert_all(rows, [{"_id": len(shop.bodies)}], transaction.session)

    flows.result(shop.run(lambda self, _: self.step.transaction("bill", body)))
    assert (len(shop.bodies), shop.committed()) == (2, (2, 0))
