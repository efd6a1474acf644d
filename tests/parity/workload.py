"""The tasks that both workers run. Each call's id says what it is for, and each run leaves a note.

The tasks that wait for the gate are already running when a fault begins. They make their calls, retry, store their
results and are acknowledged while it lasts.
"""

import json
import time
from pathlib import Path

from celery import Task, group

from tests.tasks.shop import note

GATE = "gate"
RUN = "run"
RETRY = "retry"
WAITING = "waiting"


def add_tasks(app, *, durable):
    for function in (echo, call, call_group, wait, retry):
        app.task(function, name=f"parity.{function.__name__}", base=Task, bind=True, shared=False)
    app.task(wait, name="parity.wait_with_late_ack", base=Task, bind=True, shared=False, acks_late=True)
    if durable:
        app.task(call, name="parity.durable_call", bind=True, shared=False)
        app.task(wait, name="parity.durable_wait", bind=True, shared=False)


def notes(folder):
    """Return the id and the text of each note."""
    lines = Path(folder, "notes").read_text().split("\n")[:-1]
    return [tuple(json.loads(line)) for line in lines]


def echo(self, _document=""):
    note(self, RUN)
    return self.request.id


def call(self, size=0):
    """The first call opens this process's connections. The other tasks have to open theirs during the fault."""
    note(self, RUN)
    _echo(self, "first").delay()
    _wait_for_gate(self)
    _echo(self, "second").delay("x" * size)
    return self.request.id


def call_group(self):
    note(self, RUN)
    _wait_for_gate(self)
    group(_echo(self, "first"), _echo(self, "second")).delay()
    return self.request.id


def wait(self, size=0):
    note(self, RUN)
    _wait_for_gate(self)
    return self.request.id + " " * size


def retry(self):
    """The retry waits for the end of the first run, whose state Celery could otherwise store over the success."""
    if self.request.retries:
        note(self, RETRY)
        while (self.request.id, "task_postrun") not in notes(self.app.conf.folder):
            time.sleep(0.1)
        return self.request.id
    note(self, RUN)
    _wait_for_gate(self)
    raise self.retry(countdown=0)


def _echo(task, name):
    return task.app.tasks["parity.echo"].s().set(task_id=f"{task.request.id}.{name}")


def _wait_for_gate(task):
    note(task, WAITING)
    while not Path(task.app.conf.folder, GATE).exists():
        time.sleep(0.1)
