"""The shop's Celery app. Run it from this folder with `outbox dev --app tasks`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from celery import Celery

from outbox_core import DurableTask, install

if TYPE_CHECKING:
    from bson import ObjectId

app = Celery("shop", broker="redis://localhost:6379/0")
outbox = install(app)


@app.task(base=DurableTask, autoretry_for=(OSError,), retry_backoff=True)
def send_receipt(order_id: ObjectId, email: str) -> None:
    """Runs at least once. A real mail service would take the order id as its idempotency key."""
    print(f"Receipt for order {order_id} sent to {email!r}")


@app.task(base=DurableTask, bind=True, transactional=True)
def count_receipt(self: DurableTask, order_id: ObjectId) -> None:
    """Commits exactly once, so the counter is never too high."""
    orders = self.transaction.database["orders"]
    orders.update_one({"_id": order_id}, {"$inc": {"receipts": 1}}, session=self.transaction.session)
