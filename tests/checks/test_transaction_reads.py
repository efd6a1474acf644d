"""Reads without `session=` in a transaction that the outbox has opened."""

import asyncio
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta

import pytest
from pymongo import AsyncMongoClient, MongoClient

from outbox_core import Batch, StrictModeError
from tests.checks.writes import WRITES

READS = {
    "find": lambda rows: len(list(rows.find())),
    "find_one": lambda rows: int(rows.find_one() is not None),
    "find with None": lambda rows: len(list(rows.find({}, session=None))),
    "aggregate": lambda rows: len(list(rows.aggregate(pipeline=[{"$match": {}}]))),
    "distinct": lambda rows: len(rows.distinct("_id", None, None)),
    "count_documents": lambda rows: rows.count_documents({}),
    "with_options": lambda rows: rows.with_options().count_documents({}),
    "its database": lambda rows: rows.database.with_options().get_collection("rows").count_documents({}),
    "its client": lambda rows: rows.database.client[rows.database.name].rows.count_documents({}),
    "get_database": lambda rows: rows.database.client.get_database(rows.database.name).rows.count_documents({}),
    "$lookup": lambda rows: len(
        rows.database.aggregate([{"$documents": [{}]}, {"$lookup": {"from": "rows", "pipeline": [], "as": "all"}}])
        .next()
        .get("all")
    ),
}


def run_in(app, place, body, between=lambda: None):
    """Return the result of a task that calls `body` with its transaction. `between` separates two turns."""
    options = {"transactional": place in {"task", "batch"}, "batch": Batch(wait=0) if place == "batch" else None}

    @app.task(name="read", bind=True, shared=False, **options)
    def read(self, calls=None):
        if place == "step":
            return self.step.transaction("read", body)
        if place == "run_in_transaction":
            return app.outbox.run_in_transaction("default", body)
        value = body(self.transaction)
        return calls[0].succeed(value) if calls else value

    result = read.delay()
    for _ in range(2):
        app.outbox.run_slice("default", queue="#limit:read" if place == "batch" else "")
        between()
    assert result.state == "SUCCESS", result.result
    return result.result


@pytest.mark.usefixtures("rows")
@pytest.mark.parametrize(
    "place", [pytest.param("task", marks=pytest.mark.quick), "batch", "step", "run_in_transaction"]
)
def test_a_read_sees_the_transactions_write_unless_it_is_outside_the_transaction(make_app, place):
    app = make_app()

    def body(transaction):
        own = transaction.database.rows
        own.insert_one({}, session=transaction.session)
        with app.outbox.outside_transaction():
            outside = {name: read(own) for name, read in READS.items()}
        return [{name: read(own) for name, read in READS.items()}, outside]

    assert run_in(app, place, body) == [dict.fromkeys(READS, 1), dict.fromkeys(READS, 0)]


def test_a_concurrent_change_of_what_was_read_is_not_lost(make_app, rows):
    rows.insert_one({"_id": 1, "balance": 0})

    def credit(transaction):
        balance = transaction.database.rows.find_one()["balance"]
        if not balance:
            rows.update_one({}, {"$inc": {"balance": 10}})
        transaction.database.rows.update_one({}, {"$set": {"balance": balance + 10}}, session=transaction.session)

    run_in(make_app(), "step", credit)
    assert rows.find_one()["balance"] == 20


def test_what_cannot_run_in_a_transaction_and_other_clients_stay_outside_it(make_app, rows, mongo_server):
    rows.insert_one({})

    def body(transaction):
        own = transaction.database.rows
        own.create_index("n")
        own.insert_one({}, session=transaction.session)
        with MongoClient(mongo_server.url) as other, own.database.client.start_session() as session:
            assert other[own.database.name].rows.count_documents({}) == own.count_documents({}, session) == 1
            other[own.database.name].rows.insert_one({"log": "declined"})
        assert own.estimated_document_count() > 0
        assert len(list(own.aggregate([{"$indexStats": {}}]))) == len(own.index_information()) == 2
        assert len(list(own.aggregate([{"$unionWith": "rows"}]))) == 4
        assert own.database.client.local["oplog.rs"].find_one()
        assert own.database.system.views.find_one() is None
        raise LookupError

    with pytest.raises(LookupError):
        make_app().outbox.run_in_transaction("default", body)
    assert (rows.count_documents({}), rows.count_documents({"log": "declined"})) == (2, 1)


@pytest.mark.parametrize("place", ["task", "step"])
def test_an_index_of_a_collection_that_the_transaction_has_read_is_built(make_app, rows, mongo_harness, place):
    app = make_app()
    rows.insert_one({})

    def body(transaction):
        own = transaction.database.rows
        own.find_one()
        own.create_index("n")
        own.insert_one({}, session=transaction.session)

    run_in(app, place, body, between=lambda: mongo_harness.advance(timedelta(seconds=3)))
    assert (list(rows.index_information()), rows.count_documents({})) == (["_id_", "n_1"], 2)


@pytest.mark.usefixtures("rows")
def test_a_handle_that_outlives_its_transaction_reads_without_it(make_app):
    def body(transaction):
        transaction.database.rows.insert_one({}, session=transaction.session)
        return transaction.database.rows, copy_context()

    own, context = make_app().outbox.run_in_transaction("default", body)
    assert own.count_documents({}) == context.run(own.count_documents, {}) == 1


def run_async(app, url, rows, body, *, catches=False):
    """Call a task whose step awaits `body(rows, session)` in an asynchronous transaction."""

    @app.task(name="bill", bind=True, autoretry_for=(Exception,), shared=False)
    async def bill(self):
        async with AsyncMongoClient(url) as client:
            own = client[rows.database.name].rows
            with suppress(*([StrictModeError] if catches else [])):
                return await self.step.transaction("bill", lambda session: body(own, session), client=client)

    result = bill.delay()
    app.outbox.run_slice("default")
    return result


def test_the_reads_of_an_asynchronous_transaction_join_it(make_app, rows, mongo_server):
    app = make_app()

    async def body(own, session):
        before = await asyncio.gather(own.count_documents({}), own.count_documents({}))
        await own.insert_one({"_id": 1}, session=session)
        with app.outbox.outside_transaction():
            outside = await own.find_one()
        found = [await own.find().to_list(), await (await own.aggregate([])).to_list(), [await own.find_one()]]
        await own.estimated_document_count()
        return [before, outside, found, await own.distinct("_id"), await own.count_documents({})]

    assert run_async(app, mongo_server.url, rows, body).result == [[0, 0], None, [[{"_id": 1}]] * 3, [1], 1]


@pytest.mark.parametrize(
    ("method", "catcher"), [*((name, None) for name in WRITES), ("insert_one", "body"), ("insert_one", "task")]
)
def test_an_asynchronous_write_without_session_fails_the_task(make_app, rows, mongo_server, method, catcher):
    async def body(own, session):
        await own.insert_one({}, session=session)
        with suppress(*([StrictModeError] if catcher == "body" else [])):
            await WRITES[method](own)

    result = run_async(make_app(), mongo_server.url, rows, body, catches=catcher == "task")
    assert (result.state, type(result.result), rows.count_documents({})) == ("FAILURE", StrictModeError, 0)
    assert "[write-without-session:bill]" in str(result.result)
