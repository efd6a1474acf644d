"""Declaring a restore, on the states that a backup can hold."""

from datetime import timedelta

import pytest

from outbox_core.events.append import append_events
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.audit import audit_tenant
from outbox_core.operations.health.store.deployment import MongoRestore
from outbox_core.operations.restore import declare_restore
from tests.engine.world import World
from tests.harness.examples import new_event, said
from tests.harness.lifecycle import tell_many
from tests.harness.surroundings import as_observed

pytestmark = [pytest.mark.quick, pytest.mark.promise("O10")]
HOUR = timedelta(hours=1)


def test_counters_are_raised_and_unfinished_work_is_held_once(mongo_harness):
    world, store = World(mongo_harness), mongo_harness.acme
    world.append("ran")
    world.work()
    world.append("claimed")
    store.effects.claim_due(1, worker="gone", lease=HOUR)
    world.append("later")
    mongo_harness.change("trigger_effects", "acme|later|s", not_before=mongo_harness.now() + HOUR)
    mongo_harness.change("trigger_effects", "acme|ran|s", state="pending", claims=0)
    store.part(MongoEventLog).allocate(2)
    append_events(store, world.runtime, [new_event("undrained")])
    tell_many(store, 2)
    mongo_harness.change("event_sequences", "acme", last_seq=1)
    mongo_harness.remove_raw("lifecycle_sequences", "acme")

    writer = MongoRestore(mongo_harness.database)
    first, second = (declare_restore(world.store, writer, world.runtime, said(operation=one)) for one in "ab")
    assert (first["counters"], first["effects"], second.total()) == (2, 4, 0)
    assert (store.part(MongoEventLog).head().last_seq, as_observed(store).stream.head()) == (6, 2)
    assert world.work() == []
    for event_id in ("ran", "claimed", "later", "undrained"):
        world.operate("replay", event_id)
    assert sorted(world.work()) == ["claimed", "undrained"]
    mongo_harness.advance(HOUR)
    assert world.work() == ["later"]
    assert audit_tenant(store, world.runtime).proven
