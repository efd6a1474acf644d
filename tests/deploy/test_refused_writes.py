"""While MongoDB refuses writes, operators are told so, and are not told to start a worker."""

import json
import re
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from types import SimpleNamespace

import pytest
from celery import Celery
from click.testing import CliRunner
from pymongo import MongoClient

from outbox_core import DurableTask, install
from outbox_core.cli import outbox as commands
from outbox_core.dev import EmbeddedMongo
from outbox_core.errors import UnreachableError
from outbox_core.operations.health.doctor import Doctor
from outbox_core.operations.health.store.write_probe import MongoWriteProbe
from outbox_core.settings import Settings
from tests.cluster.replica_set import ReplicaSet
from tests.flower.pages import BASIC, serving
from tests.harness.on_mongo import MongoHarness
from tests.harness.workers import report
from tests.stores.authenticated import AuthenticatedMongo
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("O04")]

ADVISES_A_WORKER = re.compile(r"(?i)start (a worker|one)|free worker process")
PAGES = ("/outbox", "/outbox/workers", "/outbox/events")


@pytest.fixture(scope="module")
def replica_set(tmp_path_factory):
    with ReplicaSet(tmp_path_factory.mktemp("members")) as members:
        yield members


@contextmanager
def installed(url, database="outbox"):
    app = Celery("shop", broker="memory://", task_cls=DurableTask, set_as_current=False)

    @app.task(name="job", shared=False)
    def job(): ...

    with closing(install(app, Settings(mongo_url=url, mongo_db=database, hints=False))):
        yield app


def stall(app):
    """Leave the data of a worker that has not written for half an hour. Returns the id of a call that waits."""
    outbox = app.outbox
    outbox.ensure_schema()
    outbox.store.workers.record(report())
    outbox.drain_tick()
    outbox.sweep_tick()
    outbox.schedule_task("job", app.tasks["job"].s(), every="1m")
    outbox.append("acme", type="placed")
    call = app.tasks["job"].delay()
    MongoHarness(outbox.store.database).advance(timedelta(minutes=30))
    return call.id


def run(app, *words):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(app.outbox), "close", lambda _: None)
        return CliRunner().invoke(commands, words, obj=SimpleNamespace(app=app), catch_exceptions=False).stdout


def notices(app, task_id):
    """Return what the commands and pages say."""
    found = {
        words: run(app, *words) for words in (("tasks",), ("tasks", "show", task_id), ("schedules", "show", "job"))
    }
    with serving(app, **BASIC) as flower:
        for page in PAGES:
            wait_until(lambda page=page: "alert-warning" in flower.get(page).text or "offline" in flower.get(page).text)
            found[page] = flower.get(page).text
    return found


def is_gauge_set(app):
    (value,) = re.findall(r"^outbox_writes_refused (.*)", run(app, "metrics", "--once"), re.MULTILINE)
    return bool(float(value))


@contextmanager
def locked(replica_set):
    admin = replica_set.primary().client.admin
    admin.command("fsync", lock=True)
    try:
        yield
    finally:
        admin.command("fsyncUnlock")


@contextmanager
def blocked(replica_set):
    """Atlas does this when a disk is nearly full."""
    admin = replica_set.primary().client.admin
    admin.command({"setUserWriteBlockMode": 1, "global": True})
    try:
        yield
    finally:
        admin.command({"setUserWriteBlockMode": 1, "global": False})


@pytest.mark.parametrize(
    ("fault", "cause"),
    [(ReplicaSet.unreplicated, "do not reach a majority"), (locked, "do not finish"), (blocked, "User writes blocked")],
    ids=["no-majority", "fsync-lock", "write-block"],
)
def test_every_notice_names_the_cause(replica_set, fault, cause, monkeypatch):
    monkeypatch.setattr("outbox_core.operations.health.store.write_probe._LONGEST_WAIT_S", 2.0)
    with installed(replica_set.url, fault.__name__) as app:
        task_id = stall(app)
        assert not is_gauge_set(app)
        assert ADVISES_A_WORKER.search(run(app, "tasks", "show", task_id))
        assert not list(app.outbox.store.database.ticks.find({"_id": {"$regex": "^probe"}}))
    with fault(replica_set), installed(replica_set.url, fault.__name__) as app:
        assert is_gauge_set(app)
        doctor = run(app, "doctor", "--json")
        checks = {check["check"]: check for check in json.loads(doctor)["checks"]}
        assert checks["writes"]["status"] == "error"
        assert {"ticks", "overdue calls", "overdue events", "overdue schedules"} <= checks.keys()
        for place, text in {"doctor": doctor, **notices(app, task_id)}.items():
            assert cause in " ".join(text.split()), place
            assert not ADVISES_A_WORKER.search(text), place


def test_a_user_that_may_only_read_is_the_cause_for_a_worker_and_not_for_a_monitor(tmp_path):
    with EmbeddedMongo(tmp_path) as mongo, MongoClient(mongo.url) as client, installed(mongo.url) as app:
        task_id = stall(app)
        client.admin.command({"createUser": "reader", "pwd": "secret", "roles": [{"role": "read", "db": "outbox"}]})
        client.admin.command({"createUser": "root", "pwd": "secret", "roles": ["root"]})
    with ExitStack() as stack:
        url = stack.enter_context(AuthenticatedMongo(tmp_path)).url
        app = stack.enter_context(installed(url.replace("//", "//reader:secret@")))
        of_worker = dict(Doctor(app.outbox, "worker", lambda _: ["celery"]).results())
        assert "grant it the worker role" in of_worker["ticks"].fix
        assert not ADVISES_A_WORKER.search(str(of_worker))
        of_monitor = dict(Doctor(app.outbox, "monitor", lambda _: ["celery"]).results())
        assert of_monitor["ticks"].fix == "start a worker"
        assert not is_gauge_set(app)
        assert "may not write, so if workers have the same one" in " ".join(run(app, "tasks", "show", task_id).split())


def test_a_replica_set_without_a_primary_is_not_blamed_on_the_url(replica_set):
    primary = replica_set.primary()
    for member in replica_set.secondaries():
        member.kill()
    wait_until(lambda: primary.hello().get("secondary"), 60, "the primary to step down")
    with installed(replica_set.url) as app, pytest.raises(UnreachableError, match="has no primary"):
        app.outbox.store.part(MongoWriteProbe).refusal()
    replica_set.heal()
