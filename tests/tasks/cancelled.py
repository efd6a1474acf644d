"""Tasks for real workers that use a lifespan, and notice that they are cancelled."""

import asyncio
import os
import time
from contextlib import asynccontextmanager
from pathlib import Path

from celery.utils.log import get_task_logger

from outbox_core import install
from tests.tasks.shop import HANDLERS, note


def register(app):
    @asynccontextmanager
    async def lifespan():
        yield os.getpid()
        await asyncio.to_thread(Path(app.conf.folder, f"left-{os.getpid()}").touch)

    async def coroutine(self, seconds):
        get_task_logger("shop").warning("in a coroutine")
        note(self, "started")
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            await asyncio.sleep(0.1)
            note(self, f"cleaned up, is_cancelled={self.is_cancelled}")
            raise
        return self.lifespan

    def checking(self, seconds):
        note(self, "started")
        end = time.monotonic() + seconds
        while time.monotonic() < end and not self.is_cancelled:
            time.sleep(0.02)
        return "returned"

    install(app, lifespan=lifespan)
    for function in (coroutine, checking):
        options = {"on_failure": HANDLERS["on_failure"], "on_success": HANDLERS["on_success"]}
        app.task(function, name=function.__name__, bind=True, shared=False, autoretry_for=(Exception,), **options)


def prepared(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.tasks import cancelled\ncancelled.register(app)\n")
    register(shop.app)
    return shop
