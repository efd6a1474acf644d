"""A row that conflicts with an application's open MongoDB transaction delays only the later rows of its keys."""

import time
from contextlib import contextmanager

import pytest

from outbox_core.events.store.log import MongoEventLog
from outbox_core.tasks.sql import relay
from outbox_core.tasks.sql.relay import Relay
from tests.tasks.sql.relaying import committed, listener
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T15")


@contextmanager
def locked(mongo_harness, send):
    """Make a call in a MongoDB transaction, which is aborted at the end of the block."""
    with mongo_harness.database.client.start_session() as session:
        session.start_transaction()
        send(session)
        yield


def task_id_locked(flows, mongo_harness, task_id):
    return locked(
        mongo_harness, lambda session: flows.value.apply_async(("aborted",), task_id=task_id, session=session)
    )


def waiting_rows(flows):
    return flows.app.outbox.postgres.calls.backlog().rows


def work_until_relayed(flows):
    wait_until(lambda: flows.work() or not waiting_rows(flows))


@pytest.mark.parametrize("batch", [3, relay.BATCH])
def test_other_rows_pass_and_those_of_its_key_keep_their_order(flows, connection, mongo_harness, monkeypatch, batch):
    monkeypatch.setattr(relay, "BATCH", batch)
    with committed(flows, connection):
        flows.value.apply_async((0,), ordering_key="k")
        flows.value.apply_async((1,), ordering_key="k", task_id="held")
        for number in range(2, 8):
            flows.value.apply_async((number,), ordering_key="k")
        flows.value.apply_async(("other",), ordering_key="other")
    with task_id_locked(flows, mongo_harness, "held"):
        started = time.monotonic()
        flows.work()
        assert time.monotonic() - started < 10
        assert (set(flows.ran("value")), waiting_rows(flows)) == ({0, "other"}, 7)
        flows.value.apply_async((8,), ordering_key="k")
        flows.work()
        assert waiting_rows(flows) == 8
    work_until_relayed(flows)
    assert flows.ran("value")[2:] == list(range(1, 9))


def test_a_signal_waits_for_its_skipped_task(flows, connection, mongo_harness):
    listen = listener(flows, 2)
    with committed(flows, connection):
        result = listen.apply_async(task_id="held-listener")
        flows.app.outbox.signal("held-listener", "note", 0)
        flows.app.outbox.signal("held-listener", "note", 1)
    with locked(mongo_harness, lambda session: listen.apply_async(task_id="held-listener", session=session)):
        flows.work()
        assert waiting_rows(flows) == 3
    work_until_relayed(flows)
    assert (flows.result(result), flows.unfinished()) == ([0, 1], {})


def test_an_event_delays_only_its_tenants_later_events(flows, connection, mongo_harness):
    outbox = flows.app.outbox
    with committed(flows, connection):
        for tenant, event_id in [("a", "held"), ("a", "later"), ("b", "other")]:
            outbox.publish("placed", tenant=tenant, event_id=event_id)
    with locked(mongo_harness, lambda session: outbox.append("a", type="placed", event_id="held", session=session)):
        flows.work()
        assert (list(outbox.tenant("b").part(MongoEventLog).find(["other"])), waiting_rows(flows)) == (["other"], 2)
    work_until_relayed(flows)
    numbers = outbox.tenant("a").part(MongoEventLog).find(["held", "later"])
    assert numbers["held"] < numbers["later"]


def test_a_second_relay_keeps_the_order_and_the_first_forgets_what_it_has_moved(flows, connection, mongo_harness):
    outbox = flows.app.outbox
    second = Relay(outbox.postgres.calls, outbox.store, outbox.runtime)
    with committed(flows, connection):
        flows.value.apply_async((0,), ordering_key="k", task_id="held")
        flows.value.apply_async((1,), ordering_key="k")
    with task_id_locked(flows, mongo_harness, "held"):
        flows.work()
        second.move()
        assert waiting_rows(flows) == 2
    wait_until(lambda: not second.move() and not waiting_rows(flows))
    with committed(flows, connection):
        flows.value.apply_async((2,), ordering_key="k")
    work_until_relayed(flows)
    assert flows.ran("value") == [0, 1, 2]
