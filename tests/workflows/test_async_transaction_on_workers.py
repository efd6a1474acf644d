"""Transactions in steps on real workers: the guide's examples, and workers that are killed."""

import signal

import pytest

from tests.tasks.releases import examples_of, release
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T12")]

IMPORTS = """
import asyncio, os, pathlib
from contextlib import asynccontextmanager
from pymongo import AsyncMongoClient
from outbox_core import DurableTask
"""
RECEIPT = """
@app.task(base=DurableTask, bind=True)
def send_receipt(self, order_id):
    note(self, f"receipt {order_id}")
"""
BILLING = """
@asynccontextmanager
async def lifespan():
    async with AsyncMongoClient(os.environ["OUTBOX_MONGO_URL"]) as client:
        yield client[os.environ["OUTBOX_MONGO_DB"]]

install(app, lifespan=lifespan)

@app.task(base=DurableTask, bind=True)
async def bill(self, place):
    async def await_kill(here):
        if here == place and not pathlib.Path("killed").exists():
            note(self, place)
            await asyncio.Event().wait()

    async def body(session):
        row = await self.lifespan.charges.insert_one({"place": place}, session=session)
        await send_receipt.adelay(place)
        note(self, "wrote")
        await await_kill("in the body")
        return str(row.inserted_id)

    row_id = await self.step.transaction("bill", body, client=self.lifespan.client)
    await await_kill("after the commit")
    return row_id
"""


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_an_async_transaction_writes_once_although_its_whole_worker_is_killed(deploy, pool):
    shop = deploy()
    shop.environment["OUTBOX_TRANSACTIONAL_TIME_LIMIT"] = "5s"  # The step extends its lease by this and a margin.
    charges = shop.database.create_collection("charges")
    release(shop, IMPORTS + BILLING + RECEIPT)
    worker = shop.worker(f"--pool={pool}")
    bodies = {"in the body": 2, "after the commit": 1}
    results = {place: shop.app.send_task("tasks.bill", [place], durable=True) for place in bodies}
    wait_until(lambda: set(bodies) <= set(shop.notes()))
    assert worker.kill() == -signal.SIGKILL
    assert [row["place"] for row in charges.find()] == ["after the commit"]

    (shop.folder / "killed").touch()
    shop.worker(f"--pool={pool}")
    for place, result in results.items():
        assert [result.get(150)] == [str(row["_id"]) for row in charges.find({"place": place})]
        assert (shop.notes(result).count("wrote"), shop.row(result)["claims"]) == (bodies[place], 2)
    wait_until(lambda: not shop.database["trigger_effects"].count_documents({"state": {"$ne": "done"}}))
    assert [shop.notes().count(f"receipt {place}") for place in bodies] == [1, 1]

    # MongoDB ends the killed client's transaction after up to 90 s. Until then, the database cannot be dropped.
    old = [{"$currentOp": {"idleSessions": True}}, {"$match": {"transaction.timeOpenMicros": {"$gt": 20_000_000}}}]
    wait_until(lambda: not list(shop.database.client.admin.aggregate(old)), 90)


@pytest.mark.parametrize("kind", ["def body(tx)", "async def body(session)"])
def test_the_guides_examples(deploy, kind):
    shop = deploy()
    (example,) = [code for code in examples_of("transactions.md") if kind in code]
    release(shop, IMPORTS + example.replace('["shop"]', f'["{shop.database.name}"]') + RECEIPT)
    shop.worker()
    result = shop.app.send_task("tasks.fulfil", [18], durable=True)
    wait_until(lambda: "receipt 18" in shop.notes())
    shop.app.outbox.signal(result.id, "shipped")
    assert [result.get(30)] == [str(row["_id"]) for row in shop.database["invoices"].find({"order": 18})]
