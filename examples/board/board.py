"""A board on which the label "shred" starts a task, once. Every web process tells its browsers of the deletion.

In this folder, with OUTBOX_MONGO_URL and CELERY_BROKER_URL set, and after `pip install fastapi uvicorn`:

    celery -A board worker
    uvicorn board:web --workers 2
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from celery import Celery
from fastapi import FastAPI, HTTPException
from fastapi.responses import FileResponse, StreamingResponse

from outbox_core import CardNotFoundError, Observation, Reconciliation, durable_task, install

app = Celery("board")
outbox = install(app)
boards = outbox.boards("acme")
browsers: set[asyncio.Queue[str]] = set()


@durable_task
def shred(event: dict[str, Any]) -> None:
    boards.delete_card(event["subject"])


def set_up() -> None:
    outbox.ensure_schema()
    boards.create_board("inbox", ["new"])
    for title in ("invoice", "letter", "advert"):
        boards.create_card("inbox", title, card_id=title, event_id=f"create-{title}")
    outbox.subscribe(
        "acme", "shredding", shred, args_var="event", sources=["board"], labels=["shred"], consume_labels=["shred"]
    )


@asynccontextmanager
async def lifespan(_web: FastAPI) -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()

    def send(kind: str, card_id: str = "") -> None:
        for browser in list(browsers):
            loop.call_soon_threadsafe(browser.put_nowait, message(kind, card_id))

    def observe(observation: Observation) -> None:
        send("deleted" if observation.event.event_type == "task:deleted" else "reload", observation.event.task_id)

    def reconcile(_current: Reconciliation) -> None:
        send("reload")

    set_up()
    with outbox.follow("acme", observe, reconcile=reconcile):
        yield


def message(kind: str, card_id: str = "") -> str:
    return f"event: {kind}\ndata: {json.dumps(card_id)}\n\n"


web = FastAPI(lifespan=lifespan)


@web.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("board.html"))


@web.get("/cards")
def cards() -> dict[str, str]:
    return {card.card_id: card.title for card in boards.cards("inbox")}


@web.post("/cards/{card_id}/shred")
def label(card_id: str) -> None:
    try:
        boards.label_card(card_id, add=["shred"])
    except CardNotFoundError:
        raise HTTPException(404) from None


@web.get("/events")
def events() -> StreamingResponse:
    async def stream() -> AsyncIterator[str]:
        browser: asyncio.Queue[str] = asyncio.Queue()
        browsers.add(browser)
        try:
            yield message("reload")  # A browser that reconnects may have missed deletions.
            while True:
                yield await browser.get()
        finally:
            browsers.remove(browser)

    return StreamingResponse(stream(), media_type="text/event-stream")
