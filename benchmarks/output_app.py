"""Tasks that write output at a fixed rate. Each item is the time at which it was written."""

from __future__ import annotations

import os
import time

from celery import Celery, group

from outbox_core import DurableTask, install

ITEMS_PER_S = 50

app = Celery("output", broker=os.environ["OUTBOX_BROKER_URL"], task_cls=DurableTask, set_as_current=False)
outbox = install(app)


@app.task(name="write", bind=True)
def write(self: DurableTask, seconds: int) -> None:
    began = time.monotonic()
    for number in range(1, seconds * ITEMS_PER_S + 1):
        self.output.write(time.time())
        time.sleep(max(0, began + number / ITEMS_PER_S - time.monotonic()))


@app.task(name="stream", bind=True)
def stream(self: DurableTask, writers: int, seconds: int) -> None:
    self.step.wait_for("go")
    self.step.call("writers", group(write.s(seconds) for _ in range(writers)))
