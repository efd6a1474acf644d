"""A FastAPI app that awaits a typed async task, and feeds a batch task.

Run it from this folder with `outbox dev --app catalog` and, after `. .outbox-dev/env`, `uvicorn catalog:api`.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from celery import Celery
from celery.exceptions import TimeoutError as ResultTimeoutError
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field
from pymongo import AsyncMongoClient, ReplaceOne
from pymongo.asynchronous.database import AsyncDatabase

from outbox_core import AsyncDurableTask, Batch, BatchCall, durable_task, install


@asynccontextmanager
async def connect() -> AsyncIterator[AsyncDatabase[Any]]:
    """The tasks of a worker process share one client."""
    async with AsyncMongoClient[Any](outbox.settings.mongo_url.get_secret_value(), w="majority") as client:
        yield client[outbox.settings.mongo_db]


app = Celery("catalog", broker="redis://localhost:6379/0", backend="outbox")
outbox = install(app, lifespan=connect)
api = FastAPI()


@durable_task(bind=True, batch=Batch(size=500, wait="1s"))
async def index(self: AsyncDurableTask, calls: list[BatchCall]) -> None:
    """Writes many products with one command. A product without a word in its title fails alone."""
    writes = []
    for call in calls:
        product_id, title = call.args
        if words := title.lower().split():
            writes.append(ReplaceOne({"_id": product_id}, {"words": words}, upsert=True))
        else:
            call.fail(ValueError(f"product {product_id} has no title"))
    if writes:
        await self.lifespan["products"].bulk_write(writes)


@durable_task(bind=True)
async def search(self: AsyncDurableTask, word: str) -> list[int]:
    """Returns the ids of the products that have a word in their title."""
    found = self.lifespan["products"].find({"words": word.lower()}, sort=[("_id", 1)], limit=100)
    return [product["_id"] async for product in found]


class Product(BaseModel):
    id: int = Field(ge=0, lt=2**63)
    title: str = Field(max_length=200)


@api.post("/products", status_code=202)
async def add_products(products: list[Product]) -> None:
    async with outbox.batch():
        for product in products:
            index.delay(product.id, product.title)


@api.get("/products")
async def find_products(word: str) -> list[int]:
    result = await search.adelay(word)
    try:
        return await result.aget(timeout=10)
    except ResultTimeoutError:
        await result.arevoke()
        raise HTTPException(504, "no worker has answered") from None
