"""The demo's Celery app. Each task records its work in the collection `ledger`, from which the demo counts."""

import os
import time
from typing import Any

from celery import Celery
from pymongo import MongoClient
from pymongo.client_session import ClientSession

from outbox_core import DurableTask, Match, install

TENANT = "demo"
ACTIONS = ("opened", "closed", "submitted")

app = Celery("demo")
outbox = install(app, durable=["demo.*"])
client = MongoClient[Any](outbox.settings.mongo_url.get_secret_value(), connect=False)
database = client[outbox.settings.mongo_db]


def record(session: ClientSession, kind: str, key: str) -> None:
    """The ledger has no unique index, so work that is committed twice has two entries."""
    entry = {"kind": kind, "key": key, "process": os.getpid()}
    session.client[database.name]["ledger"].insert_one(entry, session=session)


@app.task(name="demo.notify", bind=True, transactional=True, on=Match(actions=ACTIONS))
def notify(self: DurableTask, event: dict[str, Any]) -> None:
    record(self.transaction.session, "notifications", event["event_id"])


@app.task(name="demo.deploy", bind=True, transactional=True)
def deploy(self: DurableTask, event: dict[str, Any]) -> None:
    record(self.transaction.session, "one-shots", event["subject"])


@app.task(name="demo.send_receipt", bind=True, transactional=True, on=Match(types=("order.placed",)))
def send_receipt(self: DurableTask, event: dict[str, Any]) -> None:
    record(self.transaction.session, "receipts", event["subject"])


@app.task(name="demo.charge", bind=True)
def charge(self: DurableTask, order: str) -> None:
    """What precedes the step runs at least once, and the step's transaction commits exactly once."""
    database["starts"].insert_one({"order": order, "worker": self.request.hostname})
    time.sleep(1)
    self.step.transaction("book", lambda transaction: record(transaction.session, "payments", order))
