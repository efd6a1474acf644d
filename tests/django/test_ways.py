"""Every way in which code runs, against everything that applications rely on, in each pool.

A cell is what a plain task gives, unless `expected` gives the reason for a difference. One worker serves each pool.
"""

import json
import os
import threading
from collections import Counter, defaultdict
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from celery import Celery
from pymongo import MongoClient

from outbox_core import Outbox
from outbox_core.dev import EmbeddedRedis, Supervisor
from outbox_core.settings import Settings
from tests.acceptance.stack import ROOT
from tests.django.conftest import PYTHON, Shop
from tests.django.table import SCHEMAS, WAYS
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T24")


class Project(Shop):
    def __init__(self, server, mongo_url, folder, broker):
        super().__init__(server, mongo_url)
        self.log = folder / "worker.log"
        self.events = defaultdict(list)
        self.environment |= {
            "DJANGO_SETTINGS_MODULE": "tenant_settings",
            "PYTHONPATH": f"{Path(__file__).with_name('tenants')}{os.pathsep}{ROOT}",
            "OUTBOX_MONGO_URL": mongo_url,
            "CELERY_BROKER_URL": broker,
            "NOTES": str(folder / "notes"),
            "C_FORCE_ROOT": "1",
        }
        self.python("-c", "import ways; ways.create_schemas()")

    def noted(self, name, kind):
        lines = Path(self.environment["NOTES"]).read_text().split("\n")[:-1]
        return [value for *about, value in map(json.loads, lines) if about == [name, kind]]

    def seen(self, way, field):
        return {one[field] for one in self.noted(f"{way}.succeeds", "ran")}

    def row(self, name):
        return self.effects.find_one(
            {
                "$or": [
                    {"bot_id": name, "kind": "task"},
                    {"bot_id": "outbox.starmap", "message": {"$regex": f'"job":"{name}"'}},
                ]
            }
        )

    def ending(self, name):
        row = self.row(name)
        return row["outcome"] if row["state"] == "done" else row["error_class"]

    def bookings(self, way):
        query = "SELECT text FROM {}.customers_booking"
        texts = {schema: self.sql(query.format(schema)) for schema in (*SCHEMAS, "public")}
        return {
            schema: [one.split()[-1] for one in found if f"{way}.succeeds" in one.split()]
            for schema, found in texts.items()
        }

    def last_events(self, name):
        events = self.events[self.row(name)["event_id"]]
        return [one["type"].removeprefix("task-") for one in sorted(events, key=lambda one: one["timestamp"])[-3:]]

    def exceptions(self, name):
        events = self.events[self.row(name)["event_id"]]
        return {one["type"]: one["exception"] for one in events if "exception" in one}


@contextmanager
def monitor(broker, events):
    with Celery(broker=broker, set_as_current=False) as app, app.connection() as connection:
        receiver = app.events.Receiver(connection, {"*": lambda event: events[event.get("uuid")].append(event)})
        thread = threading.Thread(target=receiver.capture, kwargs={"wakeup": False})
        thread.start()
        try:
            yield
        finally:
            receiver.should_stop = True
            thread.join()


@pytest.fixture(scope="module", params=["prefork", "threads", "gevent"])
def project(request, server, mongo_server, tmp_path_factory):
    folder = tmp_path_factory.mktemp("ways")
    with ExitStack() as stack:
        broker = stack.enter_context(EmbeddedRedis(folder / "redis")).url
        project = Project(server, mongo_server.url, folder, broker)
        project.pool = request.param
        client = stack.enter_context(MongoClient(mongo_server.url))
        stack.callback(client.drop_database, project.name)
        project.effects = client[project.name]["trigger_effects"]
        outbox = stack.enter_context(
            closing(Outbox.from_settings(Settings(mongo_url=mongo_server.url, mongo_db=project.name)))
        )
        with monitor(broker, project.events), Supervisor() as supervisor:
            argv = [
                PYTHON,
                "-m",
                "celery",
                "-A",
                "ways",
                "worker",
                "-E",
                "-lINFO",
                "-c8",
                "-P",
                project.pool,
                "--without-mingle",
            ]
            supervisor.spawn("worker", argv, log=project.log, cwd=folder, env=project.environment)
            wait_until(lambda: len(outbox.task_schedules()) == 24, 90)
            project.python("-c", "import ways; ways.call_all()")
            running = {f"{way}.terminated" for way in WAYS}

            def has_ended():
                for name in [name for name in running if project.noted(name, "ran")]:
                    outbox.revoke(project.row(name)["event_id"], terminate=True)
                    running.remove(name)
                return not running and not project.effects.count_documents({"state": {"$in": ["pending", "claimed"]}})

            wait_until(has_ended, 180)
        yield project


COLUMNS = {
    "__call__": (
        lambda run, way: [run.noted(f"{way}.{one}", "raised") for one in ("fails", "retries")],
        [["ValueError"], ["Retry"]],
    ),
    "apply_async": (lambda run, way: len(run.noted(f"{way}.succeeds", "apply_async")), 2),
    "publish signals and headers": (lambda run, way: run.seen(way, "header"), {"europe"}),
    "task signals": (
        lambda run, way: Counter(run.noted(f"{way}.succeeds", "signal") + run.noted(f"{way}.fails", "signal")),
        {"task_prerun": 3, "task_success": 2, "task_failure": 1, "task_postrun": 3},
    ),
    "serializer": (lambda run, way: run.seen(way, "value"), {"{17: (1, 2)}"}),
    "autoretry_for": (
        lambda run, way: (len(run.noted(f"{way}.retries", "ran")), run.ending(f"{way}.retries")),
        (2, "delivered"),
    ),
    "soft limit": (lambda run, way: run.ending(f"{way}.soft"), "SoftTimeLimitExceeded"),
    "hard limit": (lambda run, way: run.ending(f"{way}.hard"), "TimeLimitExceeded"),
    "terminate": (lambda run, way: run.ending(f"{way}.terminated"), "revoked"),
    "lifespan": (lambda run, way: set(run.noted(f"{way}.succeeds", "lifespan")), set()),
    "scheduled_for": (lambda run, way: run.seen(way, "scheduled"), {False}),
    "events": (
        lambda run, way: run.last_events(f"{way}.succeeds") + run.last_events(f"{way}.fails"),
        ["received", "started", "succeeded", "received", "started", "failed"],
    ),
    "event of a failure": (lambda run, way: run.exceptions(f"{way}.fails"), {"task-failed": "ValueError('refused')"}),
    "event of a retry": (lambda run, way: run.exceptions(f"{way}.retries"), {"task-retried": "OSError('down')"}),
    "event of a hard limit": (
        lambda run, way: run.exceptions(f"{way}.hard").get("task-failed", "").partition("(")[0],
        "TimeLimitExceeded",
    ),
    "Django": (lambda run, way: run.bookings(way), {"acme": ["acme"] * 2, "beta": ["beta"] * 2, "public": []}),
    "Flask": (lambda run, way: run.seen(way, "flask"), {True}),
    "Sentry": (
        lambda run, way: (run.seen(way, "sentry"), run.noted(f"{way}.fails", "sentry")),
        ({"celery"}, ["ValueError"]),
    ),
    "OpenTelemetry": (lambda run, way: run.seen(way, "span"), {True}),
}

AS_CELERYS_CHUNKS = {
    "__call__": [["ValueError"], ["OSError"]],
    "apply_async": 0,
    "serializer": {"{'17': [1, 2]}"},
    "autoretry_for": (1, "OSError"),
    "soft limit": "delivered",
    "hard limit": "delivered",
    "event of a retry": {"task-failed": "OSError('down')"},
    "event of a hard limit": "",
}
"""A chunk calls the task as a function, so the task's options do not apply."""

DIFFERENCES = {
    ("periodic", "scheduled_for"): {True},
    ("periodic_replaced", "scheduled_for"): {True},
    ("periodic", "apply_async"): 0,  # It is reported.
    ("subscribed", "serializer"): {"None"},  # An event is JSON.
    ("resumed", "task signals"): {
        "task_prerun": 6,
        "task_success": 2,
        "task_failure": 1,
        "task_postrun": 6,
    },  # Two runs.
    **{(way, "lifespan"): {"client"} for way in WAYS if "async" in way},
    **{(way, column): value for way in WAYS if "chunks" in way for column, value in AS_CELERYS_CHUNKS.items()},
}


def expected(pool, way, column):
    if column == "soft limit" and pool != "prefork" and "async" not in way:  # As in Celery, these pools raise nothing.
        return "delivered"
    return DIFFERENCES.get((way, column), COLUMNS[column][1])


@pytest.mark.parametrize("column", COLUMNS)
def test_each_way_behaves_as_a_plain_task(project, column):
    read, _ = COLUMNS[column]
    assert {way: read(project, way) for way in WAYS} == {way: expected(project.pool, way, column) for way in WAYS}


def test_an_error_link_of_a_chord_runs_in_its_members_schema(project):
    assert "alert" in project.sql("SELECT text FROM acme.customers_booking")
    assert project.sql("SELECT text FROM public.customers_booking") == []


def test_the_worker_reports_what_periodic_calls_skip(project):
    skipped = "the task's own apply_async and the receivers of publish signals"
    assert f"the calls of entry 'periodic.fails.acme' skip {skipped}" in project.log.read_text()


def test_each_way_sees_the_rows_of_a_test_case(server, mongo_server, tmp_path):
    project = Project(server, mongo_server.url, tmp_path, "memory://")
    project.python("-m", "unittest", "in_test_case")
    assert {way: project.seen(way, "bookings") for way in WAYS} == {way: {1} for way in WAYS}
