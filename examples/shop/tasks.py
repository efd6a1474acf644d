"""The shop's Celery app. Run it from this folder with `outbox dev`.

The tasks have explicit names, because the files in compose/ import this module as `examples.shop.tasks`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery import Celery
from celery.schedules import crontab
from pymongo import MongoClient

from outbox_core import DurableTask, install

if TYPE_CHECKING:
    from bson import ObjectId

    from outbox_core import OutboxTransaction

app = Celery("shop", broker="redis://localhost:6379/0")
outbox = install(app, periodic=True)
app.conf.beat_schedule = {"close the day": {"task": "shop.close_day", "schedule": crontab(hour=3, minute=0)}}
gateway = MongoClient[Any](outbox.settings.mongo_url.get_secret_value(), w="majority", connect=False)


@app.task(name="shop.send_receipt", base=DurableTask, autoretry_for=(OSError,), retry_backoff=True)
def send_receipt(order_id: ObjectId, email: str) -> None:
    """Runs at least once. A real mail service would take the order id as its idempotency key."""
    print(f"Receipt for order {order_id} sent to {email!r}")


@app.task(name="shop.count_receipt", base=DurableTask, bind=True, transactional=True)
def count_receipt(self: DurableTask, order_id: ObjectId) -> None:
    """Commits exactly once, so the counter is never too high."""
    orders = self.transaction.database["orders"]
    orders.update_one({"_id": order_id}, {"$inc": {"receipts": 1}}, session=self.transaction.session)


@app.task(name="shop.fulfil", base=DurableTask, bind=True)
def fulfil(self: DurableTask, order_id: ObjectId, total: int) -> str:
    """Continues after its last finished step. A crash can repeat the charge, so the gateway gets a key."""
    charge = self.step.run("charge", lambda: charge_card(total, self.step.idempotency_key))
    self.step.transaction("reserve", lambda transaction: reserve(transaction, order_id, charge))
    approver = self.step.wait_for("approved")
    return str(self.step.call("ship", ship.s(order_id, approver)))


def charge_card(amount: int, idempotency_key: str) -> str:
    """A fake gateway. Like a real one, it is outside the shop's transactions, and charges once for each key."""
    charges = gateway[outbox.settings.mongo_db]["gateway_charges"]
    charges.update_one({"_id": idempotency_key}, {"$setOnInsert": {"amount": amount}}, upsert=True)
    return idempotency_key


def reserve(transaction: OutboxTransaction, order_id: ObjectId, charge: str) -> None:
    database, session = transaction.database, transaction.session
    database["reservations"].insert_one({"order": order_id, "charge": charge}, session=session)
    database["orders"].update_one({"_id": order_id}, {"$set": {"status": "reserved"}}, session=session)


@app.task(name="shop.ship", base=DurableTask, bind=True, transactional=True)
def ship(self: DurableTask, order_id: ObjectId, approver: str) -> str:
    database, session = self.transaction.database, self.transaction.session
    shipment = database["shipments"].insert_one({"order": order_id, "approved_by": approver}, session=session)
    database["orders"].update_one({"_id": order_id}, {"$set": {"status": "shipped"}}, session=session)
    return str(shipment.inserted_id)


@app.task(name="shop.close_day", base=DurableTask, bind=True, transactional=True)
def close_day(self: DurableTask) -> None:
    """Runs once a night, with any number of workers, and with or without beat."""
    database, session = self.transaction.database, self.transaction.session
    shipped = database["orders"].count_documents({"status": "shipped"}, session=session)
    day = self.request.scheduled_for.date().isoformat()
    database["days"].insert_one({"day": day, "shipped": shipped}, session=session)


@app.task(name="shop.send_report", base=DurableTask, bind=True)
def send_report(self: DurableTask, email: str) -> None:
    """Each customer who asks for it has a schedule of their own."""
    print(f"Report for the week up to {self.request.scheduled_for:%d %B} sent to {email!r}")
