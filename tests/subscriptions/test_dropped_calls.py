"""A dropped call is replaced once, also after a crash, a lost cursor, a repair or a handover."""

import pytest

from outbox_core import Batch, Match, RetryLater
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.repeats import RECEIPTS_OF, WEBHOOK_ID
from outbox_core.engine.store.outcomes import OutcomeWrites
from outbox_core.errors import AccessDeniedError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.audit import repair_tenant
from outbox_core.operations.handover import Handovers
from outbox_core.subscriptions.retiring import Handover
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.testing import OutboxTest
from tests.subscriptions.backfilling import expire

pytestmark = [pytest.mark.promise("E67"), pytest.mark.long]

TASKS = {
    "plain": {},
    "ordered": {"ordering_key": lambda: "key"},
    "batch": {"batch": Batch(size=2, wait="1s"), "transactional": True},
}
every_subscriber = pytest.mark.parametrize("subscriber", ["bot", *TASKS])


class Killed(BaseException):
    pass


class Receiver:
    def __init__(self):
        self.is_down = True
        self.count = 0

    def receive(self):
        if self.is_down:
            raise RetryLater(60)
        self.count += 1


@pytest.fixture
def receiver():
    return Receiver()


@pytest.fixture
def kit(app, receiver):
    for name, options in TASKS.items():
        app.task(name=name, shared=False, **options)(lambda *_: receiver.receive())
    with OutboxTest(app=app, bots={"bot": lambda _: receiver.receive()}) as kit:
        yield kit


def set_enabled(kit, enabled):
    kit.outbox.tenant("test").part(MongoSubscriptions).set_enabled("s", enabled=enabled)


def disable_with_waiting_call(kit, subscriber, *, has_begun=True):
    kit.outbox.subscribe("test", "s", subscriber)
    kit.publish("job", {})
    kit.outbox.drain_tenant("test")
    if has_begun:
        kit.run_for("10s")
    set_enabled(kit, False)


def drop_and_replace(kit):
    set_enabled(kit, False)
    kit.run_to_the_end()
    set_enabled(kit, True)
    assert kit.backfill("s").dropped == 1


@every_subscriber
def test_a_call_that_runs_after_an_interrupted_drop_is_not_replaced(kit, receiver, subscriber, monkeypatch):
    def kill(*_, **__):
        raise Killed

    disable_with_waiting_call(kit, subscriber)
    with monkeypatch.context() as patch:
        patch.setattr(OutcomeWrites, "settle_claims", kill)
        patch.setattr(OutcomeWrites, "settle_in", kill)
        with pytest.raises(Killed):
            kit.run_to_the_end()
    set_enabled(kit, True)
    receiver.is_down = False
    kit.run_for("10m")
    expire(kit)
    assert (receiver.count, kit.backfill("s").given) == (1, 0)


def test_a_call_that_is_dropped_from_a_committed_batch_is_replaced(kit, receiver):
    kit.outbox.subscribe("test", "other", "batch")
    disable_with_waiting_call(kit, "batch")
    receiver.is_down = False
    drop_and_replace(kit)
    assert receiver.count == 1


@pytest.mark.parametrize("subscriber", ["bot", "plain"])
def test_a_call_fails_if_the_role_cannot_record_its_drop(kit, subscriber, monkeypatch):
    def deny(*_):
        raise AccessDeniedError("not authorized")

    disable_with_waiting_call(kit, subscriber)
    monkeypatch.setattr(type(kit.outbox.tenant("test").part(MongoEventLog)), "mark_dropped", deny)
    kit.run_for("2m")
    failed = kit.outbox.store.database["trigger_effects"].find_one({"state": "failed"})
    assert "outbox schema --roles" in failed["last_error"]
    kit.assert_dead(subscriber)


def test_removing_a_subscription_says_what_it_drops(kit, command):
    disable_with_waiting_call(kit, "plain")
    assert "waiting calls (1)" in command("subscriptions remove s --tenant test").stderr


@every_subscriber
@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_lost_cursor_does_not_run_a_replaced_launch(kit, receiver, subscriber, is_recorded):
    disable_with_waiting_call(kit, subscriber, has_begun=False)
    drop_and_replace(kit)
    receiver.is_down = False
    kit.run_for("1h")
    expire(kit)
    database = kit.outbox.store.database
    if not is_recorded:  # Release 0.5.0 records no drop in the event.
        database["board_events"].update_many({}, {"$unset": {"dropped": ""}})
    database["trigger_cursors"].delete_many({})
    assert kit.outbox.drain_tenant("test").rows == 1
    kit.run_to_the_end()
    assert (receiver.count, kit.backfill("s").given) == (1, 0)


@pytest.mark.parametrize("subscriber", ["bot", "plain"])
@pytest.mark.parametrize("again", [False, True])
def test_a_repair_restores_the_receipts_and_the_webhook_id(kit, subscriber, again):
    disable_with_waiting_call(kit, subscriber)
    kit.run_to_the_end()
    set_enabled(kit, True)
    kit.backfill("s", again=again)
    effects = kit.outbox.store.database["trigger_effects"]
    lost = effects.find_one({"state": "pending"})
    assert (WEBHOOK_ID in lost["trace"], RECEIPTS_OF in lost["trace"]) == (True, not again)
    effects.delete_many({"_id": lost["_id"]})
    repair_tenant(kit.outbox.tenant("test"), kit.outbox.runtime, operator_request("ann", "lost", "repair"))
    assert effects.find_one({"_id": lost["_id"]})["trace"] == lost["trace"]


def hand_over(kit):
    tenant = kit.outbox.tenant("test")
    tenant.part(MongoSubscriptions).remove("s")
    successors = [one for one in tenant.part(MongoSubscriptions).enabled() if one.sub_id == "successor"]
    handover = Handover(sub_id="s", token="", successors=successors, cancels=True)
    assert Handovers(kit.outbox.store, kit.outbox.runtime).carry_out(handover)
    return [one["bot_id"] for one in kit.outbox.store.database["trigger_effects"].find({"state": "pending"})]


def test_a_handover_does_not_repeat_an_event_that_was_dropped_twice(app, kit):
    app.task(name="s", shared=False)(lambda: None)
    app.task(name="successor", shared=False, on=Match(types=["job"]))(lambda _: None)
    kit.run_for("1s")
    disable_with_waiting_call(kit, "s", has_begun=False)
    for _ in range(2):
        drop_and_replace(kit)
    assert hand_over(kit) == ["outbox.store_revoked"]


def test_a_handover_passes_on_the_receipts_of_a_replacement(app, kit, receiver):
    app.task(name="s", shared=False)(lambda *_: receiver.receive())
    disable_with_waiting_call(kit, "s")
    app.task(name="successor", shared=False, on=Match(types=["job"]))(lambda _: None)
    drop_and_replace(kit)
    assert "successor" in hand_over(kit)
    effects = kit.outbox.store.database["trigger_effects"]
    dropped = effects.find_one({"bot_id": "s", "kind": "task"})
    assert effects.find_one({"bot_id": "successor"})["trace"][RECEIPTS_OF] == dropped["_id"]
