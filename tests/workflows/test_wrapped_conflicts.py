"""Write conflicts that reach a transaction inside another exception."""

import asyncio
from contextlib import suppress

import pytest
from pymongo import InsertOne, UpdateOne
from pymongo.errors import BulkWriteError, ClientBulkWriteException, DuplicateKeyError, OperationFailure, PyMongoError

from outbox_core import ContentionError, InvalidInputError
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.mongo.errors import conflict_in
from tests.waiting import wait_until
from tests.workflows.async_transactions import on_mongo, only

pytestmark = pytest.mark.promise("T12")

SELL = {"$inc": {"sold": 1}}


@pytest.fixture
def stock(shop):
    """The shop, with a document that `note_body` changes during the first body."""

    def note_body():
        shop.bodies.append(None)
        if len(shop.bodies) == 1:
            shop.rows.update_one({"_id": "stock"}, {"$inc": {"sold": 10}})

    shop.rows.insert_one({"_id": "stock", "sold": 0})
    shop.note_body = note_body
    shop.rows_in = lambda session: session.client[shop.rows.database.name].rows
    shop.outcome = lambda: (len(shop.bodies), shop.rows.find_one("stock")["sold"])
    return shop


@pytest.fixture
def client_bulk_writes(stock):
    if stock.admin.server_info()["versionArray"] < [8]:
        pytest.skip("a client's bulk_write needs MongoDB 8.0")


def sell_in_bulk(rows, session):
    return session.client.bulk_write([UpdateOne({"_id": "stock"}, SELL, namespace=rows.full_name)], session=session)


def sell_in_group(rows, session):
    errors = []
    for _ in range(2):
        try:
            rows.update_one({"_id": "stock"}, SELL, session=session)
        except PyMongoError as error:
            errors.append(error)
        else:
            return
    raise ExceptionGroup("outer", [ExceptionGroup("inner", errors)])


@on_mongo
@pytest.mark.usefixtures("client_bulk_writes")
@pytest.mark.parametrize("sell", [sell_in_bulk, sell_in_group])
@pytest.mark.parametrize("kind", ["step", "transactional", "run_in_transaction"])
def test_a_synchronous_body_is_called_again(flows, stock, sell, kind):
    def body(transaction):
        rows = stock.rows_in(transaction.session)
        rows.find_one(session=transaction.session)
        stock.note_body()
        sell(rows, transaction.session)

    if kind == "run_in_transaction":
        flows.app.outbox.run_in_transaction("default", body)
    else:
        step = flows._task("step", lambda self: self.step.transaction("sell", body))
        whole = flows._task("whole", lambda _: body(current_transaction.get()), transactional=True)
        result = (step if kind == "step" else whole).delay()
        wait_until(lambda: flows.work() or result.ready())
        flows.result(result)
    assert stock.outcome() == (2, 11)


async def sell_in_task_groups(rows, session):
    async def inner():
        async with asyncio.TaskGroup() as group:
            group.create_task(rows.update_one({"_id": "stock"}, SELL, session=session))

    async with asyncio.TaskGroup() as group:
        group.create_task(inner())


@on_mongo
@pytest.mark.usefixtures("client_bulk_writes")
@pytest.mark.parametrize("sell", [sell_in_bulk, sell_in_task_groups])
def test_an_async_body_is_called_again(flows, stock, sell):
    async def body(session):
        rows = stock.rows_in(session)
        await rows.find_one(session=session)
        stock.note_body()
        await sell(rows, session)

    flows.result(stock.run(only(body)))
    assert stock.outcome() == (2, 11)


@on_mongo
@pytest.mark.usefixtures("client_bulk_writes")
@pytest.mark.parametrize("sell", [sell_in_bulk, sell_in_task_groups])
def test_a_body_that_has_caught_a_duplicate_key_is_not_called_again(flows, stock, sell):
    async def body(session):
        stock.note_body()
        rows = stock.rows_in(session)
        with suppress(ClientBulkWriteException):
            await session.client.bulk_write([InsertOne({"_id": "stock"}, namespace=rows.full_name)], session=session)
        await sell(rows, session)

    with pytest.raises(InvalidInputError, match=r"caught an error that aborted its transaction.*E11000"):
        flows.result(stock.run(only(body)))
    assert stock.outcome() == (1, 10)


def labelled(code):
    return OperationFailure("refused", code, {"errorLabels": ["TransientTransactionError"]})


def in_bulk(code):
    return BulkWriteError({"writeErrors": [{"code": code, "errmsg": "refused"}]})


@pytest.mark.parametrize(
    ("errors", "code"),
    [
        ([labelled(251), labelled(112)], 112),
        ([labelled(112), OperationFailure("concurrent", 117), ContentionError("a call")], 112),
        ([in_bulk(112)], 112),
        ([in_bulk(11000)], None),
        ([labelled(112), ValueError("the application's")], None),
        ([labelled(251), DuplicateKeyError("duplicate", 11000)], None),
        ([labelled(251), in_bulk(11000)], None),
        ([OperationFailure("concurrent", 117)], None),
    ],
)
def test_a_group_is_a_conflict_only_if_it_has_no_other_cause(errors, code):
    conflict = conflict_in(ExceptionGroup("body", errors))
    assert (conflict and conflict.code) == code
