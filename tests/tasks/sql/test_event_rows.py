"""Events that are published in SQL transactions."""

from datetime import UTC, datetime

import pytest

from outbox_core.events.store.log import MongoEventLog
from outbox_core.tasks.sql.relay import store_rows
from tests.events.publishing import log_of
from tests.tasks.sql.async_sessions import KINDS, run

pytestmark = pytest.mark.promise("E53")


def test_an_event_keeps_its_fields_and_is_stored_once_if_it_is_relayed_twice(app, flows, connection):
    outbox = app.outbox
    fields = {"subject": 17, "labels": ["big"], "occurred_at": datetime(2026, 1, 1, tzinfo=UTC), "event_id": "e"}
    data = {"text": "\x7f\\u007f\\\x7fÜ\0'\"%s", "key": ["#events|direct"]}
    with connection.transaction(), outbox.using(connection):
        with connection.transaction(force_rollback=True):
            outbox.publish("undone")
        outbox.publish("kept", data, **fields)
    outbox.publish("kept", data, tenant="direct", **fields)
    direct = outbox.tenant("direct").part(MongoEventLog).get(["e"])["e"]
    with outbox.postgres.calls.taken(10) as rows:
        for _ in range(2):
            store_rows(outbox.store, outbox.runtime, rows)
    assert not flows.relay.move()
    (relayed,) = outbox.tenant("default").part(MongoEventLog).read_after(0, 10)
    assert (relayed.attributes, relayed.data, relayed.occurred_at) == (direct.attributes, data, direct.occurred_at)


def test_a_later_event_follows_one_that_waits_for_the_relay(app, flows, connection):
    tenants = [f"t{number}" for number in range(25)]
    with connection.transaction():
        for tenant in tenants:
            app.outbox.publish("first", tenant=tenant, session=connection)
    for tenant in tenants:
        app.outbox.publish("second", tenant=tenant)
    flows.work()
    assert [log_of(app.outbox, tenant) for tenant in tenants] == [["first", "second"]] * 25


def test_only_the_committed_events_of_asynchronous_sessions_are_stored(app, flows, server):
    async def scenario(session):
        await app.outbox.apublish("undone", session=session)
        await session.rollback()
        await app.outbox.apublish("kept", session=session)
        await session.commit()

    for kind in KINDS:
        run(kind, server, scenario)
    flows.work()
    assert log_of(app.outbox) == ["kept"] * len(KINDS)
