"""One function, run in every way and with every ending. The task `batch.fails` runs it in a batch, where it raises."""

import asyncio
import sys
import time
from itertools import product

import flask
import sentry_sdk
from asgiref.sync import sync_to_async
from celery import chord, current_task
from django.apps import apps
from django.db import connection
from django_tenants.utils import schema_context
from libraries import Base, app, note, outbox
from opentelemetry import trace

from outbox_core import Batch, Match
from tests.django.table import ENDINGS, SCHEMAS, WAYS

Booking = apps.get_model("customers.Booking")
VALUE = {17: (1, 2)}
_HANGS = {"soft": 6, "hard": 6, "terminated": 60}


@app.task(name="book")
def book(text):
    Booking.objects.create(text=text)


@app.task(name="alert")
def alert(_request, _error, _traceback):
    Booking.objects.create(text="alert")


@app.task(name="other", base=Base)
def other(*_):
    pass


def work(task, schema, value):
    ending = task.name.partition(".")[2]
    request = task.app.current_worker_task.request
    flask.g.has_run = True
    sentry_sdk.set_tag("task", task.name)
    seen = {
        "flask": flask.g.task == task.name == current_task.name,
        "header": request.get("site"),
        "value": repr(value),
        "scheduled": request.scheduled_for is not None,
        "sentry": sentry_sdk.get_isolation_scope()._name,
        "span": trace.get_current_span().is_recording(),
        "bookings": Booking.objects.filter(text="of the test").count(),
    }
    note(task.name, "ran", seen)
    if ending == "succeeds":
        Booking.objects.create(text=f"{task.name} of {schema}")
    elif ending == "fails":
        raise ValueError("refused")
    elif ending == "retries" and not request.retries:
        raise OSError("down")


def pauses(task):
    for _ in range(10 * _HANGS.get(task.name.partition(".")[2], 0)):
        if not ("threads" in sys.argv and "async" not in task.name and task.is_cancelled):
            yield 0.1


def plain(self, *args):
    work(self, *args[-2:])
    for seconds in pauses(self):
        time.sleep(seconds)
    if self.name.endswith("succeeds"):
        book.delay(f"child of {self.name} of {args[-2]}")


async def coroutine(self, schema, value):
    note(self.name, "lifespan", self.lifespan)
    if self.name.startswith("async_step"):
        await self.step.run("work", work, self, schema, value)
    else:
        await sync_to_async(work)(self, schema, value)
    for seconds in pauses(self):
        await asyncio.sleep(seconds)
    if self.name.endswith("succeeds"):
        await (book if schema == "acme" else book.s()).adelay(f"child of {self.name} of {schema}")


def batch(self, calls):
    for call in calls:
        plain(self, *call.args)


def resumed(self, *args):
    self.step.sleep("nap", 0.5)
    plain(self, *args)


def subscribed(self, event):
    plain(self, event["data"]["schema"], None)


@app.task(name="replace", bind=True)
def replace(self, name, schema):
    return self.replace(app.tasks[name].s(schema, VALUE))


for way, (ending, options) in product(WAYS, ENDINGS.items()):
    name = f"{way}.{ending}"
    own = {"batch": {"batch": Batch(wait=0)}, "subscribed": {"on": Match(types=[name])}}.get(way, {})
    function = {"batch": batch, "resumed": resumed, "subscribed": subscribed}.get(way, plain)
    app.task(name=name, base=Base, bind=True, **options, **own)(coroutine if "async" in way else function)
    for schema in SCHEMAS if "periodic" in way else ():
        given = {"serializer": "pickle", "headers": {"_schema_name": schema, "job": name, "site": "europe"}}
        entry = {"task": name, "args": (schema, VALUE), "options": given}
        if way == "periodic_replaced":
            entry = {"task": "replace", "args": (name, schema), "options": {"headers": {"_schema_name": schema}}}
        app.conf.beat_schedule[f"{name}.{schema}"] = {**entry, "schedule": 86_400}


def call(way, ending, schema):
    name = f"{way}.{ending}"
    task = app.tasks[name]
    signature = task.s(schema, VALUE)
    if "periodic" in way:
        outbox.run_schedule(f"{name}.{schema}", by="test", why="test")
    elif way == "subscribed":
        outbox.publish(name, {"schema": schema})
    elif way == "replaced":
        replace.delay(name, schema)
    elif way.endswith("chunks"):
        task.chunks([(schema, VALUE)], 1).group().delay()
    elif way == "member":
        chord([signature], other.s().on_error(alert.s())).delay()
    elif way == "body":
        chord([other.s(), other.s()], signature).delay()
    else:
        signature.delay()


def create_schemas():
    customer = apps.get_model("customers.Customer")
    with connection.schema_editor() as editor:
        editor.create_model(customer)
        editor.create_model(Booking)
        for schema in SCHEMAS:
            editor.execute(f"CREATE SCHEMA {schema}")
            editor.execute(f"CREATE TABLE {schema}.customers_booking (LIKE customers_booking INCLUDING ALL)")
            customer.objects.create(schema_name=schema)
    outbox.ensure_schema()


def call_all():
    """The calls are stored together, so that those of both schemas wait for one batch."""
    with outbox.batch():
        for ending, way in product(ENDINGS, WAYS):
            for schema in SCHEMAS if ending == "succeeds" else SCHEMAS[:1]:
                with schema_context(schema):
                    call(way, ending, schema)
