"""Upgrades of the outbox and of MongoDB."""

import os

import pytest
from pymongo import MongoClient

from outbox_core.embedded import EmbeddedMongo
from outbox_core.embedded.download import cached_package
from outbox_core.embedded.programs import MONGODB_BUILDS
from outbox_core.integrations.celery.hints import hints_to
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
RELEASE = "cca9474"
TENANTS = ("a", "b", "c")


@pytest.mark.promise("O08")
def test_old_and_new_workers_share_the_load_through_the_schema_change(site, redis_server):
    folder = site.folder / "release"
    site.run("git", "archive", "--prefix=release/", "-o", site.folder / "release.tar", RELEASE)
    site.run("tar", "-xf", "release.tar", cwd=site.folder)
    old = {"cwd": folder, "PYTHONPATH": str(folder)}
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
        hints_to(redis_server.url, 600).turn(tenant)
        return [f"{tenant}|{number}|s"]

    def versions_since(moment):
        """Only the new version stores a rank."""
        rows = site.database.trigger_effects.find({"state": "done", "created_at": {"$gt": moment}})
        return {"rank" in row for row in rows}

    with site.load(send) as expected:
        site.progress()
        assert site.run("outbox", "schema", "--json")["applied"] == ["queues", "activity", "flow"]
        site.progress()
        site.worker()
        site.beat()
        mixed = site.outbox.store.maintenance.now()
        site.progress(100)
        wait_until(lambda: versions_since(mixed) == {True, False}, 60, "work by both versions")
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


def test_mongodb_8_opens_the_data_of_7(site, monkeypatch):
    for series in ("7.0", "8.0"):
        monkeypatch.setenv("PATH", str(cached_package("mongodb", MONGODB_BUILDS[series])), prepend=os.pathsep)
        with EmbeddedMongo(site.folder / "mongo") as mongo, MongoClient(mongo.url) as client:
            client.admin.command("setFeatureCompatibilityVersion", series, confirm=True)
            applied = site.run("outbox", "schema", "--json", OUTBOX_MONGO_URL=mongo.url)["applied"]
            assert bool(applied) == (series == "7.0")
