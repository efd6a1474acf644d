"""Tasks for real workers, whose steps have their own time limits."""

import asyncio
import time
from contextlib import suppress

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core import install
from tests.tasks.shop import note

RETRIED_ONCE = {"autoretry_for": (SoftTimeLimitExceeded,), "max_retries": 1, "default_retry_delay": 0}


def hang(task, request, *, looks):
    note(task, "began", request)
    while not (looks and task.is_cancelled):
        time.sleep(0.02)
    return "incomplete"


class SlowFinalizer:
    def __del__(self):
        time.sleep(600)


def register(app):
    install(app)
    options = {"bind": True, "shared": False}

    @app.task(name="limited", **options)
    def limited(self, seconds, looks):
        with suppress(SoftTimeLimitExceeded):
            step = self.step.using(soft_time_limit=seconds, **RETRIED_ONCE)
            return step.run("hang", lambda: hang(self, self.request, looks=looks))
        return self.step.run("after", lambda: time.sleep(0.8) or "timed out")

    @app.task(name="limited_async", **options)
    async def limited_async(self, is_sync):
        request = self.request

        async def sleep():
            note(self, "began", request)
            await asyncio.sleep(600)

        function = (lambda: hang(self, request, looks=True)) if is_sync else sleep
        with suppress(SoftTimeLimitExceeded):
            return await self.step.using(soft_time_limit=0.5, **RETRIED_ONCE).run("hang", function)
        return "timed out"

    @app.task(name="limited_transaction", **options)
    def limited_transaction(self, looks):
        def body(transaction):
            transaction.database["written"].insert_one({}, session=transaction.session)
            return hang(self, self.request, looks=looks)

        with suppress(SoftTimeLimitExceeded):
            # The limit leaves time for the insert, which is slow on a busy server because it creates the collection.
            return self.step.using(soft_time_limit=3, **RETRIED_ONCE).transaction("hang", body)
        return "timed out"

    register_late_tasks(app, options)


def register_late_tasks(app, options):
    @app.task(name="late", **options)
    def late(self):
        return self.step.using(soft_time_limit=0.1).run("sleep", lambda: time.sleep(0.5) or "late")

    @app.task(name="obstinate", **options)
    def obstinate(self):
        def work():
            while True:
                with suppress(SoftTimeLimitExceeded):
                    time.sleep(600)

        self.step.using(soft_time_limit=0.3).run("work", work)

    @app.task(name="swallowing", **options)
    def swallowing(self):
        def work():
            for _ in range(3):
                with suppress(SoftTimeLimitExceeded):
                    time.sleep(600)
            return "late"

        return self.step.using(soft_time_limit=0.2).run("work", work)

    @app.task(name="finalizing", **options)
    def finalizing(_self):
        with suppress(SoftTimeLimitExceeded):
            SlowFinalizer()
            time.sleep(600)
        time.sleep(1.5)  # A task's own limit fires once.
        return "timed out"


def prepared(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.workflows import limited\nlimited.register(app)\n")
    register(shop.app)
    return shop
