"""An application's Celery app. Tests build it to send tasks, and their workers build it to run them."""

import asyncio
import ctypes
import json
import os
import time
from contextlib import suppress
from pathlib import Path

from celery import Celery, Task, current_task, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.worker.request import Request

from outbox_core import DurableTask, install

FUNCTIONS = []


def build(folder, broker, backend, *, durable=True, settings=None, current=False, **conf):
    app = Celery(
        "shop", broker=broker, backend=backend, task_cls=DurableTask if durable else None, set_as_current=current
    )
    if durable:
        install(app, settings)
    app.conf.update(task_routes={"routed": {"queue": "mail.eu"}}, folder=str(folder), **conf)
    app.conf.beat_schedule = {}
    for function, options in FUNCTIONS:
        app.task(function, name=function.__name__, shared=False, **{"bind": True, **options})
    return app


def record_signals():
    def receiver(signal, sender, request=None, **_):
        if hasattr(sender, "app") and not sender.name.startswith("outbox."):
            note(sender, signal.name, request)

    for name in ("prerun", "postrun", "success", "failure", "retry", "revoked"):
        getattr(signals, f"task_{name}").connect(receiver, weak=False)


def note(task, what, request=None):
    with Path(task.app.conf.folder, "notes").open("a") as notes:
        notes.write(json.dumps([(request or task.request).id, what]) + "\n")


def task(**options):
    return lambda function: FUNCTIONS.append((function, options))


def handler(name):
    return lambda self, *_: note(self, name)


HANDLERS = {name: handler(name) for name in ("before_start", "on_success", "on_retry", "on_failure", "after_return")}


@task()
def add(_self, x, y):
    return x + y


@task()
def exclaim(_self, text):
    return f"{text}!"


@task()
def describe(_self, *args, **kwargs):
    return repr((args, kwargs))


@task()
def become(self, signature):
    return self.replace(self.app.signature(signature))


@task()
def routed(self):
    return self.request.delivery_info["routing_key"], self.request.hostname


@task()
def request(self, *_args, names):
    return [self.request.get(name) for name in names]


@task()
def now(_self):
    return time.time()


@task(max_retries=2, default_retry_delay=0.05, **HANDLERS)
def flaky(self, failures, seen=()):
    if self.request.retries < failures:
        raise self.retry((failures, [*seen, self.request.retries]), exc=OSError("down"))
    return seen


@task(autoretry_for=(OSError,), retry_backoff=True, retry_jitter=False, max_retries=1)
def automatic(self, error):
    note(self, time.time())
    raise {"os": OSError, "key": KeyError}[error]("broken")


@task(bind=False)
def errback(request, error, _traceback):
    note(current_task, f"errback {error!r}", request)


@task()
def ignored(self):
    self.update_state(state="PROGRESS", meta={"done": 1})
    raise Ignore


def _sleep_until(end, step_s):
    while (remaining_s := end - time.monotonic()) > 0:
        time.sleep(min(remaining_s, step_s))


@task(**HANDLERS)
def sleep(self, seconds, catch=None):
    note(self, os.getpid())
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with suppress(BaseException if catch == "all" else ()):
            try:
                # One call does all the waiting, because an interrupt between two iterations would not be caught.
                _sleep_until(end, step_s=seconds if catch == "all" else 0.01)
            except SoftTimeLimitExceeded:
                if catch == "soft":
                    return "cleaned up"
    return "slept"


class NotingRequest(Request):
    def on_accepted(self, pid, time_accepted):
        super().on_accepted(pid, time_accepted)
        note(self.task, "request accepted", self)

    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        note(self.task, f"request timeout {soft}", self)

    def on_failure(self, exc_info, **options):
        super().on_failure(exc_info, **options)
        note(self.task, "request failure", self)

    def on_success(self, *_args, **_options):
        note(self.task, "request success", self)


@task(Request=NotingRequest)
def hold_gil(self, seconds):
    note(self, os.getpid())
    ctypes.PyDLL(None).sleep(seconds)
    return "held"


@task(transactional=True)
def insert(self, seconds):
    note(self, os.getpid())
    self.transaction.database["inserted"].insert_one({"task": self.request.id}, session=self.transaction.session)
    time.sleep(seconds)


@task()
def refuse(_self):
    raise Reject("bad input", requeue=False)


@task(throws=(KeyError,))
def sold_out(_self):
    raise KeyError("sold out")


@task(acks_late=True)
def requeue(self):
    note(self, f"redelivered {self.request.delivery_info['redelivered']}")
    if self.request.retries:
        return
    if self.request.delivery_info["redelivered"]:
        raise self.retry(countdown=0)
    raise Reject(requeue=True)


@task()
def parent(self):
    return self.app.tasks["request"].delay(names=["parent_id", "root_id"]).id


@task(base=Task)
def ordinary(self, seconds):
    time.sleep(seconds)
    note(self, "ordinary")


@task()
async def awaiting(self, seconds):
    await asyncio.sleep(seconds)
    return self.request.id, id(asyncio.get_running_loop())
