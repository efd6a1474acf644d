"""Upgrades of the outbox and of MongoDB."""

import os

import psutil
import pytest
from pymongo import MongoClient

from outbox_core.dev import EmbeddedMongo
from outbox_core.dev.programs import MONGODB_BUILDS, cached_package
from tests.acceptance.last_release import RELEASE
from tests.deploy.site import HOSTED
from tests.waiting import wait_until

pytestmark = pytest.mark.long
RELEASES = {
    "0.2.0.dev0": "ddef714",
    "0.4.0": "9405222",
    "last": RELEASE,
}
TENANTS = ("a", "b", "c")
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
"""A program of the old release."""


def extract(site, commit):
    """Return the arguments that make a command run the code of this commit."""
    folder = site.folder / "release"
    site.run("git", "archive", "--prefix=release/", "-o", site.folder / "release.tar", commit)
    site.run("tar", "-xf", "release.tar", cwd=site.folder)
    return {"cwd": folder, "PYTHONPATH": str(folder)}


class Upgrade:
    """Two workers, beat and a sender of an old release, and the calls that a sender of this release makes."""

    def __init__(self, site, release, app):
        self.site, self.app = site, app
        self.old = old = extract(site, RELEASES[release])
        site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
        site.database.create_collection("counted")
        self.rows = site.database.trigger_effects
        self.old_workers = [site.worker(app=app, **old), site.worker(app=app, **old)]
        self.old_beat = site.beat(app, **old)
        bot_ids = ("count-it", "count-it", "in-turn" if app == HOSTED else "count-it")
        for tenant, bot_id in zip(TENANTS, bot_ids, strict=True):
            site.outbox.subscribe(tenant, "s", bot_id)
        site.outbox.subscribe("b", "plain", "note-it")
        self.old_sender = site.start("python", "-c", SENDER, app, site.folder, ready="sending", **old)

    def send(self, number):
        tenant = TENANTS[number % 3]
        self.site.outbox.append(tenant, type="order", event_id=number)
        if self.app != HOSTED:
            return [f"{tenant}|{number}|s"]
        options = [{}, {"countdown": 2}, {"ordering_key": "key"}][number % 3]
        return [f"{tenant}|{number}|s", self.site.tally.apply_async(task_id=f"task-{number}", **options).id]

    def await_work_by(self, *workers):
        since, kind = self.site.outbox.store.maintenance.now(), "#task" if self.app == HOSTED else "s"
        for worker in workers:
            pids = [worker.pid, *(child.pid for child in psutil.Process(worker.pid).children())]
            own = {"$regex": f":({'|'.join(map(str, pids))}):"}
            query = {"state": "done", "sub_id": kind, "claimed_by": own, "done_at": {"$gt": since}}
            wait_until(lambda query=query: self.rows.find_one(query), 120, f"work by {worker.log}")

    def stop_old_sender(self):
        (self.site.folder / "stop").touch()
        wait_until(lambda: self.old_sender.poll() == 0, 60, "the old sender ends")

    def assert_all_ran_once(self, expected, *new_workers):
        site = self.site
        site.assert_once([*expected, *(site.folder / "sent").read_text().split()])
        wait_until(lambda: not self.rows.find_one({"state": {"$ne": "done"}}), 90, "the plain bot")
        assert "Traceback" not in "".join(worker.log.read_text() for worker in new_workers)
        assert site.run("outbox", "audit", "--json")["proven"]
        assert site.run("outbox", "audit", "--json", **self.old)["proven"]


@pytest.mark.promise("O08")
@pytest.mark.parametrize("app", [HOSTED, pytest.param("tasks", marks=pytest.mark.soak)])
def test_a_rolling_upgrade_under_load_commits_every_effect_once(site, app):
    upgrade = Upgrade(site, "last", app)
    old_workers = upgrade.old_workers
    with site.load(upgrade.send, pause=0.4) as expected:
        upgrade.await_work_by(*old_workers)
        site.run("outbox", "schema")
        first = site.worker(app=app)
        upgrade.await_work_by(first, *old_workers)
        old_workers[0].kill()
        second = site.worker(app=app)
        upgrade.old_beat.stop()
        site.beat(app)
        upgrade.await_work_by(first, second)
        old_workers[1].stop()
        upgrade.await_work_by(first, second)
        upgrade.stop_old_sender()
    upgrade.assert_all_ran_once(expected, first, second)


@pytest.mark.soak_variants
@pytest.mark.promise("O08")
@pytest.mark.parametrize("release", ["0.4.0", "0.2.0.dev0"])
def test_new_workers_finish_the_work_of_a_release_whose_workers_have_stopped(site, release):
    upgrade = Upgrade(site, release, HOSTED)
    site.progress(10)
    site.run("outbox", "schema")
    upgrade.old_workers[0].kill()
    upgrade.old_workers[1].stop()
    upgrade.old_beat.stop()
    wait_until(lambda: upgrade.rows.count_documents({"state": "pending"}) >= 3, 60, "work of the old sender")
    with site.load(upgrade.send, pause=0.4) as expected:
        worker = site.worker(app=HOSTED)
        upgrade.await_work_by(worker)
        upgrade.stop_old_sender()
    upgrade.assert_all_ran_once(expected, worker)


@pytest.mark.soak
def test_mongodb_8_opens_the_data_of_7(site, monkeypatch):
    for series in ("7.0", "8.0"):
        monkeypatch.setenv("PATH", str(cached_package("mongodb", MONGODB_BUILDS[series])), prepend=os.pathsep)
        with EmbeddedMongo(site.folder / "mongo") as mongo, MongoClient(mongo.url) as client:
            client.admin.command("setFeatureCompatibilityVersion", series, confirm=True)
            applied = site.run("outbox", "schema", "--json", OUTBOX_MONGO_URL=mongo.url)["applied"]
            assert bool(applied) == (series == "7.0")
