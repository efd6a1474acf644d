"""Upgrades of the outbox and of MongoDB."""

import os

import psutil
import pytest
import redis
from pymongo import MongoClient

from outbox_core.dev import EmbeddedMongo
from outbox_core.dev.programs import MONGODB_BUILDS, cached_package
from tests.deploy.site import HOSTED
from tests.waiting import wait_until

pytestmark = pytest.mark.long
RELEASE = "cca9474"
TENANTS = ("a", "b", "c")
BEFORE_DISPATCHER = "ddef714"
MAX_HINTS = 1_000
SENDER = """
import itertools, pathlib, sys, time
from tests.deploy.application import app
if sys.argv[1] == "tasks":
    from tasks import outbox
else:
    outbox = app.outbox
folder = pathlib.Path(sys.argv[2])
print("sending", flush=True)
with (folder / "sent").open("w") as sent:
    for number in itertools.count():
        if (folder / "stop").exists():
            break
        outbox.append("a", type="order", event_id=f"old-{number}")
        print(f"a|old-{number}|s", file=sent)
        if sys.argv[1] != "tasks":
            print(app.tasks["tally"].delay().id, file=sent)
        time.sleep(0.5)
"""
"""A program of the old release, which publishes hints."""


def extract(site, commit):
    """Return the arguments that make a command run the code of this commit."""
    folder = site.folder / "release"
    site.run("git", "archive", "--prefix=release/", "-o", site.folder / "release.tar", commit)
    site.run("tar", "-xf", "release.tar", cwd=site.folder)
    return {"cwd": folder, "PYTHONPATH": str(folder)}


@pytest.mark.soak_variants
@pytest.mark.promise("O08")
@pytest.mark.parametrize("app", [HOSTED, "tasks"])
def test_a_rolling_upgrade_to_the_dispatcher_under_load_commits_every_effect_once(site, redis_server, app):
    old = extract(site, BEFORE_DISPATCHER)
    site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
    site.database.create_collection("counted")
    rows, broker = site.database.trigger_effects, site.enter(redis.Redis.from_url(redis_server.url))
    old_workers, old_beat = [site.worker(app=app, **old), site.worker(app=app, **old)], site.beat(app, **old)
    for tenant, bot_id in zip(
        TENANTS, ("count-it", "count-it", "in-turn" if app == HOSTED else "count-it"), strict=True
    ):
        site.outbox.subscribe(tenant, "s", bot_id)
    site.outbox.subscribe("b", "plain", "note-it")
    old_sender = site.start("python", "-c", SENDER, app, site.folder, ready="sending", **old)

    def send(number):
        tenant = TENANTS[number % 3]
        site.outbox.append(tenant, type="order", event_id=number)
        if app != HOSTED:
            return [f"{tenant}|{number}|s"]
        options = [{}, {"countdown": 2}, {"ordering_key": "key"}][number % 3]
        return [f"{tenant}|{number}|s", site.tally.apply_async(task_id=f"task-{number}", **options).id]

    def await_work_by(*workers):
        since, kind = site.outbox.store.maintenance.now(), "#task" if app == HOSTED else "s"
        for worker in workers:
            pids = [worker.pid, *(child.pid for child in psutil.Process(worker.pid).children())]
            own = {"$regex": f":({'|'.join(map(str, pids))}):"}
            query = {"state": "done", "sub_id": kind, "claimed_by": own, "done_at": {"$gt": since}}
            wait_until(lambda query=query: rows.find_one(query), 120, f"work by {worker.log}")

    def hints_waiting():
        return sum(broker.llen(queue) for queue in ("celery.outbox", "drain", "effects"))

    with site.load(send, pause=0.4) as expected:
        await_work_by(*old_workers)
        site.run("outbox", "schema")
        first = site.worker(app=app)
        await_work_by(first)
        # A new worker finds work sooner, so the old ones are certain to get some only while it is suspended.
        psutil.Process(first.pid).suspend()
        await_work_by(*old_workers)
        psutil.Process(first.pid).resume()
        await_work_by(first)
        old_workers[0].kill()
        second = site.worker(app=app)
        old_beat.stop()
        site.beat(app)
        await_work_by(first, second)
        old_workers[1].stop()
        await_work_by(first, second)
        for hint in broker.lrange("celery.outbox", 0, 0):
            broker.lpush("celery.outbox", *[hint] * MAX_HINTS)  # As after a much longer time.
        site.progress(40)
        (site.folder / "stop").touch()
        wait_until(lambda: old_sender.poll() == 0, 60, "the old sender ends")
    site.assert_once([*expected, *(site.folder / "sent").read_text().split()])
    wait_until(lambda: not rows.find_one({"state": {"$ne": "done"}}), 90, "the plain bot")
    wait_until(lambda: hints_waiting() <= MAX_HINTS, 90, "the old sender's hints are bounded")
    assert "Traceback" not in first.log.read_text() + second.log.read_text()
    assert site.run("outbox", "audit", "--json")["proven"]
    assert site.run("outbox", "audit", "--json", **old)["proven"]


@pytest.mark.soak
@pytest.mark.promise("O08")
def test_old_and_new_workers_share_the_load_through_the_schema_change(site):
    old = extract(site, RELEASE)
    site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
    site.database.create_collection("counted")
    old_workers, old_beat = [site.worker(**old), site.worker(**old)], site.beat(**old)
    assert site.database.schema_versions.count_documents({}) == 8
    for tenant in TENANTS:
        site.run("outbox", "subscriptions", "add", f"--tenant={tenant}", "s", "--bot=count-it", **old)
        site.outbox.subscribe(tenant, "plain", "note-it")

    def send(number):
        tenant = TENANTS[number % 3]
        site.outbox.append(tenant, type="order", event_id=number)
        return [f"{tenant}|{number}|s"]

    def versions_since(moment):
        """Only the new version stores a rank."""
        rows = site.database.trigger_effects.find({"state": "done", "created_at": {"$gt": moment}})
        return {"rank" in row for row in rows}

    with site.load(send) as expected:
        site.progress()
        assert site.run("outbox", "schema", "--json")["applied"] == [
            "queues",
            "activity",
            "flow",
            "chords",
            "results",
            "unique",
            "operating",
            "polling",
            "chunks",
            "causes",
            "periodic",
            "limits",
            "retention",
            "bots",
            "following",
            "deliveries",
            "named",
            "history",
        ]
        site.progress()
        new_worker = psutil.Process(site.worker().pid)
        site.beat()
        site.progress(100)
        mixed = site.outbox.store.maintenance.now()
        wait_until(lambda: True in versions_since(mixed), 60, "work by the new version")
        # The new worker finds events sooner, so the old ones are certain to get some only while it is suspended.
        new_worker.suspend()
        wait_until(lambda: versions_since(mixed) == {True, False}, 60, "work by both versions")
        new_worker.resume()
        old_workers[0].kill()
        site.progress()
        old_workers[1].stop()
        old_beat.stop()
        site.progress()
    site.assert_once(expected)
    done = {"sub_id": "plain", "outcome": "delivered"}
    wait_until(lambda: site.database.trigger_effects.count_documents(done) == len(expected), 90, "the plain bot")
    assert site.run("outbox", "audit", "--json")["proven"]
    assert site.run("outbox", "audit", "--json", **old)["proven"]


@pytest.mark.soak
def test_mongodb_8_opens_the_data_of_7(site, monkeypatch):
    for series in ("7.0", "8.0"):
        monkeypatch.setenv("PATH", str(cached_package("mongodb", MONGODB_BUILDS[series])), prepend=os.pathsep)
        with EmbeddedMongo(site.folder / "mongo") as mongo, MongoClient(mongo.url) as client:
            client.admin.command("setFeatureCompatibilityVersion", series, confirm=True)
            applied = site.run("outbox", "schema", "--json", OUTBOX_MONGO_URL=mongo.url)["applied"]
            assert bool(applied) == (series == "7.0")
