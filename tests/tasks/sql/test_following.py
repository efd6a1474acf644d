"""Real web processes follow the events of MongoDB and PostgreSQL transactions."""

import re
import sys
from contextlib import closing
from pathlib import Path

import pytest
from pymongo import MongoClient, WriteConcern

from outbox_core import Event, Match, Outbox
from outbox_core.events.store.log import MongoEventLog
from outbox_core.settings import Settings
from tests.tasks.deployment import deployment
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("E69")]

PROGRAM = Path(__file__).with_name("following_program.py")
TENANTS = ("acme", "apex")


class WebProcess:
    def __init__(self, shop, way):
        self._log = shop.start([sys.executable, str(PROGRAM), way], "ready ready").log
        (self._pid,) = re.findall(r"follower: (\d+) ready", self._log.read_text())
        if "fork" in way:
            wait_until(lambda: self.seen("gap"))

    def seen(self, tenant):
        return re.findall(rf"follower: {self._pid} {tenant} (\S+)\n", self._log.read_text())


def publish_in_every_way(outbox, client, connection, prefix):
    """Return the subjects that each tenant has committed."""
    for tenant in TENANTS:
        outbox.publish("page.saved", subject=f"{prefix}-direct", tenant=tenant)
        with client.start_session() as session:
            session.start_transaction()
            outbox.publish("page.saved", subject="undone", tenant=tenant, session=session)
            session.abort_transaction()
            with session.start_transaction():
                outbox.publish("page.saved", subject=f"{prefix}-mongo", tenant=tenant, session=session)
        with connection.transaction(force_rollback=True):
            outbox.publish("page.saved", subject="undone", tenant=tenant, session=connection)
        with connection.transaction():
            outbox.publish("page.saved", subject=f"{prefix}-sql", tenant=tenant, session=connection)
    return [f"{prefix}-{way}" for way in ("direct", "mongo", "sql")]


def await_events(outbox, processes, subjects):
    """The log decides the order, because a MongoDB transaction can overtake the rows that wait in PostgreSQL."""

    def seen():
        return [one.seen(tenant) for one in processes for tenant in TENANTS]

    wait_until(lambda: all(len(own) >= len(subjects) for own in seen()), 90)
    logs = [outbox.tenant(tenant).part(MongoEventLog).read_after(0, 1_000) for tenant in TENANTS]
    stored = [[one.attributes.subject for one in log if isinstance(one, Event)] for log in logs]
    assert list(map(sorted, stored)) == [sorted(subjects)] * len(TENANTS)
    assert seen() == stored * len(processes)


def test_each_process_gets_the_committed_events_across_failovers(tmp_path, replica_set, server, connection):
    with deployment(tmp_path, replica_set, postgres_url=server.url) as shop, MongoClient(replica_set.url) as client:
        outbox = shop.app.outbox
        outbox.ensure_schema()
        shop.use_default_limits()
        shop.worker()
        outbox.pause_tenant("apex", by="test", why="followers continue")
        processes = [WebProcess(shop, way) for way in ("thread", "async", "fork", "gevent", "gevent-fork")]
        subjects = publish_in_every_way(outbox, client, connection, "before")
        await_events(outbox, processes, subjects)
        outbox.resume_tenant("apex", by="test", why="done")

        subjects += publish_in_every_way(outbox, client, connection, "unread")
        replica_set.await_primary(other_than=replica_set.kill_primary())
        client.admin.command("ping")
        subjects += publish_in_every_way(outbox, client, connection, "after")
        await_events(outbox, processes, subjects)


def test_an_event_that_a_failover_rolls_back_is_never_delivered(replica_set, database_name):
    seen = []
    outbox = Outbox.from_settings(Settings(mongo_url=replica_set.url, mongo_db=database_name))
    with closing(outbox), outbox.follow_events(Match(), lambda event: seen.append(event["event_id"])):
        outbox.publish("page.saved", event_id="before")  # No schema has been applied.
        wait_until(lambda: seen)
        with replica_set.unreplicated() as primary:
            database = primary.client.get_database(database_name, write_concern=WriteConcern(w=1))
            stored = database["board_events"].find_one()
            database["event_sequences"].update_one({}, {"$inc": {"last_seq": 1}})
            database["board_events"].insert_one({**stored, "_id": "default|lost", "event_id": "lost", "seq": 2})
            outbox._own_event_followers().catch_up()
            replica_set.kill_primary()
            replica_set.replicate()
        replica_set.await_primary(other_than=primary)
        outbox.publish("page.saved", event_id="after")
        wait_until(lambda: "after" in seen, 60)
    assert seen == ["before", "after"]


def test_a_follower_is_told_while_no_worker_relays_its_events(app, flows, connection):
    seen = []
    with app.outbox.follow_events(Match(), lambda event: seen.append(event["type"]), on_gap=lambda: seen.append("gap")):
        with connection.transaction():
            app.outbox.publish("saved", session=connection)
        wait_until(lambda: "gap" in seen)
        flows.work()
        wait_until(lambda: "saved" in seen)


def test_a_role_that_cannot_read_rows_learns_which_hold_its_events(app, flows, connection):
    with connection.transaction(), app.outbox.using(connection):
        flows.value.delay({"key": ["#events|acme"]})
        for tenant in TENANTS:
            app.outbox.publish("saved", tenant=tenant)
    with connection.transaction(force_rollback=True):
        connection.execute("CREATE ROLE follower; GRANT USAGE ON SCHEMA outbox TO follower; SET LOCAL ROLE follower")
        for tenants, wanted in ((None, [False, True, True]), (["acme"], [False, True, False])):
            rows = connection.execute("SELECT is_wanted FROM outbox.waiting_events(%s, 9)", [tenants])
            assert [one for (one,) in rows] == wanted
