"""Tasks for real workers whose endings race with a stop. Each waits for a file, so the test decides the order."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import anyio.to_thread
from celery import chord, signals

from outbox_core import install
from tests.tasks.shop import note


def hold(task, what, request=None):
    """Note `what`, and block until the test creates a file of that name."""
    note(task, what, request)
    while not Path(task.app.conf.folder, what).exists():
        time.sleep(0.02)
    note(task, f"{what} ended", request)


def hold_for_ever(task, *_):
    while True:
        with suppress(BaseException):
            hold(task, "on_success")


def register(app):  # noqa: C901 - a list of tasks
    install(app)
    options = {"bind": True, "shared": False}

    @app.task(name="tidy", **options)
    def tidy(self):
        try:
            self.step.run("work", hold, self, "work")
        finally:
            self.step.run("tidy", note, self, "tidied")

    @app.task(name="report", on_success=lambda self, *_: hold(self, "on_success"), **options)
    def report(_self):
        return "reported"

    @app.task(name="stubborn", on_success=hold_for_ever, **options)
    def stubborn(_self):
        return "reported"

    @app.task(name="committed", on_success=hold_for_ever, transactional=True, **options)
    def committed(_self):
        return "reported"

    @app.task(name="restart", **options)
    def restart(_self):
        chord([charge.si(), charge.si()], release.si().on_error(restart.si())).delay()

    @app.task(name="charge", **options)
    def charge(self):
        hold(self, "charge")
        return "receipt"

    @app.task(name="release", **options)
    def release(self):
        note(self, "undo")

    @app.task(name="rent", **options)
    async def rent(self, how):
        work = (hold, self, "rent", self.request)
        await self.step.add_undo("rent", release.si())

        async def in_thread():
            if how == "anyio":
                await anyio.to_thread.run_sync(*work)
                return
            executor = ThreadPoolExecutor(1) if how == "own executor" else None
            thread = asyncio.get_running_loop().run_in_executor(executor, *work)
            await asyncio.wait_for(thread, 0.5 if how == "timeout" else None)

        await self.step.run("rent", in_thread)

    @app.task(name="impatient", **options)
    async def impatient(self, seconds):
        await asyncio.wait_for(asyncio.to_thread(hold, self, "impatient", self.request), seconds)

    @app.task(name="limited", autoretry_for=(Exception,), **options)
    async def limited(self, *, around_wait):
        await asyncio.wait_for(self.step.run("quick", asyncio.sleep, 0), 60)
        async with asyncio.timeout(60 if around_wait else None):
            await self.step.sleep("nap", 0.1)

    @app.task(name="sync", ignore_result=True, **options)
    def sync(self, page):
        note(self, "page")
        self.apply_async((page + 1,), tags={"page": page})


def record_revoked():
    def revoked(sender, request, terminated, **_):
        note(sender, f"revoked, terminated={terminated}", request)

    signals.task_revoked.connect(revoked, weak=False)


def prepared(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.tasks import stopped\nstopped.register(app)\nstopped.record_revoked()\n")
    register(shop.app)
    return shop
