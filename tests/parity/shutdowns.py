"""The ways to shut a worker down, and tasks that keep running until a test opens their gate."""

import os
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path

from celery import Task

from outbox_core import Limit
from tests.tasks.shop import note
from tests.waiting import wait_until

POOLS = ["prefork", "threads", "solo", "gevent"]
STARTED = "started"
FINISHED = "finished"


@dataclass(frozen=True)
class Shutdown:
    name: str
    signals: tuple[tuple[signal.Signals, str], ...]
    """Each signal, with what the worker prints for it. Without any, remote control asks the worker to stop."""
    is_soft: bool = False
    variables: dict[str, str] = field(default_factory=dict)

    def __str__(self):
        return self.name

    def begin(self, shop, worker):
        if not self.signals:
            shop.app.control.shutdown()
            _wait_for_log(worker, "Got shutdown from remote")
        for number, text in self.signals:
            os.kill(worker.pid, number)
            _wait_for_log(worker, text)


def _wait_for_log(worker, text):
    wait_until(lambda: text in worker.log.read_text(), 30, text)


_WARM = "Warm shutdown"
_SOFT = "Initiating Soft Shutdown"

WARM = Shutdown("warm", ((signal.SIGTERM, _WARM),))
SOFT = Shutdown("soft", ((signal.SIGQUIT, _SOFT),), is_soft=True)
COLD = Shutdown("cold", ((signal.SIGQUIT, "will terminate all running tasks"),))
REMOTE = Shutdown("remote", ())
REMAPPED = Shutdown("remapped", ((signal.SIGTERM, _SOFT),), is_soft=True, variables={"REMAP_SIGTERM": "SIGQUIT"})
INTERRUPTED = Shutdown("interrupted twice", ((signal.SIGINT, _WARM), (signal.SIGINT, _SOFT)), is_soft=True)


def add_to(shop):
    """Give the tasks to a deployment's sender and its workers."""
    add_tasks(shop.app)
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(f"from {__name__} import add_tasks\nadd_tasks(app)\n")
    return shop


def add_tasks(app):
    app.task(hold, name="hold", bind=True, shared=False)
    app.task(hold, name="hold_ordinary", base=Task, bind=True, shared=False)
    if hasattr(app, "outbox"):
        app.task(two_steps, name="two_steps", bind=True, shared=False)
        limit = Limit("keyed", concurrency=4)
        app.task(keyed, name="keyed", bind=True, shared=False, ignore_result=True, limit=limit, ordering_key=str)


def hold(self, gate):
    note(self, STARTED)
    while not Path(self.app.conf.folder, gate).exists():
        time.sleep(0.05)
    note(self, FINISHED)
    return self.request.hostname


def keyed(self, _key):
    note(self, FINISHED)


def two_steps(self):
    """The first step lasts until its worker is shutting down."""

    def until_told():
        note(self, STARTED)
        wait_until(self.app.outbox.tasks.is_leaving, 60)
        return self.request.hostname

    first = self.step.run("first", until_told)
    return [first, self.step.run("second", lambda: self.request.hostname)]
