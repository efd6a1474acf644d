"""The HTTP API of the agent service. See docs/how-to/agent-service.md."""

import base64
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated
from uuid import UUID, uuid4

from agent import app, connect, outbox, run_agent  # type: ignore[import-not-found]
from fastapi import APIRouter, Body, Cookie, Depends, FastAPI, Header, HTTPException, Query, Request
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from pydantic import BaseModel, Field, HttpUrl

from outbox_core import EffectNotFoundError, InvalidInputError


class Login(BaseModel):
    """A stand-in for your authentication. It believes the cookies `customer` and `user`, so do not deploy it."""

    customer: str = Field("acme", pattern=r"^[a-z0-9-]{1,40}$")
    user: str = Field("ann", pattern=r"^[a-z0-9-]{1,40}$")


class Question(BaseModel):
    text: str = Field(min_length=1, max_length=10_000)
    deadline_s: int = Field(3_600, ge=1, le=86_400)


User = Annotated[Login, Cookie()]


def own_run(run: UUID, login: User) -> str:
    try:
        task = outbox.task(str(run), tenant=login.customer).task
    except EffectNotFoundError:
        raise HTTPException(404, "no such run") from None
    if task.name != run_agent.name or task.tags.get("user") != login.user:
        raise HTTPException(404, "no such run")
    return str(run)


RunId = Annotated[str, Depends(own_run)]


@asynccontextmanager
async def lifespan(_api: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with connect() as clients:
        yield {"db": clients.db}


api = FastAPI(lifespan=lifespan)
one_run = APIRouter(prefix="/runs/{run}")


@api.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@api.post("/runs", status_code=201)
async def start(question: Question, login: User) -> dict[str, str]:
    result = await run_agent.aapply_async(
        (question.text,), tenant=login.customer, tags={"user": login.user}, deadline=question.deadline_s
    )
    return {"id": result.id}


@one_run.get("/output", response_class=EventSourceResponse)
async def output(
    run_id: RunId,
    last_event_id: Annotated[int, Header(ge=0, le=10**9)] = 0,
    after: Annotated[int, Query(ge=0, le=10**9)] = 0,
) -> AsyncIterator[ServerSentEvent]:
    async for item in outbox.aoutput(run_id, after=max(after, last_event_id)):
        data = {"value": item.value, "part": item.part, "is_first": item.is_first}
        yield ServerSentEvent(id=str(item.offset), data=data)
    yield ServerSentEvent(event="end", data=await app.AsyncResult(run_id).astate())


@one_run.post("/approvals/{turn}", status_code=202)
async def approve(run_id: RunId, turn: int, is_allowed: Annotated[bool, Body(embed=True)]) -> None:
    name = f"approval:{turn}"
    try:
        is_accepted = await outbox.asignal(run_id, name, is_allowed, signal_id=name)
    except InvalidInputError:
        raise HTTPException(409, "this run takes no more answers") from None
    if is_accepted is False:  # None means that it is stored, and waits behind other signals.
        raise HTTPException(409, "another answer came first")


@one_run.post("/cancel", status_code=202)
async def cancel(run_id: RunId) -> None:
    await outbox.arevoke(run_id, terminate=True)


@api.post("/webhooks", status_code=201)
async def add_webhook(url: Annotated[HttpUrl, Body(embed=True)], login: User, request: Request) -> dict[str, str]:
    name = uuid4().hex
    secret = "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()
    await request.state.db.secrets.insert_one({"_id": name, "customer": login.customer, "secret": secret})
    endpoint = {"url": str(url), "secret": name}
    try:
        await outbox.asubscribe(login.customer, name, "customers", types=["run.billed"], vars=endpoint)
    except InvalidInputError as error:
        await request.state.db.secrets.delete_one({"_id": name})
        raise HTTPException(422, str(error)) from None
    return {"id": name, "secret": secret}


api.include_router(one_run)
