"""Pruning of events, journal entries and subscription history."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest
from pymongo.collection import Collection

from outbox_core import ConfigurationError, DefinitiveError, Outbox
from outbox_core.engine.run.pruning import Pass, prune_tenants
from outbox_core.events.append import append_events
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.operations.audit import audit_tenant
from outbox_core.operations.explain.targets import explain
from outbox_core.operations.retention.store.pruning import EventRetention
from outbox_core.settings import Settings, load_settings
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.engine.world import World, first_letter
from tests.harness.examples import new_event
from tests.harness.faults import Death, with_calls

pytestmark = pytest.mark.promise("O15")
DAY = timedelta(days=1)


@pytest.fixture
def world(mongo_harness, monkeypatch):
    monkeypatch.setattr("outbox_core.events.store.log.JOURNAL_ITEMS", 1)
    return World(mongo_harness)


def prune(world, keep=DAY):
    retention = EventRetention(world.harness.store, keep, batch=2)
    prune_tenants(world.runtime, Pass("events"), retention.tenants, retention.prune)
    assert audit_tenant(world.harness.acme, world.runtime).proven
    return [event["event_id"] for event in world.harness.raw("board_events")]


def test_only_old_drained_events_that_nothing_needs_are_pruned(world):
    world.define(ordering_key=first_letter)
    world.errors = {"dead": DefinitiveError(), "retry": OSError()}
    for event_id in ("a", "dead", "dependent", "retry", "paused", "b", "c"):
        world.append(event_id)
    world.harness.change("trigger_effects", "acme|paused|s", state="paused")
    world.work()
    append_events(world.harness.other, world.runtime, [new_event("undrained")])
    world.harness.other.part(MongoDrainProgress).load()
    world.harness.advance(2 * DAY)
    world.append("young")
    assert prune(world) == ["dead", "dependent", "paused", "retry", "young", "undrained"]
    assert [entry["last_seq"] for entry in world.harness.journal()] == [7, 8]

    store, limits = world.harness.acme, world.harness.limits
    assert "the event was pruned" in explain(store, limits, (), event=1).verdict
    assert "a failed call" in explain(store, limits, (), event="dead").verdict
    with pytest.raises(DefinitiveError, match="up to sequence 7 were pruned"):
        explain(store, limits, (), event="a")

    world.operate("replay", "dead")
    world.append("a")
    assert sorted(world.work()) == ["dead", "dependent", "retry", "young"]
    assert prune(world) == ["a", "paused", "young", "undrained"]


def test_a_dead_event_stays_and_a_tombstone_waits_for_a_later_old_event(world):
    store = world.harness.acme
    append_events(store, world.runtime, [new_event("broken")])
    world.harness.change("board_events", "acme|broken", type=17)
    store.part(MongoEventLog).fill(store.part(MongoEventLog).allocate(5).seqs)
    world.append("")
    world.harness.advance(2 * DAY)
    assert len(prune(world)) == 6
    world.append("later")
    world.work()
    world.harness.advance(2 * DAY)
    assert len(prune(world, DAY / 2)) == 6
    assert prune(world) == ["broken"]


@pytest.mark.parametrize("crash_at", [None, "board_events", "drain_journal", "rule_versions", "rule_sets"])
def test_unused_versions_are_pruned_despite_a_crash_and_stored_again_when_reused(world, crash_at):
    def edit(delay, event_id):
        world.harness.advance(1.5 * DAY)
        world.work()
        world.harness.acme.part(MongoSubscriptions).update("s", lambda one: replace(one, delay=delay))
        world.append(event_id, delay=delay)

    def delete(collection, *args, original=Collection.delete_many, **options):
        if collection.name == crash_at:
            raise Death
        return original(collection, *args, **options)

    world.append("a")
    edit(1, "b")
    edit(1, "c")
    if crash_at:
        with mock.patch.object(Collection, "delete_many", delete), pytest.raises(Death):
            prune(world)
    else:
        assert prune(world) == ["c"]
        assert len(world.harness.raw("rule_sets")) == len(world.harness.raw("rule_versions")) == 1
    edit(0, "d")
    assert prune(world) == ["d"]


def test_pruning_during_an_audit_is_no_finding(world):
    for event_id in "abc":
        world.append(event_id)
    world.work()
    world.harness.advance(2 * DAY)
    store = world.harness.acme
    overtaken = with_calls(
        store,
        "log",
        read_after=lambda *args, **more: prune(world) or store.part(MongoEventLog).read_after(*args, **more),
    )
    assert audit_tenant(overtaken, world.runtime).consistent


@pytest.mark.parametrize(("setting", "left"), [({}, 1), ({"event_retention": "1d"}, 0)])
def test_nothing_is_pruned_unless_it_is_set(world, mongo_server, setting, left):
    world.append("a")
    world.work()
    world.harness.advance(2 * DAY)
    settings = Settings(mongo_url=mongo_server.url, mongo_db=world.harness.database.name, **setting)
    with closing(Outbox.from_settings(settings)) as outbox:
        outbox.prune()
    assert len(world.harness.raw("board_events")) == left


@pytest.mark.parametrize("text", ["30", "0d", "forever"])
def test_an_unclear_retention_is_refused(monkeypatch, text):
    monkeypatch.setenv("OUTBOX_EVENT_RETENTION", text)
    with pytest.raises(ConfigurationError, match=r"OUTBOX_EVENT_RETENTION.*for example"):
        load_settings()


def test_a_pass_alternates_tenants_and_continues_in_new_messages(twin):
    batches, order, messages = {"a": 3, "b": 1, "c": 2}, [], [Pass("events")]
    twin.hints.prune_more = lambda position: not messages.append(position)

    def step(tenant):
        twin.advance(timedelta(seconds=0.6))
        order.append(tenant)
        return order.count(tenant) < batches[tenant]

    for position in messages:
        prune_tenants(twin.runtime(), position, lambda after, _: [one for one in batches if one > after], step)
    assert ("".join(order), len(messages)) == ("abcaca", 4)
