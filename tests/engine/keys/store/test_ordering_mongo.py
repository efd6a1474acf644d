"""Ordering keys, on both stores."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from outbox_core import DefinitiveError, InvalidInputError
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.engine.world import World, first_letter

pytestmark = pytest.mark.promise("F03")
LATER = timedelta(minutes=5)


@pytest.fixture
def world(world):
    world.define(ordering_key=first_letter)
    return world


def test_a_retry_holds_up_only_its_own_key_and_tenant(world):
    world.errors["a3"] = OSError()
    world.append("a3 a2 b2 a1 b1")
    world.append("a9", tenant="other")
    assert sorted(world.work()) == ["a3", "b1", "b2"]
    assert world.work("other") == ["a9"]
    assert (world.row("a2")["state"], world.row("a2")["claims"]) == ("blocked", 0)
    assert "ordering key 'a'; acme|a3|s holds the key and is pending" in world.why("a1")
    assert (
        world.harness.acme.part(MongoAdministeredEffects).counts()["blocked"]
        == len(world.harness.acme.part(MongoAdministeredEffects).page("blocked").rows)
        == 2
    )
    assert world.store.part(MongoMetricsStore).read(5).rows["blocked", "acme"] == 2
    assert world.store.maintenance.tenants_to_unblock() == []
    world.harness.advance(LATER)
    assert world.work() == ["a3", "a2", "a1"]


def test_a_crashed_workers_effect_keeps_the_key(world):
    world.append("a1 a2")
    assert len(world.harness.acme.effects.claim_due(9, worker="dead", lease=LATER / 2).effects) == 1
    world.append("a3")
    assert world.work() == []
    world.harness.advance(LATER)
    assert world.work() == ["a1", "a2", "a3"]


@pytest.mark.parametrize(("action", "expected"), [("replay", ["a1", "a2"]), ("discard", ["a2"])])
def test_a_dead_letter_blocks_its_key(world, action, expected):
    world.errors["a1"] = DefinitiveError()
    world.append("a1 a2")
    assert world.work() + world.work() == ["a1"]
    assert "the failed call acme|a1|s holds the key" in world.why("a2")
    world.operate(action, "a1")
    assert world.work() == expected


def test_a_dead_letter_that_lets_its_key_continue_waits_for_it_when_replayed(world):
    world.define(ordering_key=first_letter, on_dead_letter="continue")
    world.errors = {"a1": DefinitiveError(), "a2": OSError()}
    world.append("a1 a2 a3")
    assert world.work() == ["a1", "a2"]
    world.operate("replay", "a1")
    assert world.work() == []
    world.harness.advance(LATER)
    assert world.work() == ["a2", "a1", "a3"]


def test_cancelling_the_holder_or_a_blocked_effect(world):
    world.append("a1 a2 a3 a4")
    world.operate("cancel_many", "a1")
    world.operate("cancel_many", "a3")
    assert world.work() == ["a2", "a4"]


def test_unblocking_keeps_a_delay(world):
    world.append("a1 a2", delay=LATER)
    assert world.work() == []
    assert "a delay of 5m" in world.why("a1")
    world.harness.advance(LATER)
    assert world.work() == ["a1", "a2"]


def test_a_failing_key_function_dead_letters_only_its_effect(world):
    world.define(ordering_key=lambda event: {"a1": "$odd|\0\ud800", "a3": None, "a4": [1]}[event.event_id])
    world.append("a1 a2 a3 a4")
    assert sorted(world.work()) == ["a1", "a3"]
    assert world.row("a2")["last_error"] == "ordering_key failed: KeyError: 'a2'"
    assert "must be a string" in world.row("a4")["last_error"]


def test_effects_stored_without_their_key_join_it(world):
    world.define()
    world.append("a2 a1")
    world.define(ordering_key=first_letter)
    assert world.work() == ["a2", "a1"]
    assert (world.row("a1")["attempts"], world.row("a1")["claims"]) == (0, 2)


def test_no_effect_is_stored_after_an_earlier_one_was_refused(mongo_harness):
    world = World(mongo_harness)
    world.define(ordering_key=first_letter)
    with mongo_harness.rows_must({"event_id": {"$ne": "a2"}}):
        world.append("a1 a2 a3")
    assert world.work() == ["a1"]
    world.append("a4")
    assert world.work() == ["a2", "a3", "a4"]


def test_concurrent_workers_keep_the_order(mongo_harness):
    world = World(mongo_harness)
    world.define(ordering_key=first_letter)
    expected = [f"{key}{9 - number}" for key in "abcd" for number in range(8)]
    world.append(" ".join(expected))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(world.work, ["acme"] * 40))
    assert sorted(world.ran, key=lambda one: one[0]) == expected


def test_tasks_share_a_key_in_call_order_across_batches_transactions_and_retries(app, mongo_harness):
    ran = []

    @app.task(name="charge", bind=True, ordering_key=lambda order, _step: order)
    def charge(self, _order, step):
        if not self.request.retries:
            raise self.retry(countdown=0)
        ran.append(step)

    ship = app.task(name="ship")(lambda step: ran.append(step))  # noqa: PLW0108 - Celery needs a function
    charge.delay(17, 0)
    with app.outbox.batch():
        for step in range(1, 6):
            ship.apply_async((step,), ordering_key="17", priority=9 - step)
    app.outbox.run_in_transaction("default", lambda _: charge.delay(17, 6))
    mongo_harness.database["ordering_keys"].delete_many({})  # As when the counter has expired.
    ship.apply_async((7,), ordering_key=17)
    app.outbox.sweep_tick()
    while app.outbox.run_slice("default").claimed:
        pass
    assert ran == list(range(8))


def test_subscribed_tasks_keep_event_order(app, kit):
    ran = []
    for name in "xy":
        app.task(name=name, ordering_key=lambda event: event["source"])(lambda event: ran.append(event["event_id"]))
        kit.subscribe(name, name, args_var="event", types=[name])
    for event_id in (expected := ["x3", "x2", "x1", "y1"]):
        kit.append(type=event_id[0], event_id=event_id)
    kit.drain_and_run_all()
    assert ran == expected


def test_an_invalid_key_is_refused_at_the_call(echo, kit):
    with pytest.raises(InvalidInputError, match="ordering key must be"):
        (echo.s() | echo.s().set(ordering_key=1.5)).delay()
    assert kit.effects() == []


@pytest.mark.promise("E58")
@pytest.mark.parametrize("position", [0, 1])
def test_a_locked_call_holds_up_no_other_key(harness, position):
    effects = harness.acme.effects
    names = ["first", "second", "other"]
    keys = [OrderingKey("locked"), OrderingKey("locked"), OrderingKey("free")]
    calls = zip(names, keys, strict=True)
    effects.enqueue([NewTask(tenant_id="acme", task_id=name, bot_id="b", message="{}", key=key) for name, key in calls])
    with harness.acme.transactions.begin() as holder:
        locked = {"_id": f"acme|#task|{names[position]}"}
        holder.database["trigger_effects"].update_one(locked, {"$set": {"held": True}}, session=holder.session)
        effects.unblock()
        assert harness.row("acme|#task|other")["state"] == "pending"
    effects.unblock()
    assert [harness.row(f"acme|#task|{name}")["state"] for name in names] == ["pending", "blocked", "pending"]
    assert harness.store.maintenance.tenants_to_unblock() == []
