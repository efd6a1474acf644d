"""The tasks of a multi-tenant agent service. See docs/how-to/agent-service.md."""

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import httpx
from celery import Celery, group
from pymongo import AsyncMongoClient
from pymongo.errors import PyMongoError

from outbox_core import AsyncDurableTask, Limit, RetryLater, durable_task, install
from outbox_core.webhook import STANDARD_BACKOFF, webhook_sender

Json = dict[str, Any]

MAX_TURNS = 20
NEEDS_APPROVAL = {"refund"}
RETRIES: Json = {"autoretry_for": (httpx.HTTPError, PyMongoError), "retry_backoff": True, "max_retries": 10}


@asynccontextmanager
async def connect() -> AsyncIterator[SimpleNamespace]:
    async with (
        AsyncMongoClient[Json](os.environ["OUTBOX_MONGO_URL"], w="majority") as mongo,
        httpx.AsyncClient(base_url=os.environ.get("MODEL_URL", "http://127.0.0.1:8001"), timeout=60) as http,
    ):
        yield SimpleNamespace(db=mongo[os.environ.get("AGENT_DB", "agent")], http=http)


app = Celery("agent", broker="redis://localhost:6379/0", backend="outbox")
outbox = install(app, lifespan=connect)

requests = Limit("requests", rate_limit="500/m")
tokens = Limit("tokens", rate_limit="90000/m")
plan = Limit("plan", rate_limit="20/m", burst=10, per_tenant=True)


@durable_task(bind=True)
async def run_agent(self: AsyncDurableTask, question: str) -> str:
    run_id = self.request.id
    messages: list[Json] = [{"role": "user", "text": question}]
    await self.step.add_undo("model:0", bill.si(run_id))
    for turn in range(MAX_TURNS):
        reply = await self.step.call(f"model:{turn}", ask_model.s(run_id, messages))
        calls = reply["calls"]
        if not calls:
            await self.step.call("bill", bill.si(run_id))
            return str(reply["text"])
        is_allowed = True
        if any(call["tool"] in NEEDS_APPROVAL for call in calls):
            self.output.write({"turn": turn, "calls": calls})
            is_allowed = await self.step.wait_for(f"approval:{turn}")
            self.output.write({"is_allowed": is_allowed})
        results = "denied"
        if is_allowed:
            results = await self.step.call(f"tools:{turn}", group(use_tool.s(call) for call in calls))
        messages += [reply, {"role": "tool", "results": results}]
    raise RuntimeError(f"the model has not finished in {MAX_TURNS} turns")


def estimate(run_id: str, messages: list[Json]) -> int:  # noqa: ARG001 - it gets the task's arguments
    return len(json.dumps(messages)) // 4 + 500


@durable_task(bind=True, limit=[requests, tokens.using(cost=estimate), plan], **RETRIES)
async def ask_model(self: AsyncDurableTask, run_id: str, messages: list[Json]) -> Json:
    async with self.lifespan.http.stream("POST", "/chat", json=messages) as response:
        if response.status_code == httpx.codes.TOO_MANY_REQUESTS:
            await self.ahold_limit(response.headers.get("Retry-After"), limit=requests)
            raise RetryLater(0)
        response.raise_for_status()
        chunk: Json = {}
        try:
            async for line in response.aiter_lines():
                chunk = json.loads(line)
                used = {f"calls.{self.request.id}": chunk["tokens"]}
                await self.lifespan.db.usage.update_one({"_id": run_id}, {"$max": used}, upsert=True)
                if "reply" in chunk:
                    return dict(chunk["reply"])
                self.output.write(chunk["text"])
        finally:
            if chunk:
                await self.areport_cost(tokens, chunk["tokens"])
    raise httpx.ReadError("the model's reply is incomplete")


@durable_task(bind=True, **RETRIES)
async def use_tool(self: AsyncDurableTask, call: Json) -> object:
    body = {**call, "customer": self.tenant}
    response = await self.lifespan.http.post("/tools", json=body, headers={"Idempotency-Key": self.request.id})
    if response.is_client_error and response.status_code not in {408, 429}:  # A retry would get the same answer.
        return {"error": response.status_code, "text": response.text[:1_000]}
    return response.raise_for_status().json()


@durable_task(bind=True, **RETRIES)
async def bill(self: AsyncDurableTask, run_id: str) -> None:
    db = self.lifespan.db
    if usage := await db.usage.find_one({"_id": run_id}):
        invoice = {"customer": self.tenant, "tokens": sum(usage["calls"].values())}
        await db.invoices.update_one({"_id": run_id}, {"$setOnInsert": invoice}, upsert=True)
        await outbox.apublish("run.billed", invoice, subject=run_id, event_id=f"billed-{run_id}", tenant=self.tenant)


async def find_secrets(tenant: str, name: str, lifespan: SimpleNamespace) -> list[str]:
    return [row["secret"] async for row in lifespan.db.secrets.find({"_id": name, "customer": tenant})]


webhook_sender(name="customers", secrets=find_secrets, backoff=STANDARD_BACKOFF)
