"""Each component under its own role, with authentication and TLS."""

from datetime import UTC, datetime

import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from outbox_core import AccessDeniedError
from tests.deploy.mongo_servers import REFUSED
from tests.deploy.site import HOSTED
from tests.deploy.tagged_runs import TaggedRuns
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("O11")]
OPERATIONS = {
    "find": lambda collection: collection.find_one(),
    "insert": lambda collection: collection.insert_one({"tenant_id": "acme"}),
    "update": lambda collection: collection.update_one({}, {"$set": {"x": 1}}),
    "delete": lambda collection: collection.delete_one({}),
    "drop": lambda collection: collection.drop(),
}


def test_each_role_does_its_job_and_is_refused_the_rest(site, urls):
    site.env |= {"OUTBOX_MONGO_URL": urls["worker"], "OUTBOX_PRUNE_TICK": "2s"}
    site.database.limiters.insert_one({"_id": "acme|idle", "idle_at": datetime(2020, 1, 1, tzinfo=UTC)})
    worker = site.worker(app=HOSTED, OUTBOX_EVENT_RETENTION="5s", OUTBOX_LIFECYCLE_RETENTION="1s")
    site.beat(app=HOSTED)
    site.run("outbox", "consumers", "register", "--tenant=acme", "cache", "--start=beginning")
    site.run("outbox", "pause", "bot", "in-turn", "--yes", "--why=test", "--by=me")

    outbox, tally = site.application(urls["application"])
    outbox.subscribe("acme", "s", "in-turn", types=["thing"])
    outbox.update_subscription("acme", "s", types=["order"])
    outbox.schedule("acme", "yearly", "@yearly")
    with MongoClient(urls["application"]) as client, client.start_session() as session, session.start_transaction():
        tally.apply_async(task_id="task", ordering_key="key", session=session)
        outbox.append("acme", type="order", event_id="e", session=session)
    for task_id in ("revoked", "cancelled"):
        tally.apply_async(task_id=task_id, countdown=600)
    assert outbox.revoke("revoked")
    assert outbox.cancel("default|#task|cancelled", by="me", why="test")
    boards = outbox.boards("acme")
    boards.create_board("main", ["todo"])
    boards.create_card("main", "title", card_id="card")
    boards.delete_card("card")
    with pytest.raises(AccessDeniedError):
        outbox.tenant("acme").effects.mark_shutdown("worker")

    site.run("outbox", "resume", "bot", "in-turn", "--why=test", "--by=me")
    site.assert_once(["task", "acme|e|s"])
    wait_until(lambda: not site.database.board_events.find_one() and not site.database.lifecycle_outbox.find_one(), 90)
    wait_until(lambda: not site.database.limiters.find_one({"_id": "acme|idle"}), 90)
    assert (site.folder / "observed").exists()
    doctor = ("celery", "-A", HOSTED, "outbox", "doctor")
    for role in REFUSED:
        site.run(*doctor, f"--role={role}", OUTBOX_MONGO_URL=urls[role])
    assert "the user may not insert on" in site.run(*doctor, code=1, OUTBOX_MONGO_URL=urls["monitor"]).stdout
    for words in ("metrics --once", "audit", "dead list", "stats --tenant=acme", "explain --tenant=default task task"):
        site.run("outbox", *words.split(), OUTBOX_MONGO_URL=urls["monitor"])
    worker.stop()
    assert "did not authorize" not in worker.log.read_text()

    for role, refused in REFUSED.items():
        with MongoClient(urls[role]) as client:
            for operation, name in map(str.split, refused):
                with pytest.raises(OperationFailure, match="not authorized"):
                    OPERATIONS[operation](client.outbox[name])


def test_each_role_does_its_part_with_tags_and_output(site, urls):
    site.database.client.admin.command({"createUser": "eraser", "pwd": "secret", "roles": ["outbox-eraser"]})
    runs = TaggedRuns(site, urls["application"], urls["worker"])
    runs.check_reading(urls["monitor"])
    with MongoClient(urls["application"]) as client:
        for operation in ("insert", "update", "delete"):
            with pytest.raises(OperationFailure, match="not authorized"):
                OPERATIONS[operation](client.outbox.task_output)
    runs.check_erasure(urls["root"].replace("//root:", "//eraser:"))
    runs.check_expiry([site.database.client])


@pytest.mark.soak
def test_roles_from_before_the_list_of_workers_still_run_and_explain_tasks(site, urls):
    privilege = {
        "resource": {"db": "outbox", "collection": "workers"},
        "actions": ["find", "listIndexes", "insert", "update"],
    }
    for role in REFUSED:
        site.database.client.admin.command("revokePrivilegesFromRole", f"outbox-{role}", privileges=[privilege])
    site.env |= {"OUTBOX_MONGO_URL": urls["worker"]}
    worker = site.worker(app=HOSTED)
    outbox, tally = site.application(urls["application"])
    tally.apply_async(task_id="task")
    site.assert_once(["task"])
    tally.apply_async(task_id="waiting", queue="unconsumed")
    assert "to see the workers, run `outbox schema --roles`" in outbox.task("waiting").reasons[0]
    assert worker.stop() == 0
    assert worker.log.read_text().count("this worker is not listed for operators") == 1
