"""Events and tasks through mongos on two shards."""

import os
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from outbox_core.dev.programs import MONGODB_BUILDS, cached_package
from outbox_core.engine.mongo.abandoned import driver_info
from outbox_core.engine.store.polling import LimitReads
from outbox_core.errors import ContentionError
from outbox_core.operations.health.store.deployment import SHARD_KEYS
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.deploy.mongo_servers import cluster
from tests.deploy.site import HOSTED, add_fetch
from tests.deploy.tagged_runs import TaggedRuns
from tests.stores.profiling import profiled
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.promise("O16")]
TENANTS = ("a", "m", "z")
COMMAND_FAILED = 125


def move(site, tenant, shard):
    """MongoDB abandons a migration that cannot commit in time, and its balancer would then try again."""
    for name, key in SHARD_KEYS.items():
        command = partial(site.database.client.admin.command, "moveChunk", f"outbox.{name}", find={key: tenant})
        try:
            command(to=shard)
        except OperationFailure as error:
            if error.code != COMMAND_FAILED:
                raise
            command(to=shard)


def reads_declarations(command):
    """Declared subscriptions belong to the deployment, as pauses do. No tenant's transaction may include them."""
    is_read = command.get("find", command.get("aggregate")) == "trigger_subscriptions"
    return is_read and "'*'" in str(command) and "txnNumber" not in command


@pytest.mark.soak_variants
@pytest.mark.parametrize("series", ["7.0", "6.0"])
def test_an_unsharded_database_works_behind_an_older_router(site, monkeypatch, series):
    """These routers refuse a join after `$documents`. Keys, limits, observers and metrics join to given documents."""
    monkeypatch.setenv("PATH", str(cached_package("mongodb", MONGODB_BUILDS[series])), prepend=os.pathsep)
    with cluster(site):
        site.run("outbox", "schema")
        assert "needs MongoDB 8.0" in site.run("outbox", "schema", "--shard", code=None).stderr
        site.database.create_collection("counted")
        expected = []
        for tenant in TENANTS:
            site.outbox.subscribe(tenant, "ordered", "in-turn", types=["order"])
            site.tally.apply_async(task_id=tenant, tenant=tenant)
            site.outbox.append_many(tenant, [{"type": "order", "event_id": event_id} for event_id in "12"])
            expected += [tenant, f"{tenant}|1|ordered", f"{tenant}|2|ordered"]
        site.run("outbox", "stats")
        search = LimitReads(searched=["celery"])  # A worker polls like this for the queues that a limit has closed.
        polled = site.outbox.finder.polling.poll([], timedelta(0), timedelta(0), limits=search)
        assert {one.tenant_id for one in polled.searched} == set(TENANTS)
        site.outbox.consumers("a").register("cache", start="beginning")
        boards = site.outbox.boards("a")
        boards.create_board("bugs", ["todo"])
        boards.create_card("bugs", "A card", card_id="c1")
        boards.delete_card("c1")
        site.worker(app=HOSTED)
        site.assert_once(expected)
        wait_until((site.folder / "observed").exists, 90)
        assert site.run("celery", "-A", HOSTED, "outbox", "doctor", "--json")["ok"]


@pytest.mark.soak
def test_work_survives_a_chunk_move_and_a_tenant_uses_one_shard(site, shards):
    site.run("outbox", "schema")
    site.database.create_collection("counted")
    for tenant in TENANTS:
        for name, bot in {"s": "count-it", "ordered": "in-turn", "plain": "note-it"}.items():
            site.outbox.subscribe(tenant, name, bot)

    def send(number, tenant=None):
        tenant = tenant or TENANTS[number % 3]

        def body(session):
            site.tally.apply_async(task_id=f"t{number}", tenant=tenant, session=session)
            site.outbox.append(tenant, type="order", event_id=number, session=session)

        with site.database.client.start_session() as session:
            session.with_transaction(body)
        return [f"{tenant}|{number}|s", f"{tenant}|{number}|ordered", f"t{number}"]

    early = send(-1)
    for _ in range(2):
        assert site.run("outbox", "schema", "--shard", "--json")["sharded"] == list(SHARD_KEYS)
    for name, key in SHARD_KEYS.items():
        for tenant in TENANTS[1:]:
            site.database.client.admin.command("split", f"outbox.{name}", middle={key: tenant})
    move(site, "z", "two")
    site.worker(app=HOSTED, OUTBOX_EVENT_RETENTION="1d")
    beat = site.beat(app=HOSTED)
    with site.load(send, pause=0.2) as expected:
        site.progress()
        site.outbox.pause_bot("note-it", by="me", why="test")
        move(site, "m", "two")
        site.outbox.resume_bot("note-it", by="me", why="test")
        site.progress()
    site.assert_once(early + expected)
    wait_until(lambda: not site.database.trigger_effects.find_one({"outcome": {"$ne": "delivered"}}), 90, "the rest")
    assert shards[1].trigger_effects.distinct("tenant_id") == ["m", "z"]
    assert site.run("outbox", "audit", "--json")["proven"]
    assert site.run("celery", "-A", HOSTED, "outbox", "doctor", "--json")["ok"]
    assert site.outbox.effects("done").rows

    beat.kill()
    site.outbox.tenant("z").part(MongoSubscriptions).remove("ordered")  # Its limit spans tenants.
    # Change streams lag on shards. The worker's must report this before the profile starts, as the test's own does.
    with site.database.trigger_effects.watch([{"$match": {"fullDocument.event_id": "last"}}]) as stream:
        site.outbox.append("a", type="order", event_id="last")
        wait_until(stream.try_next, 90, "the change stream")
    site.assert_once(expected := [*early, *expected, "a|last|s", "a|last|ordered"])
    unfinished = {"$or": [{"state": {"$ne": "done"}}, {"key_changed": True}]}
    wait_until(lambda: not site.database.trigger_effects.find_one(unfinished), 90, "the other tenants' last writes")
    site.run("outbox", "stats", "--tenant=z")
    other, own = [], []
    with profiled(shards[0], other), profiled(shards[1], own):
        site.assert_once([*expected, *send(-2, "z")[::2]])

    def touched(commands):
        """Return the commands on sharded collections, except the polls and change streams for work of any tenant."""
        ours = [one for one in commands if one.get("appName") == "outbox" and one["ns"].partition(".")[2] in SHARD_KEYS]
        any_tenant = re.compile(r"'(tenant_id|queue)': {'\$gt'|\$changeStream|hint': 'due'|^{'getMore'.*maxTimeMS")
        return [one for one in ours if not any_tenant.search(str(one.get("originatingCommand", one["command"])))]

    assert len(touched(own)) > 8
    assert [one["command"] for one in touched(own) if one.get("planSummary") == "IXSCAN { tenant_id: 1 }"] == []
    # The worker may still be following up the last effects of "a", on that one's shard.
    only_for_a = re.compile(r"'tenant_id': ('a'|{'\$in': \['a'\]})")
    commands = [one.get("originatingCommand", one["command"]) for one in touched(other)]
    assert [one for one in commands if not (only_for_a.search(str(one)) or reads_declarations(one))] == []


def test_unique_calls_merge_on_another_shard_and_an_open_one_holds_back_no_task(site, shards):
    site.run("outbox", "schema", "--shard")
    site.database.client.admin.command("split", "outbox.trigger_effects", middle={"tenant_id": "m"})
    site.database.client.admin.command("moveChunk", "outbox.trigger_effects", find={"tenant_id": "z"}, to="two")

    def call(tenant, **options):
        return site.tally.apply_async(tenant=tenant, unique_key="key", **options)

    held, free = call("z"), call("a")
    assert call("z").id == held.id
    with site.database.client.start_session() as session:
        with session.start_transaction():
            merged = call("z", session=session)
        with session.start_transaction():
            late = call("z", session=session)
            effects = site.outbox.store.group(["a", "z"]).effects
            claim = effects.claim_due(5, worker="w", lease=timedelta(seconds=30), queue="celery")
    assert {effect.event_id for effect in claim.effects} == {held.id, free.id}
    assert (merged.id, late.duplicate) == (held.id, False)
    assert shards[1].trigger_effects.find_one({"event_id": held.id})["merged_calls"] == 2
    assert shards[1].trigger_effects.find_one({"event_id": late.id})["state"] == "pending"


def test_tags_and_output_are_read_erased_and_expired_on_two_shards(site, shards):
    site.run("outbox", "schema", "--shard")
    admin = site.database.client.admin
    for name in ("outbox.trigger_effects", "outbox.task_output"):
        admin.command("split", name, middle={"tenant_id": "m"})
        admin.command("moveChunk", name, find={"tenant_id": "z"}, to="two")
    url = site.env["OUTBOX_MONGO_URL"]
    runs = TaggedRuns(site, url, url)
    runs.check_reading(url)
    assert [shard.task_output.distinct("tenant_id") for shard in shards] == [["a"], ["z"]]
    runs.check_erasure(url)
    runs.check_expiry([shard.client for shard in shards])


@pytest.mark.soak
def test_calls_on_two_shards_wait_in_one_line_and_are_seen_by_operators(site, shards):
    site.run("outbox", "schema", "--shard")
    site.database.create_collection("counted")
    site.database.client.admin.command("split", "outbox.trigger_effects", middle={"tenant_id": "m"})
    site.database.client.admin.command("moveChunk", "outbox.trigger_effects", find={"tenant_id": "z"}, to="two")
    fetch = add_fetch(site.tally.app)
    outbox = site.outbox
    who = {"by": "me", "why": "test"}

    def parked():
        return [shard.trigger_effects.count_documents({"queue": {"$regex": "#parked:"}}) for shard in shards]

    worker = site.worker(app="tests.deploy.keyed_application")
    fetch.apply_async(["busy"], task_id="first", tenant="a")
    site.assert_once(["first"])
    waiting = [fetch.apply_async(["busy"], task_id=f"t{number}", tenant="az"[number % 2]).id for number in range(60)]
    fetch.apply_async(["other"], task_id="other", tenant="z")
    site.assert_once(["first", "other"])
    wait_until(lambda: parked() == [30, 30], 90, "the parking")
    assert "its key is 'busy'" in outbox.task("t1").reasons[0]
    overview = outbox.overview()
    assert (sum(overview.wanted.values()), overview.oldest_due, overview.unknown) == (0, {}, frozenset())
    assert outbox.find_tasks("t1").change("move", to="celery", **who).failed == 0

    worker.kill()
    outbox.set_limit("site-hosts", key="busy", rate_limit="100/s", **who)
    overview = outbox.overview()
    assert sum(overview.wanted.values()) >= 1
    assert overview.oldest_due
    site.worker(app="tests.deploy.keyed_application")
    site.assert_once(["first", "other", *waiting])
    wait_until(lambda: not site.database.trigger_effects.find_one({"state": {"$ne": "done"}}), 90, "the last outcomes")
    site.run("outbox", "erase-tenant", "z", "--yes", "--why", "test")
    assert "z|" not in str(list(site.database.limiters.find()))


@pytest.mark.soak
def test_each_new_task_is_announced_once_through_mongos(site, shards):
    site.run("outbox", "schema", "--shard")
    site.database.client.admin.command("split", "outbox.trigger_effects", middle={"tenant_id": "m"})
    site.database.client.admin.command("moveChunk", "outbox.trigger_effects", find={"tenant_id": "z"}, to="two")
    announcing = site.outbox.finder.announcing
    stream = announcing.watch_effects([""])
    seen = []

    def read():
        seen.extend(one.effect_id for one in next(stream))
        return len(seen)

    read()
    for number in range(20):
        site.tally.apply_async(task_id=f"t{number}", tenant="az"[number % 2])
    wait_until(lambda: read() >= 20, 90, "the change streams")
    stream.close()
    stored = [effect_id for shard in shards for effect_id in shard.trigger_effects.distinct("_id")]
    assert sorted(seen) == sorted(stored)


@pytest.mark.soak
def test_a_dead_relays_and_a_lost_workers_transactions_are_aborted_through_mongos(site, shards):
    site.run("outbox", "schema", "--shard")
    site.database.client.admin.command("split", "outbox.trigger_effects", middle={"tenant_id": "m"})
    site.database.client.admin.command("moveChunk", "outbox.trigger_effects", find={"tenant_id": "z"}, to="two")
    transactions = site.outbox.tenant("default").transactions

    def write(database, session):
        for tenant in ("a", "z"):
            database.trigger_effects.insert_one({"_id": tenant, "tenant_id": tenant}, session=session)

    def is_unlocked():
        with suppress(ContentionError), successor.begin("lock") as own:
            write(own.database, own.session)
            return True
        return False

    successor = transactions.relay_session()
    with transactions.relay_session().begin("lock") as dead:
        write(dead.database, dead.session)
        assert not is_unlocked()
        successor.end_others("lock", 30)
        wait_until(is_unlocked, 10)

    host, port = site.database.client.address
    with MongoClient(host, port, driver=driver_info("outbox", "host:1")) as lost, lost.start_session() as session:
        site.database.workers.insert_one({"_id": "host:1:token", "seen_at": datetime.now(UTC)})
        session.start_transaction()
        write(lost.outbox, session)
        assert (site.outbox.finder.abort_abandoned(), is_unlocked()) == (0, False)
        wait_until(site.outbox.finder.abort_abandoned, 30)
        wait_until(is_unlocked, 10)
    assert [shard.trigger_effects.count_documents({}) for shard in shards] == [0, 0]
