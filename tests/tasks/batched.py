"""Batch tasks for real workers. Each run notes its calls' arguments."""

import os
import signal
import time

from outbox_core import Batch
from tests.tasks.shop import note


def register(app):
    def run(self, calls):
        values = [call.args[0] for call in calls]
        note(self, values)
        if "poison" in values:
            os.kill(os.getpid(), signal.SIGKILL)
        if "slow" in values:
            time.sleep(4)
        for call in calls:
            call.succeed(call.args[0])

    shared = {"bind": True, "shared": False}
    app.task(run, name="index", batch=Batch(size=500, wait=3), **shared)
    app.task(run, name="hasty", batch=Batch(size=4, wait=0), time_limit=2, **shared)
    slow_handler = {"on_success": lambda *_: time.sleep(0.2), "soft_time_limit": 1, "time_limit": 2}
    app.task(run, name="reporting", batch=Batch(size=20, wait=0), **slow_handler, **shared)


def prepared(shop):
    with (shop.folder / "tasks.py").open("w") as module:
        module.write("from tests.tasks import batched, shop\n")
        module.write(f"app = shop.build({str(shop.folder)!r}, {shop.redis.url!r}, 'outbox', current=True)\n")
        module.write("batched.register(app)\n")
    register(shop.app)
    shop.app.outbox.ensure_schema()
    return shop
