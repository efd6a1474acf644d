"""One drain for several tenants: shared commands, separate cursors and separate failures."""

from datetime import timedelta

import bson
import pytest
from bson.raw_bson import RawBSONDocument

from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.errors import InvariantError, TransientError
from outbox_core.events.store.undrained import MongoUndrained
from outbox_core.operations.audit import audit_tenant
from outbox_core.subscriptions.drain import Step, drain_group, drain_tenant
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.examples import claim, done, materialize, new_effect, subscription
from tests.harness.faults import Death, Fault, FaultyStore, When, transient_at
from tests.simulation.play import append, cursor_of, drain_whole, run_turn, run_whole, until_all_settled

pytestmark = pytest.mark.promise("E52")
LENIENT = TOLERANT.with_options(document_class=RawBSONDocument)
TENANTS = ["a", "b", "c"]
CALLS = ["group.read", "effects.materialize", "group.commit", "group.clear_undrained"]


class Deployment:
    """Three tenants that have each run one event, and have a second with the same id to drain."""

    def __init__(self, harness, **limits):
        self.harness, self.ran = harness, []
        self.runtime = harness.runtime({"bot": self.bot}, adaptive=True, **limits)
        self.stores = {tenant: harness.store.tenant(tenant) for tenant in TENANTS}
        for tenant, store in self.stores.items():
            add_subscription(store, subscription("s", tenant=tenant, vars={"owner": tenant}))
            append(store, self.runtime, "first")
            run_turn(store, self.runtime)
            append(store, self.runtime, "e")
        self.ran.clear()
        harness.hints.sent.clear()

    def bot(self, run, owner):
        assert run.tenant == run.event.tenant_id == owner
        self.ran.append(run.tenant)

    def drain(self, *faults):
        self.faulty = FaultyStore(self.harness.store, *faults)
        return drain_group(self.faulty, self.runtime, TENANTS)

    def hinted(self):
        return sorted((kind, tenant) for kind, tenant, _ in self.harness.hints.sent)

    def run(self, tenants=TENANTS):
        for tenant in tenants:
            run_whole(self.stores[tenant], self.runtime)

    def states(self):
        return [row["state"] for row in self.harness.raw("trigger_effects", event_id="e")]

    def require_finished(self):
        assert self.states() == ["done"] * 3
        assert self.harness.store.part(MongoUndrained).undrained_tenants("", 10) == []
        assert all(audit_tenant(store, self.runtime).proven for store in self.stores.values())
        assert all(run["_id"][0] == run["tenant_id"] == run["args"]["owner"] for run in self.harness.raw("runs"))


@pytest.fixture
def three(harness):
    return Deployment(harness)


def test_each_tenant_runs_its_own_event_and_subscription(three):
    assert three.drain() == dict.fromkeys(TENANTS, Step.CAUGHT_UP)
    assert [call for call in three.faulty.calls if call not in {"subscriptions.remember", "effects.check"}] == CALLS
    assert three.hinted() == [("slice", tenant) for tenant in TENANTS]
    three.run()
    assert three.ran == TENANTS
    three.require_finished()


def test_the_journal_stays_complete_when_it_overflows_the_cursor(three):
    for number in range(70):
        append(three.stores["a"], three.runtime, f"e{number}")
        drain_group(three.harness.store, three.runtime, ["a"])
    three.drain()
    three.run()
    assert len(three.harness.raw("drain_journal")) == 64
    three.require_finished()


OBSTACLES = {
    "undecodable event": lambda three: three.harness.change("board_events", "b|e", type=17),
    "gap": lambda three: three.harness.remove_raw("board_events", "b|e"),
    "no cursor": lambda three: three.harness.remove_raw("trigger_cursors", "b"),
    "unreadable subscription": lambda three: three.harness.change("trigger_subscriptions", "b|s", match=17),
    "backlog": lambda three: append(three.stores["b"], three.runtime, *(f"e{number}" for number in range(100))),
    "many subscriptions": lambda three: [
        add_subscription(three.stores["b"], subscription(f"s{number}", tenant="b")) for number in range(50)
    ],
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_tenant_with_an_obstacle_is_drained_by_itself(three, obstacle):
    OBSTACLES[obstacle](three)
    steps = three.drain()
    assert (steps["a"], steps["c"], three.faulty.calls.count("progress.load")) == (Step.CAUGHT_UP, Step.CAUGHT_UP, 1)
    three.run("ac")
    assert three.ran == ["a", "c"]
    undrained = three.harness.store.part(MongoUndrained).undrained_tenants("", 10)
    assert undrained == ([] if steps["b"] is Step.CAUGHT_UP else ["b"])
    assert (steps["b"] is Step.CAUGHT_UP) == (obstacle != "gap")


@pytest.mark.long
@pytest.mark.long
@pytest.mark.parametrize("value", ["INVALID", None, -1.5, [{"a": []}], bson.DatetimeMS(2**60)], ids=str)
@pytest.mark.parametrize(
    ("collection", "key", "field"),
    [
        *(("trigger_cursors", "b", field) for field in ("seq", "rev", "journal", "entry_id")),
        *(("board_events", "b|e", field) for field in ("seq", "event_id", "recorded_at")),
        ("trigger_subscriptions", "b|s", "sub_id"),
        ("event_sequences", "b", "last_seq"),
    ],
)
def test_one_damaged_document_does_not_delay_the_other_tenants(mongo_harness, collection, key, field, value):
    three = Deployment(mongo_harness)
    (document,) = mongo_harness.raw(collection, _id=key)
    damaged = RawBSONDocument(bson.encode({**document, field: value}).replace(b"INVALID", b"\xff" * 7), LENIENT)
    mongo_harness.database[collection].replace_one({"_id": key}, damaged)
    three.drain()
    three.run("ac")
    assert [mongo_harness.row(f"{tenant}|e|s")["state"] for tenant in "ac"] == ["done", "done"]
    assert set(mongo_harness.store.part(MongoUndrained).undrained_tenants("", 10)) <= {"b"}


@pytest.mark.promise("E12")
def test_a_refused_effect_holds_back_only_its_own_cursor(mongo_harness):
    three = Deployment(mongo_harness)
    with mongo_harness.rows_must({"tenant_id": {"$ne": "b"}}):
        three.drain()
    assert [cursor_of(mongo_harness, tenant) for tenant in TENANTS] == [2, 1, 2]
    three.run()
    three.drain()
    three.run()
    assert three.ran == ["a", "c", "b"]


@pytest.mark.promise("O09")
def test_a_paused_tenant_is_left_alone(three):
    three.harness.change("trigger_cursors", "a", paused_at=three.harness.now())
    assert three.drain().keys() == {"b", "c"}
    assert [cursor_of(three.harness, tenant) for tenant in TENANTS] == [1, 2, 2]
    assert three.hinted() == [("slice", "b"), ("slice", "c")]


@pytest.mark.promise("E13")
def test_a_tenant_that_another_drain_wins_is_not_run_twice(three):
    three.drain(Fault("group.read", When.AFTER, None, then=lambda: drain_tenant(three.stores["b"], three.runtime)))
    three.run()
    assert three.ran == TENANTS
    three.require_finished()


@pytest.mark.promise("E13", "E16")
def test_the_flag_stays_set_if_the_cursor_did_not_move(three):
    three.drain(Fault("group.read", When.AFTER, None, then=lambda: three.harness.change("trigger_cursors", "b", rev=9)))
    assert three.harness.store.part(MongoUndrained).undrained_tenants("", 10) == ["b"]


@pytest.mark.promise("E16")
def test_an_append_during_the_drain_is_left_for_the_next(three):
    steps = three.drain(
        Fault("group.commit", When.AFTER, None, then=lambda: append(three.stores["b"], three.runtime, "late"))
    )
    assert steps == {"a": Step.CAUGHT_UP, "b": Step.WAITING, "c": Step.CAUGHT_UP}
    three.drain()
    three.run()
    assert three.ran == ["a", "b", "b", "c"]


@pytest.mark.long_variants
@pytest.mark.promise("E14")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("call", CALLS)
def test_a_crash_at_any_shared_command_loses_nothing(three, call, when):
    with pytest.raises(Death):
        three.drain(Fault(call, when))
    for store in three.stores.values():
        drain_whole(store, three.runtime)
        until_all_settled(three.harness, store, three.runtime)
    assert set(three.ran) == set(TENANTS)
    three.require_finished()


@pytest.mark.long_variants
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("call", CALLS)
def test_an_outage_at_any_shared_command_repeats_nothing_and_uses_no_attempt(three, call, when):
    if call == "group.read":  # Each tenant is then drained by itself.
        three.drain(transient_at(call, when))
    else:
        with pytest.raises(TransientError):
            three.drain(transient_at(call, when))
        three.drain()
    three.run()
    assert sorted(three.ran) == TENANTS
    assert {row["attempts"] for row in three.harness.raw("trigger_effects")} == {0}
    three.require_finished()


@pytest.mark.promise("L21")
def test_a_group_reaches_only_the_tenants_that_it_names(three):
    harness, lease = three.harness, timedelta(minutes=1)
    ids = materialize(harness.acme, 1, now=harness.now())
    held = claim(harness.acme, 1, lease)
    group = harness.store.group(["a", "b"])
    assert group.part(MongoGroup).read(10).keys() == {"a", "b"}
    group.part(MongoGroup).clear_undrained({"c": 2})
    assert harness.store.part(MongoUndrained).undrained_tenants("", 10) == TENANTS
    assert (group.effects.renew(held, ids, lease), group.effects.release(held, ids)) == (0, 0)
    assert not group.effects.settle_claims([(held, {ids[0]: done()})]).owned
    with pytest.raises(InvariantError):
        group.effects.materialize([new_effect(9, "s")], harness.now())


@pytest.mark.promise("E52")
def test_a_cursor_that_cannot_be_written_does_not_stall_a_neighbours_backlog(mongo_harness):
    three = Deployment(mongo_harness)
    mongo_harness.change("trigger_cursors", "b", journal=None)
    three.drain()
    append(three.stores["c"], three.runtime, *(f"x{n}" for n in range(100)))
    three.drain()
    assert cursor_of(mongo_harness, "c") == 102
