"""One turn for several tenants: shared commands, separate cursors and separate failures."""

from datetime import timedelta

import bson
import pytest
from bson.raw_bson import RawBSONDocument

from outbox_core.adapters.mongo.client import TOLERANT
from outbox_core.audit.tenant import audit_tenant
from outbox_core.domain.errors import InvariantError, TransientError
from outbox_core.drain.tenant import drain_tenant
from outbox_core.execution.slice import run_slice
from outbox_core.ports.slots import Lane
from outbox_core.subscriptions import add_subscription
from outbox_core.worker.shared_turn import run_shared_turn
from outbox_core.worker.turn import run_turn
from tests.harness.examples import claim, done, materialize, new_effect, subscription
from tests.harness.faults import Death, Fault, FaultyStore, When, transient_at
from tests.simulation.play import WORK, append, cursor_of, drain_whole, until_all_settled
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("E51")
LENIENT = TOLERANT.with_options(document_class=RawBSONDocument)
TENANTS = ["a", "b", "c"]
CALLS = ["group.read", "effects.materialize", "group.commit", "group.clear_undrained", "effects.settle"]


class Deployment:
    """Three tenants that have each run one event, and have a second with the same id to drain."""

    def __init__(self, harness, **limits):
        if harness.name == "mongo":
            harness.local_clock.freeze()
        self.harness, self.ran, self.in_bot = harness, [], lambda _: None
        self.runtime = harness.runtime({"bot": self.bot, "new": self.bot}, adaptive=True, **limits)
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
        self.in_bot(run)
        self.ran.append(run.tenant)

    def turn(self, *faults):
        run_shared_turn(FaultyStore(self.harness.store, *faults), self.runtime, TENANTS)

    def hinted(self):
        return sorted((kind, tenant) for kind, tenant, _ in self.harness.hints.sent)

    def deliver(self):
        while self.harness.hints.sent:
            kind, tenant, token = self.harness.hints.sent.pop(0)
            WORK[kind](self.stores[tenant], self.runtime, token)

    def states(self):
        return [row["state"] for row in self.harness.raw("trigger_effects", event_id="e")]

    def require_finished(self):
        assert self.states() == ["done"] * 3
        assert self.harness.store.maintenance.undrained_tenants("", 10) == []
        assert all(audit_tenant(store, self.runtime).proven for store in self.stores.values())
        assert all(run["_id"][0] == run["tenant_id"] == run["args"]["owner"] for run in self.harness.raw("runs"))


@pytest.fixture
def three(harness):
    return Deployment(harness)


def test_each_tenant_runs_its_own_event_and_subscription(three):
    three.turn()
    assert (three.ran, three.hinted()) == (TENANTS, [])
    three.require_finished()


def test_the_journal_stays_complete_when_it_overflows_the_cursor(three):
    for number in range(70):
        append(three.stores["a"], three.runtime, f"e{number}")
        run_shared_turn(three.harness.store, three.runtime, ["a"])
    three.turn()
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
def test_a_tenant_with_an_obstacle_gets_its_own_turn(three, obstacle):
    OBSTACLES[obstacle](three)
    three.turn()
    assert (three.ran, three.hinted()) == (["a", "c"], [("turn", "b")])
    assert three.harness.hints.sent[0][2] is not None
    assert three.harness.store.maintenance.undrained_tenants("", 10) == ["b"]


@pytest.mark.parametrize("value", ["INVALID", None, -1.5, [{"a": []}], bson.DatetimeMS(2**60)], ids=str)
@pytest.mark.parametrize(
    ("collection", "key", "field"),
    [
        *(("trigger_cursors", "b", field) for field in ("seq", "rev", "journal", "entry_id", "drain")),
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
    three.turn()
    assert [mongo_harness.row(f"{tenant}|e|s")["state"] for tenant in "ac"] == ["done", "done"]
    mongo_harness.hints.sent[:] = [hint for hint in mongo_harness.hints.sent if hint[1] != "b"]
    three.deliver()
    assert set(mongo_harness.store.maintenance.undrained_tenants("", 10)) <= {"b"}


@pytest.mark.promise("E12")
def test_a_refused_effect_holds_back_only_its_own_cursor(mongo_harness):
    three = Deployment(mongo_harness)
    with mongo_harness.rows_must({"tenant_id": {"$ne": "b"}}):
        three.turn()
    assert [cursor_of(mongo_harness, tenant) for tenant in TENANTS] == [2, 1, 2]
    three.deliver()
    assert three.ran == ["a", "c", "b"]


@pytest.mark.promise("O09")
def test_paused_and_already_draining_tenants_are_left_alone(three):
    three.harness.change("trigger_cursors", "a", paused_at=three.harness.now())
    three.stores["b"].slots.take(Lane.DRAIN, timedelta(seconds=30))
    three.turn()
    assert (three.ran, three.hinted()) == (["c"], [])


@pytest.mark.promise("E42")
def test_an_explicit_slot_limit_applies_to_hints_for_several_tenants(harness):
    harness.cap_slots(1)
    three = Deployment(harness)
    three.stores["b"].slots.take(Lane.SLICE, timedelta(seconds=30))
    three.turn()
    three.deliver()
    assert three.states() == ["done", "pending", "done"]


@pytest.mark.promise("E13")
def test_a_tenant_that_another_drain_wins_is_not_run_twice(three):
    three.turn(Fault("group.read", When.AFTER, None, then=lambda: drain_tenant(three.stores["b"], three.runtime)))
    three.deliver()
    assert three.ran == ["a", "c", "b"]
    three.require_finished()


@pytest.mark.promise("E13", "E16")
def test_the_flag_stays_set_if_the_cursor_did_not_move(three):
    three.turn(Fault("group.read", When.AFTER, None, then=lambda: three.harness.change("trigger_cursors", "b", rev=9)))
    assert three.harness.store.maintenance.undrained_tenants("", 10) == ["b"]


@pytest.mark.promise("E16")
def test_an_append_during_the_turn_gets_a_hint(three):
    three.turn(Fault("group.commit", When.AFTER, None, then=lambda: append(three.stores["b"], three.runtime, "late")))
    assert three.hinted() == [("turn", "b")]
    three.deliver()
    assert three.ran == ["a", "b", "c", "b"]


@pytest.mark.promise("E26")
def test_losing_one_effect_does_not_fence_out_the_others(three):
    three.in_bot = lambda _: three.harness.change("trigger_effects", "b|e|s", claim_id="another")
    three.turn()
    assert three.states() == ["done", "claimed", "done"]


@pytest.mark.promise("E41")
def test_a_bot_that_overruns_delays_no_other_tenant(three):
    def overrun(run):
        if run.tenant == "b":
            three.harness.advance(timedelta(milliseconds=101))
            wait_until(lambda: three.states() == ["done", "claimed", "pending"])
            assert three.harness.store.maintenance.undrained_tenants("", 10) == []
            assert three.hinted() == [("slice", "c")]
            three.deliver()

    three.in_bot = overrun
    three.turn()
    assert three.ran == ["a", "c", "b"]
    three.require_finished()


@pytest.mark.promise("E50")
def test_an_unknown_bot_runs_after_the_other_outcomes_are_recorded(three):
    three.harness.change("trigger_subscriptions", "a|s", bot_id="new")
    seen = {}
    three.in_bot = lambda run: seen.update({run.tenant: three.states()})
    three.turn()
    assert seen["a"] == ["claimed", "done", "done"]


@pytest.mark.promise("E14")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("call", CALLS)
def test_a_crash_at_any_shared_command_loses_nothing(three, call, when):
    with pytest.raises(Death):
        three.turn(Fault(call, when))
    for store in three.stores.values():
        drain_whole(store, three.runtime)
        until_all_settled(three.harness, store, three.runtime)
    assert set(three.ran) == set(TENANTS)
    three.require_finished()


@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("call", CALLS)
def test_an_outage_at_any_shared_command_repeats_nothing_and_uses_no_attempt(three, call, when):
    if call == "effects.materialize":
        with pytest.raises(TransientError):
            three.turn(transient_at(call, when))
        for store in three.stores.values():
            drain_tenant(store, three.runtime)
            run_slice(store, three.runtime)
    else:
        three.turn(transient_at(call, when))
    three.deliver()
    assert sorted(three.ran) == TENANTS
    assert {row["attempts"] for row in three.harness.raw("trigger_effects")} == {0}
    three.require_finished()


@pytest.mark.promise("L21")
def test_a_group_reaches_only_the_tenants_that_it_names(three):
    harness, lease = three.harness, timedelta(minutes=1)
    ids = materialize(harness.acme, 1, now=harness.now())
    held = claim(harness.acme, 1, lease)
    group = harness.store.group(["a", "b"])
    assert group.read(10).keys() == {"a", "b"}
    group.clear_undrained({"c": 2})
    assert harness.store.maintenance.undrained_tenants("", 10) == TENANTS
    assert (group.effects.renew(held, ids, lease), group.effects.release(held, ids)) == (0, 0)
    assert not group.effects.settle(held, {ids[0]: done()}).owned
    with pytest.raises(InvariantError):
        group.effects.materialize([new_effect(9, "s")], harness.now())
