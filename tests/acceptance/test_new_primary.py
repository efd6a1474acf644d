"""A new primary has acknowledged writes that its majority snapshot lacks. Later work must still follow them.

That state lasts only for moments. Here the secondaries fetch nothing, and the primary alone acknowledges the writes.
"""

from concurrent.futures import wait
from dataclasses import replace
from datetime import timedelta

import pytest
from pymongo.write_concern import WriteConcern

from outbox_core.common.limits import Limits
from outbox_core.engine.model.effect import NewTask, Unique
from outbox_core.engine.mongo.client import connect
from outbox_core.engine.workflows.steps import Signal
from outbox_core.errors import TransientError
from outbox_core.schema.steps import MongoSchema
from outbox_core.tasks.signals.delivering import Sending
from tests.events.staging import append, log_of, publish, relay_all, stage
from tests.harness.on_mongo import MongoHarness
from tests.harness.upgrading import in_background
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T27")]

CALL = NewTask(tenant_id="acme", task_id="first", bot_id="task:shop.work", message='{"args": [], "kwargs": {}}')


@pytest.fixture
def harness(replica_set, database_name):
    database = connect(replica_set.url, database_name, Limits())
    with database.client:
        MongoHarness(database).store.part(MongoSchema).ensure_schema()
        yield MongoHarness(database.with_options(write_concern=WriteConcern(w=1)))


def send_before_replication(replica_set, send):
    """Let the secondaries fetch again once `send` has returned, or has had time to read."""
    with in_background(send) as sent:
        wait([sent], 1)
        replica_set.replicate()
    sent.result()


def enqueue(harness, call):
    with harness.acme.transactions.begin() as transaction:
        harness.acme.effects.enqueue([call], transaction)
        transaction.commit()


@pytest.mark.parametrize("send", [publish, append])
def test_an_event_follows_one_whose_transaction_has_committed(replica_set, harness, send):
    with replica_set.unreplicated():
        stage(harness, "first")
        send_before_replication(replica_set, lambda: send(harness, "second"))
    replica_set.await_all_healthy()
    relay_all(harness)
    replica_set.await_all_healthy()
    assert log_of(harness) == ["first", "second"]


@pytest.mark.parametrize("tenant_id", ["acme", None])
def test_a_signal_finds_a_task_that_has_been_stored(replica_set, harness, tenant_id):
    def send():
        Sending(harness.store, harness.runtime(), Signal("one", "approved", "1")).to_task(tenant_id, "first")

    with replica_set.unreplicated():
        enqueue(harness, CALL)
        send_before_replication(replica_set, send)
    replica_set.await_all_healthy()
    assert harness.acme.effects.recipient("first").signals == 1


def test_a_signal_follows_one_whose_transaction_has_committed(replica_set, harness):
    enqueue(harness, CALL)
    replica_set.await_all_healthy()
    with replica_set.unreplicated():
        with harness.database.client.start_session() as session:
            session.start_transaction(write_concern=WriteConcern("majority"))
            Sending(harness.store, harness.runtime(), Signal("one", "approved", "1"), session).to_task("acme", "first")
            with in_background(session.commit_transaction) as committed:
                try:
                    wait_until(lambda: len(harness.raw("trigger_effects")) == 2)
                    Sending(harness.store, harness.runtime(), Signal("two", "approved", "2")).to_task("acme", "first")
                finally:
                    replica_set.replicate()
        committed.result()
    replica_set.await_all_healthy()
    recipient = harness.acme.effects.recipient("first")
    assert (recipient.signals, harness.acme.effects.count_waiting(recipient.line).signals) == (0, 2)


def test_a_unique_call_is_not_merged_ahead_of_one_whose_transaction_has_committed(replica_set, harness):
    unique = Unique(key="key", debounce=timedelta(minutes=1))
    enqueue(harness, replace(CALL, unique=unique))
    replica_set.await_all_healthy()
    assert harness.acme.effects.merge_at_once(replace(CALL, task_id="second", unique=unique))
    with replica_set.unreplicated():
        enqueue(harness, replace(CALL, task_id="third", unique=replace(unique, is_staged=True)))
        assert harness.acme.effects.merge_at_once(replace(CALL, task_id="fourth", unique=unique)) is None


def test_a_unique_call_whose_response_is_lost_is_merged_once(replica_set, harness, monkeypatch):
    unique = Unique(key="key", debounce=timedelta(minutes=1))
    enqueue(harness, replace(CALL, unique=unique))
    replica_set.await_all_healthy()
    effects = harness.acme.effects
    update = type(effects)._update

    def lose_response(*args):
        update(*args)
        raise TransientError("the response was lost")

    monkeypatch.setattr(type(effects), "_update", lose_response)
    with replica_set.unreplicated():
        second = replace(CALL, task_id="second", unique=unique)
        send_before_replication(replica_set, lambda: effects.merge_at_once(second))
    replica_set.await_all_healthy()
    assert [task["merged_ids"] for task in harness.raw("trigger_effects")] == [["second"]]
