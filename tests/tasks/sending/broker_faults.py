"""Helpers for the tests of calls to a silent, slow or full broker."""

import time
from contextlib import contextmanager

import pytest
import redis

from tests.waiting import wait_until
from tests.worker.silent_broker import LATE_S

CALL_S = 20
RETRIED_S = 45
BROKERS = pytest.mark.parametrize("rabbit", [False, True], ids=["redis", "rabbitmq"])


TASKS = """
import time
from contextvars import ContextVar
from celery import Task, group, signals
from celery.exceptions import Ignore

@app.task(name="early", base=Task, bind=True)
def early(self, number, seconds=0):
    shop.note(self, f"ordinary {number}")
    time.sleep(seconds)
    return number

app.task(early.run.__func__, name="late", base=Task, bind=True, acks_late=True)

@app.task(name="reporting", bind=True)
def reporting(self, result):
    for done in range(50):
        self.send_event("task-progress", done=done)
        if not self.ignore_result:
            self.update_state(state="PROGRESS", meta=done)
    return result

@app.task(name="calling", bind=True)
def calling(self):
    app.send_task("unknown", queue="unused")
    group(early.si(-1).set(queue="unused")).delay()

@app.task(name="retrying", base=Task, bind=True)
def retrying(self, number):
    if not self.request.retries:
        shop.note(self, "first try")
        time.sleep(2)
        raise self.retry(countdown=0)
    shop.note(self, f"ordinary {number}")

@app.task(name="fanning", bind=True)
def fanning(self):
    group(early.si(0), early.si(1)).delay()
    return app.AsyncResult("unknown").state

request_id = ContextVar("request_id", default=None)
signals.before_task_publish.connect(lambda headers, **_: headers.update(request_id=request_id.get()), weak=False)

@app.task(name="mail", base=Task, bind=True)
def mail(self, to, password):
    shop.note(self, f"mail to {to} for {self.request.request_id}")

@app.task(name="mailing", bind=True)
def mailing(self):
    token = request_id.set("request-1")
    mail.apply_async(("late", "hunter2"), expires=1)
    mail.delay("ann", "hunter2")
    request_id.reset(token)

@app.task(name="billing")
def billing():
    with app.connection_for_write(transport_options={"global_keyprefix": "billing:"}) as connection:
        app.send_task("unknown", queue="charges", producer=connection.Producer())

@app.task(name="parked", bind=True)
def parked(self):
    self.update_state(state="PARKED", meta=1)
    self.update_state(state="PARKED", meta=2)
    raise Ignore

@app.task(name="large")
def large(size):
    return "x" * size
"""


@contextmanager
def within(seconds, what):
    started_at = time.monotonic()
    yield
    took_s = time.monotonic() - started_at
    print(f"{what}: {took_s:.1f} s")  # noqa: T201 - shown with -rP
    assert took_s < seconds, what


def ordinary(shop, number):
    return shop.app.signature("early", [number], immutable=True)


def stored(shop, name, **query):
    return shop.database["trigger_effects"].count_documents({"bot_id": name, **query})


def assert_done_once(shop, results):
    wait_until(lambda: all(shop.row(one)["state"] == "done" for one in results), LATE_S, "the outcomes are stored")
    assert {shop.notes(one).count("task_prerun") for one in results} == {1}


@contextmanager
def full(shop):
    with redis.Redis.from_url(shop.redis.url) as server:
        server.config_set("maxmemory", 1)
        yield
        server.config_set("maxmemory", 0)
