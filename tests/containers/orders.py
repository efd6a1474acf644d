"""Runs in a container: `place N` stores and approves N orders of the shop, and `count` prints what became of them."""

import json
import sys

from examples.shop.tasks import count_receipt, fulfil, gateway, outbox, send_receipt

database = gateway[outbox.settings.mongo_db]


def place(session):
    order = database.orders.insert_one({"total": 10}, session=session).inserted_id
    send_receipt.apply_async((order, "ann@example.com"), link=count_receipt.si(order), session=session)
    return fulfil.apply_async((order, 10), session=session).id


def count():
    names = ("orders", "gateway_charges", "reservations", "shipments")
    counts = {name: database[name].count_documents({}) for name in names}
    counts["complete"] = database.orders.count_documents({"status": "shipped", "receipts": 1})
    counts["unfinished"] = database.trigger_effects.count_documents({"state": {"$ne": "done"}})
    claims = database.trigger_effects.distinct("claimed_by", {"state": "claimed"})
    return {**counts, "busy": [worker.name for worker in outbox.workers() if worker.worker_id in claims]}


if sys.argv[1] == "count":
    json.dump(count(), sys.stdout)
else:
    outbox.pause_tenant("default", by="test", why="to build a backlog")
    for _ in range(int(sys.argv[2])):
        with gateway.start_session() as session:
            outbox.signal(session.with_transaction(place), "approved", "ann")
    outbox.resume_tenant("default", by="test", why="the backlog is complete")
