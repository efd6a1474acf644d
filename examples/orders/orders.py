"""An order service with FastAPI and MongoDB. See docs/how-to/fastapi.md."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from celery import Celery
from fastapi import FastAPI, HTTPException, Request
from pydantic import BaseModel, Field
from pymongo import AsyncMongoClient
from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.errors import DuplicateKeyError

from outbox_core import AsyncDurableTask, Match, durable_task, install


class Order(BaseModel):
    id: str = Field(pattern=r"^[a-z0-9-]{1,40}$")
    email: str


class OrderPlaced(BaseModel):
    data: Order


@asynccontextmanager
async def connect() -> AsyncIterator[AsyncCollection[Any]]:
    async with AsyncMongoClient[Any](os.environ["OUTBOX_MONGO_URL"], w="majority") as client:
        yield client[os.environ.get("SHOP_DB", "shop")]["orders"]


app = Celery("orders", broker="redis://localhost:6379/0", backend="outbox")
outbox = install(app, lifespan=connect)


@durable_task(on=Match(types=["order.placed"]), pydantic=True)
def confirm(event: OrderPlaced) -> str:
    return f"Confirmation for {event.data.email}"


@durable_task(bind=True)
async def ship(self: AsyncDurableTask, order_id: str) -> None:
    await self.step.wait_for("paid", timeout="7d")
    await self.lifespan.update_one({"_id": order_id}, {"$set": {"status": "shipped"}})
    await outbox.apublish("order.shipped", subject=order_id, event_id=f"shipped-{order_id}")


@asynccontextmanager
async def lifespan(_api: FastAPI) -> AsyncIterator[dict[str, object]]:
    cache: dict[str, dict[str, str]] = {}
    shipped = Match(types=["order.shipped"])
    following = outbox.follow_events(shipped, lambda event: cache.pop(event["subject"], None), on_gap=cache.clear)
    async with connect() as orders, following:
        yield {"orders": orders, "cache": cache}


api = FastAPI(lifespan=lifespan)


@api.post("/orders", status_code=201)
async def place_order(order: Order, request: Request) -> None:
    orders = request.state.orders

    async def place(session: AsyncClientSession) -> None:
        await outbox.apublish("order.placed", order, subject=order.id, session=session)
        await orders.insert_one({"_id": order.id, "status": "placed"}, session=session)
        await ship.aapply_async((order.id,), task_id=f"ship-{order.id}", session=session)

    try:
        async with orders.database.client.start_session() as session:
            await session.with_transaction(place)
    except DuplicateKeyError:
        raise HTTPException(409, "this order exists") from None


@api.get("/orders/{order_id}")
async def read_order(order_id: str, request: Request) -> dict[str, str]:
    # The entry is added before the read, so that an event during the read removes it.
    entry: dict[str, str] = request.state.cache.setdefault(order_id, {})
    if not entry:
        order = await request.state.orders.find_one({"_id": order_id})
        if order is None:
            request.state.cache.pop(order_id, None)
            raise HTTPException(404, "no such order")
        entry["status"] = order["status"]
    return entry


@api.post("/orders/{order_id}/payment", status_code=202)
async def pay(order_id: str, request: Request) -> None:
    await read_order(order_id, request)
    await outbox.asignal(f"ship-{order_id}", "paid", signal_id=f"paid-{order_id}")
