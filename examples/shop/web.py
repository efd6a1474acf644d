"""The shop's API. Run it from this folder with `uvicorn web:api`, after `pip install fastapi beanie uvicorn`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Any

from beanie import Document, PydanticObjectId, init_beanie
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field
from pymongo import AsyncMongoClient
from pymongo.asynchronous.client_session import AsyncClientSession

from outbox_core import EffectNotFoundError, InvalidInputError
from tasks import count_receipt, fulfil, outbox, send_receipt, send_report  # The tasks.py in this folder.


class NewOrder(BaseModel):
    email: str = Field(max_length=254)
    total: int = Field(gt=0, lt=10**9)


class Approval(BaseModel):
    by: str = Field(min_length=1, max_length=100)


class Report(BaseModel):
    email: str = Field(max_length=254)
    timezone: str = "UTC"


class Order(Document, NewOrder):
    receipts: int = 0
    status: str = "placed"

    class Settings:
        name = "orders"


@asynccontextmanager
async def connect(api: FastAPI) -> AsyncIterator[None]:
    async with AsyncMongoClient[Any](outbox.settings.mongo_url.get_secret_value()) as client:
        await init_beanie(client[outbox.settings.mongo_db], document_models=[Order])
        api.state.client = client
        yield


api = FastAPI(lifespan=connect)


@api.post("/orders", status_code=201)
async def place_order(new: NewOrder) -> Order:
    order = Order(**new.model_dump())

    async def save(session: AsyncClientSession) -> None:  # The order and its tasks commit together.
        await order.insert(session=session)
        await send_receipt.aapply_async((order.id, order.email), link=count_receipt.si(order.id), session=session)
        await fulfil.aapply_async((order.id, order.total), task_id=f"fulfil-{order.id}", session=session)

    async with api.state.client.start_session() as session:
        await session.with_transaction(save)
    return order


@api.get("/orders/{order_id}")
async def show_order(order_id: PydanticObjectId) -> Order:
    if order := await Order.get(order_id):
        return order
    raise HTTPException(404, "no such order")


@api.post("/orders/{order_id}/approval", status_code=202)
async def approve_order(order_id: PydanticObjectId, approval: Approval) -> None:
    """The approval may arrive before the task waits for it. Only the first one counts."""
    try:
        await outbox.asignal(f"fulfil-{order_id}", "approved", approval.by, signal_id="approval")
    except EffectNotFoundError:
        raise HTTPException(404, "no such order") from None
    except InvalidInputError:
        raise HTTPException(409, "this order can no longer be approved") from None


@api.put("/customers/{customer_id}/report")
async def order_report(customer_id: int, report: Report) -> datetime | None:
    """Send a report every Monday at 07:00 in the customer's time zone. Returns the time of the first."""
    call = send_report.s(report.email)
    try:
        return await outbox.aschedule_task(f"report-{customer_id}", call, cron="0 7 * * mon", timezone=report.timezone)
    except InvalidInputError as error:
        raise HTTPException(422, str(error)) from None


@api.delete("/customers/{customer_id}/report", status_code=204)
async def cancel_report(customer_id: int) -> None:
    await outbox.aunschedule_task(f"report-{customer_id}")
