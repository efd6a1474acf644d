"""What a backlog for one endpoint costs, and which of its deliveries are checked for an earlier run."""

from collections import Counter
from datetime import timedelta

import pytest

from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.events.store.model import Backlog
from outbox_core.operations.health.store.deployment import MongoRestore
from outbox_core.subscriptions.endpoints import endpoint_key
from outbox_core.subscriptions.launching import read_context
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.engine.run.owed import owed
from tests.harness.base import ACME
from tests.harness.examples import claim, done, materialize, run_record, said, settle_claim
from tests.tasks.deployment import deployment
from tests.waiting import wait_until
from tests.webhook.servers import VARIABLES

DELIVERIES = 300
LEASE = timedelta(minutes=1)
ENDPOINT = endpoint_key("https://shop.example")
QUEUE = str(StoredQueue("", key=ENDPOINT))


@pytest.mark.alone
def test_a_delivery_from_a_backlog_takes_at_most_seven_commands(tmp_path, mongo_server, endpoints):
    """The count includes the worker's polls and upkeep."""
    with deployment(tmp_path, mongo_server) as shop:
        shop.use_default_limits()
        outbox, database = shop.app.outbox, shop.database
        outbox.ensure_schema()
        outbox.subscribe("acme", "shop", "webhook", vars=endpoints.vars("shop"))
        outbox.append_many("acme", [{"type": "paid", "data": {"number": number}} for number in range(DELIVERIES)])
        database.create_collection("system.profile", capped=True, size=50_000_000)
        shop.worker(OUTBOX_BOTS="outbox_core.webhook", **VARIABLES)
        wait_until(lambda: endpoints.requests)
        database.command("profile", 2)
        before = len(endpoints.requests)
        wait_until(lambda: len(endpoints.requests) >= DELIVERIES, timeout=90)
        database.command("profile", 0)
        commands = Counter(f"{one['op']} {one['ns'].partition('.')[2]}" for one in database["system.profile"].find())
    assert sorted(endpoints.accepted("shop")) == list(range(DELIVERIES))
    assert 2 <= commands.total() / (DELIVERIES - before) <= 7, commands
    assert commands["query runs"] < DELIVERIES / 10


def delivered(harness):
    """Return the id of a launch that has a successful run record."""
    (effect_id,) = owed(harness, "a")
    settle_claim(harness.acme.effects, claim(harness.acme, 1, LEASE), {effect_id: done(run_record(harness.now()))})
    return effect_id


def finished_at_next_claim(harness):
    claimed = harness.acme.effects.claim_due(1, worker="worker", lease=LEASE, queue=QUEUE)
    assert claimed.effects
    return read_context(harness.acme, claimed.effects, frozenset()).finished


@pytest.mark.promise("E37")
def test_a_finished_run_is_recognised_in_an_endpoints_queue(harness):
    effect_id = delivered(harness)
    harness.change("trigger_effects", effect_id, state="pending", queue=QUEUE, claims=2, not_before=harness.now())
    assert finished_at_next_claim(harness) == {effect_id}


@pytest.mark.promise("E37")
def test_a_finished_run_is_recognised_if_a_backup_has_its_delivery_as_waiting(harness):
    effect_id = delivered(harness)
    harness.change("trigger_effects", effect_id, state="pending", queue=QUEUE, claims=1, not_before=harness.now())
    assert MongoRestore(harness.store.database).quarantine(ACME, said()) == 1
    harness.change("trigger_effects", effect_id, state="pending")
    assert finished_at_next_claim(harness) == {effect_id}


@pytest.mark.promise("E56")
def test_only_deliveries_that_are_still_due_are_advanced(harness):
    materialize(harness.acme, 4, now=harness.now())
    ids = [f"acme|e{number}|sub" for number in range(1, 5)]
    front = harness.now() - LEASE
    for place, effect_id in enumerate(ids):
        harness.change("trigger_effects", effect_id, not_before=front + timedelta(seconds=place))
    subscriptions = harness.acme.part(MongoSubscriptions)
    senders = [harness.row(ids[0])["bot_id"]]
    assert subscriptions.due_deliveries(Backlog("", 0), senders) == {"sub": ids}
    assert subscriptions.due_deliveries(Backlog("", 0), ["another"]) == {}
    harness.change("trigger_effects", ids[1], not_before=harness.now() + LEASE)
    subscriptions.advance_deliveries([ids[3], ids[1], ids[2]], front)
    assert subscriptions.due_deliveries(Backlog("", 0), senders) == {"sub": [ids[3], ids[2], ids[0]]}
