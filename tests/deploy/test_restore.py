"""The restore procedure, with mongodump and mongorestore."""

import shutil

import pytest

from outbox_core.dev import EmbeddedMongo
from outbox_core.dev.programs import cached_package
from tests.deploy.site import HOSTED
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.promise("O10")]


def tool(name):
    return shutil.which(name) or cached_package("mongo-tools", "100.13.0") / name


def test_nothing_runs_after_a_restore_until_it_is_replayed(site):
    original, archive = site.enter(EmbeddedMongo(site.folder / "original")), f"--archive={site.folder}/backup"
    site.use(original.url)
    site.database.create_collection("counted")
    worker, beat = site.worker(app=HOSTED), site.beat(app=HOSTED)
    site.outbox.consumers("busy").register("cache", start="beginning")
    for tenant in ("busy", "paused"):
        site.outbox.subscribe(tenant, "s", "in-turn", vars={"seconds": 0.05})
    site.outbox.pause_tenant("paused", by="me", why="its events stay undrained")
    site.tally.apply_async(task_id="tomorrow", countdown=86_400)

    def send(number):
        site.outbox.append("busy" if number % 4 else "paused", type="order", event_id=number)
        return []

    with site.load(send, pause=0.02):
        site.progress(10)
        site.run(tool("mongodump"), f"--uri={original.url}", "--oplog", "--gzip", archive)
        site.progress(5)
    for process in (worker, beat, original):
        process.kill()

    url = site.enter(EmbeddedMongo(site.folder / "restored")).url
    site.run(tool("mongorestore"), f"--uri={url}", "--oplogReplay", "--gzip", archive)
    site.use(url)
    before, log = site.counted(), site.database.board_events.find({"type": "order"}).sort("seq")
    expected = [f"{event['_id']}|s" for event in log]
    site.run("outbox", "schema")
    held = site.run("celery", "-A", HOSTED, "outbox", "restored", "--why=disk lost", "--by=me", "--json")
    assert held == {"effects": len(expected) - len(before) + 1, "counters": 0, "consumers": 1}

    site.outbox.resume_tenant("paused", by="me", why="test")
    site.worker(app=HOSTED)
    site.beat(app=HOSTED)
    site.tally.apply_async(task_id="new", countdown=2)
    wait_until(lambda: site.counted()["new"] and (site.folder / "reconciled").exists(), 90, "new work")
    assert site.counted().keys() == {*before, "new"}

    site.run("outbox", "dead", "replay", "--error-class=Restored", "--why=reviewed", "--by=me")
    site.assert_once([*expected, "new"])
    done = [row["_id"] for row in site.database.trigger_effects.find({"tenant_id": "busy"}).sort("done_at")]
    assert done == [one for one in expected if one.startswith("busy")]
    assert site.run("outbox", "audit", "--json")["proven"]
