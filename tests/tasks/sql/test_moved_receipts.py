"""A call that moves to another subscriber in a deployment does not repeat its `run_once` writes."""

import re

import pytest

from outbox_core import Match, OutboxWarning, RetryLater
from outbox_core.engine.model.repeats import RECEIPTS_OF
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations import handover as handing_over
from outbox_core.operations.handover import Handovers
from outbox_core.subscriptions.backfill import give_events
from outbox_core.subscriptions.moving import has_started
from outbox_core.subscriptions.retiring import Handover
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.testing import OutboxTest

pytestmark = [pytest.mark.promise("E54", "E74"), pytest.mark.long]

STAYS = r"A call of pay stays with its task.*\[subscribers-overlap:pay\]"


class Shop:
    """Its subscribers book an order. The first run is interrupted after its write."""

    def __init__(self, app, ledger, kit, interruption):
        self.app = app
        self.ledger = ledger
        self.kit = kit
        self.interruption = interruption
        self.runs = []

    def subscribe(self, name):
        @self.app.task(name=name, bind=True, shared=False, on=Match(types=["order"]))
        def pay(task, _event):
            self.runs.append((name, self.ledger.book_once()))
            if len(self.runs) == 1:
                raise task.retry(countdown=60) if self.interruption == "retry" else RetryLater(60)

        self.kit.outbox.declare_subscriptions()

    def move(self, former, *names, cancels=True):
        assert self.try_to_move(former, *names, cancels=cancels)

    def try_to_move(self, former, *names, cancels=True):
        outbox = self.kit.outbox
        for name in set(names) - set(self.app.tasks):
            self.subscribe(name)
        successors = [one for one in outbox.tenant("test").part(MongoSubscriptions).enabled() if one.sub_id in names]
        assert len(successors) == len(names)
        handover = Handover(sub_id=former, token="", successors=successors, cancels=cancels, is_task_gone=True)
        return Handovers(outbox.store, outbox.runtime).carry_out(handover)

    def finish(self):
        self.kit.run_to_the_end()
        return self.runs


@pytest.fixture(params=["retry", "later"])
def shop(app, ledger, request):
    with OutboxTest(app=app) as kit:
        shop = Shop(app, ledger, kit, request.param)
        shop.subscribe("pay")
        kit.publish("order", {})
        kit.outbox.drain_tenant("test")
        yield shop


@pytest.mark.parametrize("names", [["charge"], ["charge", "bill"], ["charge", "pay"], ["charge", "pay", "charge"]])
def test_the_receipts_follow_a_call_through_renames_and_rollbacks(shop, names):
    shop.kit.run_for("1s")
    for former, name in zip(["pay", *names], names, strict=False):
        shop.move(former, name)
    assert shop.finish() == [("pay", 1), (names[-1], 1)]


def test_a_rollback_brings_the_receipts_of_the_new_task(shop):
    shop.move("pay", "charge")
    shop.kit.run_for("1s")
    shop.move("charge", "pay")
    assert shop.finish() == [("charge", 1), ("pay", 1)]


@pytest.mark.parametrize(("names", "cancels"), [(["charge", "bill"], True), (["charge"], False)])
def test_a_started_call_stays_if_two_calls_would_share_its_receipts(shop, names, cancels):
    shop.kit.run_for("1s")
    with pytest.warns(OutboxWarning, match=STAYS):
        shop.move("pay", *names, cancels=cancels)
    assert shop.finish() == [("pay", 1), ("pay", 1)]


def test_each_successor_of_a_call_that_has_not_started_makes_its_own_write(shop):
    shop.move("pay", "charge", "bill")
    assert sorted(dict(shop.finish()).values()) == [1, 2]


def test_a_run_that_a_shutdown_has_ended_counts_as_started():
    released = {"_id": "test|#task|one", "kind": "task", "claims": 1}
    assert not has_started(StoredEffect(released))
    assert has_started(StoredEffect({**released, "interrupted": True}))


def remove_traces(shop):
    """Leave the call as a worker of 0.5.0 does that releases its claim during a run."""
    traces = dict.fromkeys(("history", "waiting_since", "ran", "retries"), "")
    shop.kit.outbox.store.database["trigger_effects"].update_one({"kind": "task"}, {"$unset": traces})


def test_a_released_call_stays_if_two_calls_would_share_its_receipts(shop, recwarn):
    shop.kit.run_for("1s")
    remove_traces(shop)
    shop.move("pay", "charge", "bill")
    assert shop.finish() == [("pay", 1), ("pay", 1)]
    assert re.search(STAYS, str(recwarn.pop(OutboxWarning).message))


@pytest.mark.parametrize("is_call_stored", [False, True], ids=["match", "call"])
def test_a_call_that_starts_during_its_handover_keeps_its_receipts(shop, monkeypatch, is_call_stored):
    if is_call_stored:
        assert shop.kit.outbox.run_slice("test").settled == 1
    assert shop.runs == []
    read_rows = handing_over.rows_by_id

    def read_and_run(*args):
        rows = read_rows(*args)
        shop.kit.run_for("1s")
        return rows

    with monkeypatch.context() as patch:
        patch.setattr(handing_over, "rows_by_id", read_and_run)
        shop.try_to_move("pay", "charge")
    shop.move("pay", "charge")
    assert shop.finish() == [("pay", 1), ("charge", 1)]


def test_a_call_that_starts_after_an_interrupted_handover_keeps_its_receipts(shop, monkeypatch):
    def give_and_crash(*args):
        give_events(*args)
        raise ZeroDivisionError

    with monkeypatch.context() as patch:
        patch.setattr(handing_over, "give_events", give_and_crash)
        with pytest.raises(ZeroDivisionError):
            shop.move("pay", "charge")
    shop.kit.run_for("1s")
    shop.move("pay", "charge")
    assert shop.finish() == [("pay", 1), ("charge", 1)]


def backfill(shop, name):
    shop.subscribe(name)
    tenant = shop.kit.outbox.tenant("test")
    (subscription,) = [one for one in tenant.part(MongoSubscriptions).enabled() if one.sub_id == name]
    assert give_events(tenant, shop.kit.outbox.runtime, subscription, tenant.part(MongoEventLog).read_after(0, 1)) == 1


def test_a_started_call_stays_if_its_successor_has_the_event_without_its_receipts(shop):
    """A worker of 0.6.0 leaves that behind if it is killed before it cancels the call."""
    shop.kit.run_for("1s")
    backfill(shop, "charge")
    with pytest.warns(OutboxWarning, match=STAYS):
        shop.move("pay", "charge")
    assert shop.finish().count(("pay", 1)) == 2


def test_a_started_call_is_cancelled_if_its_successor_already_has_its_receipts(shop):
    shop.kit.run_for("1s")
    effects = shop.kit.outbox.store.database["trigger_effects"]
    call = effects.find_one({"kind": "task"})
    backfill(shop, "charge")
    effects.update_one({"bot_id": "charge"}, {"$set": {f"trace.{RECEIPTS_OF}": call["_id"]}})
    shop.move("pay", "charge")
    assert shop.finish() == [("pay", 1), ("charge", 1)]


def test_a_match_does_not_move_if_its_call_has_already_finished(shop):
    """A worker can store a match together with its call, and be killed after running that."""
    shop.finish()
    effects = shop.kit.outbox.store.database["trigger_effects"]
    effects.update_one({"kind": "launch"}, {"$set": {"state": "pending"}, "$unset": {"outcome": "", "done_at": ""}})
    shop.move("pay", "charge")
    assert shop.finish() == [("pay", 1), ("pay", 1)]


def lose_and_repair(shop, *names):
    outbox = shop.kit.outbox
    outbox.store.database["trigger_effects"].delete_many({"kind": "launch", "sub_id": {"$in": list(names)}})
    return list(outbox.repair("test", by="ann", why="a test").repairs.values())


@pytest.mark.parametrize("names", [["charge"], ["charge", "bill"]])
def test_a_repair_restores_the_receipts_of_a_moved_call(shop, names):
    shop.kit.run_for("1s")
    for former, name in zip(["pay", *names], names, strict=False):
        shop.move(former, name)
    assert lose_and_repair(shop, names[-1]) == ["made_again"]
    assert shop.finish() == [("pay", 1), (names[-1], 1)]


def move_and_backfill(shop):
    shop.kit.run_for("1s")
    shop.move("pay", "charge")
    backfill(shop, "bill")


def test_a_repair_gives_no_receipts_to_another_subscriber(shop):
    move_and_backfill(shop)
    assert lose_and_repair(shop, "bill") == ["made_again"]
    assert dict(shop.finish()) == {"pay": 1, "charge": 1, "bill": 2}


def test_a_repair_is_refused_if_either_of_two_lost_launches_may_have_had_the_receipts(shop):
    move_and_backfill(shop)
    assert lose_and_repair(shop, "charge", "bill") == ["receipts_unknown"] * 2
    assert shop.finish() == [("pay", 1)]


@pytest.mark.parametrize("lost", [{"kind": "task"}, {}], ids=["call", "call-and-match"])
@pytest.mark.parametrize("names", [["charge"], ["charge", "bill"]])
def test_a_repair_is_refused_if_the_former_call_is_lost_too(shop, names, lost):
    shop.kit.run_for("1s")
    for former, name in zip(["pay", *names], names, strict=False):
        shop.move(former, name)
    outbox = shop.kit.outbox
    outbox.store.database["trigger_effects"].delete_many({"bot_id": "pay", **lost})
    results = lose_and_repair(shop, names[-1])
    assert (shop.finish(), results) == ([("pay", 1)], ["receipts_unknown"])
    assert not outbox.audit("test").consistent
    assert shop.kit.backfill(names[-1], again=True).given == 1
    assert shop.finish() == [("pay", 1), (names[-1], 2)]


def test_a_repair_restores_the_receipts_of_a_released_call(shop):
    shop.kit.run_for("1s")
    remove_traces(shop)
    shop.move("pay", "charge")
    assert lose_and_repair(shop, "charge") == ["made_again"]
    assert shop.finish() == [("pay", 1), ("charge", 1)]


def test_a_repair_recreates_a_backfilled_call_if_the_lost_call_of_another_task_had_not_moved(shop):
    shop.finish()
    backfill(shop, "bill")
    shop.kit.outbox.store.database["trigger_effects"].delete_many({"bot_id": "pay"})
    assert lose_and_repair(shop, "bill") == ["made_again"]
