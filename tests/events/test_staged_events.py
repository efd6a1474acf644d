"""Events that are published in an application's transaction, and numbered after its commit."""

import itertools
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from outbox_core.engine.keys.staged import EVENTS_KEY, StagedKey
from outbox_core.errors import TransientError
from outbox_core.events.append import append_events
from outbox_core.events.staged_events import relay_tenant, staging_calls
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.events.transaction import run_in_transaction
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.tasks.sending.staged_calls import relay_staged, unblock_and_relay
from tests.events.staging import ACME, append, log_of, named, publish, relay_all, stage
from tests.harness.faults import Death, Fault, FaultyStore, When

pytestmark = pytest.mark.promise("T27", "E53")


def test_events_are_numbered_in_order_and_leave_no_content_behind(harness):
    stage(harness, "a", "b", data={"card": "4111"})
    stage(harness, "c")
    assert log_of(harness) == []
    relay_all(harness)
    assert [(one.seq, one.event_id) for one in harness.acme.part(MongoEventLog).read_after(0, 9)] == [
        (1, "a"),
        (2, "b"),
        (3, "c"),
    ]
    assert harness.acme.part(MongoEventLog).get(["a"])["a"].data == {"card": "4111"}
    rows = harness.raw("trigger_effects")
    assert {(row["state"], row["message"], row.get("key_changed")) for row in rows} == {("done", "", None)}
    assert all(row["expires_at"] < harness.now() + timedelta(minutes=2) for row in rows)


def test_an_event_keeps_the_time_at_which_it_was_published(harness):
    stage(harness, "a")
    harness.advance(timedelta(hours=1))
    relay_all(harness)
    assert harness.acme.part(MongoEventLog).get(["a"])["a"].recorded_at < harness.now() - timedelta(minutes=59)


def test_an_open_transaction_holds_up_no_other_event(harness):
    with harness.acme.transactions.begin() as transaction:
        harness.acme.part(MongoStagedEvents).add(
            staging_calls("acme", harness.runtime(), [named(harness, "slow")]), transaction
        )
        stage(harness, "slow", "quick")  # A repeated request has the same id.
        relay_all(harness)
        assert append_events(harness.acme, harness.runtime(), [named(harness, "direct")])[0].seq == 3
        transaction.commit()
    relay_all(harness)
    assert log_of(harness) == ["slow", "quick", "direct"]


def append_in_own_transaction(harness, name):
    run_in_transaction(harness.acme, harness.runtime(), lambda opened: opened.append_event(named(harness, name)))


@pytest.mark.parametrize("send", [append, publish, append_in_own_transaction])
def test_a_later_event_follows_those_that_are_staged(harness, send):
    for number in range(3):
        stage(harness, f"staged-{number}")
        send(harness, f"later-{number}")
    relay_all(harness)
    send(harness, "last")
    assert log_of(harness) == ["staged-0", "later-0", "staged-1", "later-1", "staged-2", "later-2", "last"]


@pytest.mark.quick
def test_a_tenant_that_stages_nothing_pays_nothing(counting_harness):
    publish(counting_harness, "first")
    before = counting_harness.sent()
    publish(counting_harness, "second")
    assert counting_harness.sent() - before == 2


@pytest.mark.quick
@pytest.mark.parametrize(("tenants", "commands"), [(1, 4), (20, 5)])
def test_the_commands_of_a_move_do_not_grow_with_its_tenants(counting_harness, tenants, commands):
    names = [f"tenant-{number}" for number in range(tenants)]
    for tenant in names:
        stage(counting_harness, "a", "b", tenant=tenant)
    before = counting_harness.sent()
    relay_all(counting_harness, *map(StagedKey, names))
    assert counting_harness.sent() - before == commands
    assert all(log_of(counting_harness, tenant) == ["a", "b"] for tenant in names)


def test_a_repeated_id_is_stored_once_and_stops_no_other_tenant(harness, caplog):
    append(harness, "a")
    stage(harness, "a", "b", "b", "c", data={"other": "content"})
    stage(harness, "x", tenant="bolt")
    assert relay_staged(harness.store, harness.runtime(), [ACME, StagedKey("bolt")]) == {ACME}
    assert log_of(harness, "bolt") == ["x"]
    relay_all(harness)
    assert log_of(harness) == ["a", "b", "c"]
    assert harness.acme.part(MongoEventLog).head().last_seq == len(harness.acme.part(MongoEventLog).read_after(0, 99))
    assert "event_id 'a' was reused with different content" in caplog.text


def test_a_backlog_is_moved_in_batches_and_reports_the_tenants_behind_it(harness):
    names = [f"e{number:03}" for number in range(25)]
    stage(harness, *names)
    stage(harness, "x", tenant="bolt")
    runtime = harness.runtime()
    runtime = replace(runtime, limits=replace(runtime.limits, event_batch=10))
    assert relay_staged(harness.store, runtime, [ACME, StagedKey("bolt")]) == {ACME, StagedKey("bolt")}
    relay_tenant(harness.acme, runtime)
    assert log_of(harness) == names


def test_a_damaged_event_becomes_a_task_and_the_others_go_on(harness):
    stage(harness, "a", "b", "c")
    damaged = sorted(harness.raw("trigger_effects"), key=lambda row: row["position"])[1]["_id"]
    harness.change("trigger_effects", damaged, message="{}")
    relay_all(harness)
    assert log_of(harness) == ["a", "c"]
    assert (harness.row(damaged)["state"], harness.row(damaged).get("ordering_key")) == ("pending", None)


def test_an_event_that_holds_its_ordering_key_is_stored_by_its_task(kit):
    outbox = kit.outbox
    store = SimpleNamespace(store=outbox.store, runtime=lambda: outbox.runtime)
    stage(store, "a", "b")
    effects = outbox.twin.database["trigger_effects"]
    first = effects.find_one({"ordering_key": EVENTS_KEY.name}, sort=[("position", 1)])
    unblocked = {"state": "pending", "key_held": True, "not_before": first["created_at"]}
    effects.update_one({"_id": first["_id"]}, {"$set": unblocked, "$unset": {"key_changed": ""}})
    kit.run_to_the_end()
    stage(store, "c")
    kit.run_to_the_end()
    assert sorted(log_of(store)) == ["a", "b", "c"]


def test_the_sweep_finds_events_whose_flags_an_earlier_release_has_cleared(harness):
    stage(harness, "a", "b")
    first, second = sorted(harness.raw("trigger_effects"), key=lambda row: row["position"])
    harness.change("trigger_effects", first["_id"], state="done")
    harness.change("trigger_effects", second["_id"], key_changed=None)
    for _ in range(2):
        unblock_and_relay(harness.store, harness.runtime(), ["acme"])
    assert log_of(harness) == ["b"]
    assert harness.store.maintenance.tenants_to_unblock() == []


def struck_moves(harness, error, then=None):
    """Yield a new tenant after each possible fault in the move of its events."""
    for number in itertools.count(1):
        for when in When:
            tenant = f"tenant-{number}-{when.value}"
            stage(harness, "a", "b", tenant=tenant)
            store = FaultyStore(harness.store, Fault(number, when, error, then=then and (lambda t=tenant: then(t))))
            with suppress(Death, TransientError):
                relay_staged(store, harness.runtime(), [StagedKey(tenant)])
            if not store.struck:
                assert number > 4
                return
            yield tenant


@pytest.mark.parametrize("error", [Death, TransientError])
def test_a_move_that_fails_at_any_call_stores_each_event_once(harness, error):
    for tenant in struck_moves(harness, error):
        stage(harness, "c", tenant=tenant)
        relay_all(harness, StagedKey(tenant))
        assert log_of(harness, tenant) == ["a", "b", "c"]
        assert not harness.store.tenant(tenant).part(MongoStagedEvents).exist()


def drained_to_the_end(harness, tenant):
    store = harness.store.tenant(tenant)
    return drain_tenant(store, harness.runtime()).reached_seq == store.part(MongoEventLog).head().last_seq


def test_a_move_that_dies_at_any_call_leaves_no_gap_to_wait_for(harness):
    for tenant in struck_moves(harness, Death):
        stage(harness, "c", tenant=tenant)
        relay_all(harness, StagedKey(tenant))
        assert drained_to_the_end(harness, tenant)


def test_a_move_whose_numbers_a_drain_has_tombstoned_starts_again(harness):
    def overtake():
        store = harness.store.tenant("acme")
        store.part(MongoEventLog).fill(store.part(MongoEventLog).allocate(1).seqs)
        assert drained_to_the_end(harness, "acme")

    stage(harness, "a", "b")
    fault = Fault("staged.insert", When.BEFORE, None, then=overtake)
    assert relay_staged(FaultyStore(harness.store, fault), harness.runtime(), [ACME]) == {ACME}
    relay_all(harness)
    assert log_of(harness) == ["a", "b"]


def test_two_moves_keep_the_order_wherever_one_overtakes_the_other(harness):
    def overtake(tenant):
        stage(harness, "c", tenant=tenant)
        relay_all(harness, StagedKey(tenant))

    for tenant in struck_moves(harness, None, overtake):
        log = harness.store.tenant(tenant).part(MongoEventLog)
        assert log_of(harness, tenant) == ["a", "b", "c"]
        assert log.head().last_seq == len(log.read_after(0, 99))


def test_a_move_stops_at_an_event_that_a_later_allocation_has_stored(harness):
    """Otherwise its second event would get a lower number than the first."""
    stage(harness, "a", "b")
    one_at_a_time = replace(harness.runtime(), limits=replace(harness.runtime().limits, event_batch=1))
    fault = Fault("staged.insert", When.BEFORE, None, then=lambda: relay_staged(harness.store, one_at_a_time, [ACME]))
    assert relay_staged(FaultyStore(harness.store, fault), harness.runtime(), [ACME]) == {ACME}
    relay_all(harness)
    assert log_of(harness) == ["a", "b"]
