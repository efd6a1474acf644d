"""Workflows that wait with an undo, and a task that stands for other work."""

from __future__ import annotations

import os

from celery import Celery

from benchmarks.everyday_app import record
from outbox_core import DurableTask, install

app = Celery("undo", broker=os.environ["OUTBOX_BROKER_URL"], task_cls=DurableTask, set_as_current=False)
install(app)


@app.task(name="release")
def release(_machine: object, number: int) -> None:
    record("undone", number)


@app.task(name="waiting", bind=True)
def waiting(self: DurableTask, number: int) -> None:
    self.step.add_undo("rent", release.s(number))
    self.step.run("rent", str, number)
    self.step.wait_for("never")


@app.task(name="calling", bind=True)
def calling(self: DurableTask, number: int) -> None:
    self.step.add_undo("child", release.s(number))
    self.step.call("child", waiting.s(-number - 1))


@app.task(name="other")
def other(number: int) -> None:
    record("started", number)
