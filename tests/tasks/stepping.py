"""Tasks with steps. Importing this module adds them to the app in the deployment's `tasks.py`."""

import asyncio
import os
import time

from celery import shared_task

from outbox_core.engine.mongo.shared_writes import send_to_main
from outbox_core.tasks.current import current_attempt
from tests.tasks.shop import note
from tests.waiting import wait_until


def noted(task, what):
    note(task, what)
    return what


@shared_task(name="slow_runs", bind=True)
def slow_runs(self, *seconds):
    """Each run works for the next number of seconds, and each sleep is longer than the limits that tests give it."""
    for index, duration in enumerate(seconds):
        if index:
            self.step.sleep("pause", "3500ms")
        self.step.run("work", time.sleep, duration)
    return "finished"


@shared_task(name="large_results", bind=True)
def large_results(self):
    first = self.step.run("first", lambda: noted(self, "first") * 3_000_000)
    second = self.step.transaction("second", lambda _transaction: noted(self, "second") * 2_000_000)
    self.step.wait_for("go")
    return [first.count("first"), second.count("second")]


@shared_task(name="every_step", bind=True)
def every_step(self):
    first = self.step.run("first", noted, self, "first")
    second = self.step.transaction("second", lambda transaction: _insert(transaction, self.request.id))
    self.step.sleep("pause", "200ms")
    value = self.step.wait_for("go")
    return [first, second, self.step.call("child", self.app.signature("add", (value, 1)))]


@shared_task(name="every_step_awaited", bind=True)
async def every_step_awaited(self):
    task_id = self.request.id

    async def begin():
        await asyncio.sleep(0)
        return noted(self, "first")

    first = await self.step.run("first", begin)
    second = await self.step.transaction("second", lambda transaction: _insert(transaction, task_id))
    await self.step.sleep("pause", "200ms")
    value = await self.step.wait_for("go")
    return [first, second, await self.step.call("child", self.app.signature("add", (value, 1)))]


@shared_task(name="parent", bind=True)
def parent(self, child):
    self.step.call("child", self.app.signature(child))
    note(self, "resumed")


def _insert(transaction, task_id):
    transaction.database["written"].insert_one({"task": task_id}, session=transaction.session)
    return "second"


@shared_task(name="many_steps", bind=True)
def many_steps(self, count):
    return sum(self.step.run("add", _noted_number, self, number) for number in range(count))


def _noted_number(task, number):
    note(task, {"pid": os.getpid(), "is_shared": send_to_main.get() is not None})
    return number


@shared_task(name="until_wanted", bind=True)
def until_wanted(self):
    """Keep a process for as long as a lingering run could."""
    may_linger = current_attempt.get().run.may_linger
    wait_until(may_linger)
    note(self, "has room")
    wait_until(lambda: not may_linger())
