"""A small task and a subscriber."""

from __future__ import annotations

import os
import secrets
from typing import Any

from celery import Celery

from outbox_core import DurableTask, Match, install

app = Celery("sizing", broker=os.environ["OUTBOX_BROKER_URL"], task_cls=DurableTask, set_as_current=False)
outbox = install(app)


@app.task(name="shop.send_receipt")  # type: ignore[untyped-decorator]
def send_receipt(order: dict[str, Any]) -> None:
    """Do nothing."""


@app.task(name="shop.confirm", on=Match(types=["order.placed"]))  # type: ignore[untyped-decorator]
def confirm(event: dict[str, Any]) -> None:
    """Do nothing."""


def send(kind: str, count: int) -> None:
    """Send "tasks" or "events" one at a time, each with about 70 bytes of data."""
    for number in range(count):
        order = {"order": number, "email": f"{secrets.token_hex(8)}@example.com", "cents": secrets.randbelow(10**5)}
        if kind == "tasks":
            send_receipt.delay(order)
        else:
            outbox.publish("order.placed", order, subject=f"order-{number}")
