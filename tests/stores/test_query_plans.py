"""Each hot query by its index: what MongoDB examined, from its own profiler and its own plans."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from bson.datetime_ms import DatetimeMS
from pymongo.read_concern import ReadConcern

from outbox_core.engine.model.effect import NewTask, Reservation
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.store.transitions_codec import DUE, MALFORMED
from outbox_core.engine.workflows.steps import Signal, StepKind, StoredStep
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.upkeep.ticks import dispatch_drains, dispatch_slices, repair_undrained
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import claim, done, ids_of, materialize, settle_claim, subscription
from tests.simulation.play import append, drain, drain_whole, run_whole
from tests.stores.profiling import profiled, stages

if TYPE_CHECKING:
    from outbox_core.engine.model.outcomes import Settlement
    from tests.harness.on_mongo import MongoHarness

LEASE = timedelta(seconds=60)
LIVE = ["pending", "claimed"]


def crowd(harness: MongoHarness, live: int) -> None:
    """Put in many live rows of one tenant, all due."""
    now = harness.now()
    rows = [
        {
            "_id": f"{ACME}|e{number:06d}|crowd",
            "tenant_id": ACME,
            "state": "pending",
            "event_id": f"e{number:06d}",
            "sub_id": "crowd",
            "seq": number + 1,
            "attributes": {"source": "app", "type": "thing"},
            "claims": 0,
            "attempts": 0,
            "not_before": now,
            "created_at": now,
        }
        for number in range(live)
    ]
    for start in range(0, live, 2_000):
        harness.database["trigger_effects"].insert_many(rows[start : start + 2_000], ordered=False)


@pytest.mark.promise("E25")
@pytest.mark.scenario(56)
@pytest.mark.parametrize("live", [6_000, pytest.param(60_000, marks=pytest.mark.soak)])
def test_claiming_settling_renewing_and_releasing_examine_only_their_own_effects(
    mongo_harness: MongoHarness, live: int
) -> None:
    """A batch of 200 among very many; unhinted, the planner reads every live row of the tenant."""
    crowd(mongo_harness, live)
    effects = mongo_harness.acme.effects
    found: list[dict[str, Any]] = []
    with profiled(mongo_harness.database, found):
        held = claim(mongo_harness.acme, 200, LEASE)
        ids = ids_of(held)
        effects.renew(held, ids, LEASE)
        effects.release(held, ids[:50])
        settlements: dict[str, Settlement] = {effect_id: done() for effect_id in ids[50:]}
        settle_claim(effects, held, settlements)
        in_a_crowd = claim(mongo_harness.acme, 200, LEASE, crowded=True)
    assert (len(ids), len(in_a_crowd.effects)) == (200, 200)
    examined = [(op["op"], op.get("docsExamined"), op.get("nMatched", op.get("nreturned"))) for op in found]
    assert [op for op, _, _ in examined] == [
        *("query", "update", "query", "update", "update", "update"),
        *("query", "update", "query"),
    ]
    # One row more than is claimed tells whether others are due; in a crowd a claim looks at four times as many.
    assert [docs for _, docs, _ in examined] == [201, 200, 200, 200, 50, 150, 800, 200, 200], examined
    # Unhinted it may go well once: the planner's choice hangs on what it tried before.
    assert [op["command"].get("hint") for op in found if "sort" not in op["command"]] == [{"_id": 1}] * 7


@pytest.mark.promise("T12", "T13")
def test_steps_and_signals_examine_only_their_own_effects(mongo_harness):
    effects = mongo_harness.acme.effects
    effects.enqueue([NewTask(tenant_id=ACME, task_id="flow", bot_id="task", message="{}")])
    held = claim(mongo_harness.acme, 1, LEASE)
    keys = [OrderingKey(name, blocks=False) for name in "aa" + "b" * 200]
    calls = [
        NewTask(tenant_id=ACME, task_id=f"t{n}", bot_id="task", message="{}", key=key) for n, key in enumerate(keys)
    ]
    effects.enqueue(calls)
    effects.unblock()
    found = []
    with profiled(mongo_harness.database, found):
        effects.record_step(
            held, 0, StoredStep(name="step", kind=StepKind.RUN, at=held.effects[0].created_at, value="1")
        )
        assert effects.deliver(effects.recipient("flow"), [Signal("id", "go", "1")])
    assert [op["docsExamined"] for op in found] == [1, 1, 1]
    step, read, write = (op["keysExamined"] for op in found)
    assert max(step, write) <= 3
    assert read <= 5  # It also looks for a blocked call and a holder in each of two lines.


def test_due_candidates_come_in_order_from_the_live_index_without_a_sort(mongo_harness: MongoHarness) -> None:
    crowd(mongo_harness, 3_000)
    query = {"tenant_id": ACME, "state": {"$in": LIVE}, **DUE}
    cursor = mongo_harness.database["trigger_effects"].find(query).sort([("not_before", 1)]).limit(200)
    explained = cursor.explain()
    names = stages(explained["queryPlanner"]["winningPlan"])
    assert "SORT_MERGE" in names
    assert not {"SORT", "COLLSCAN"} & set(names)
    assert explained["executionStats"]["totalDocsExamined"] <= 201


def test_effects_that_are_never_due_are_found_without_reading_the_others(mongo_harness: MongoHarness) -> None:
    crowd(mongo_harness, 3_000)
    mongo_harness.change("trigger_effects", f"{ACME}|e000007|crowd", not_before="soon")
    query = {"tenant_id": ACME, "state": {"$in": LIVE}, **MALFORMED}
    explained = mongo_harness.database["trigger_effects"].find(query).limit(200).explain()
    assert explained["executionStats"]["nReturned"] == 1
    assert explained["executionStats"]["totalDocsExamined"] <= 2


def test_no_use_case_reads_a_whole_collection(mongo_harness: MongoHarness) -> None:
    """The server refuses every plan that would."""
    admin = mongo_harness.database.client.admin
    runtime = mongo_harness.runtime({"bot": lambda run: None})  # noqa: ARG005 - a bot's signature
    store = mongo_harness.acme
    admin.command("setParameter", 1, notablescan=True)
    try:
        add_subscription(store, subscription("s"))
        append(store, runtime, "a", "b")
        append(store, runtime, "a")
        store.part(MongoEventLog).allocate(1)
        drain_whole_after_the_grace(mongo_harness)
        run_whole(store, runtime)
        mongo_harness.hints.sent.clear()
        dispatch_drains(mongo_harness.store, runtime)
        dispatch_slices(mongo_harness.store, runtime)
        repair_undrained(mongo_harness.store, runtime)
        assert store.part(MongoAdministeredEffects).counts() == {"done:delivered": 2}
        assert len(store.part(MongoAdministeredEffects).list(state="done")) == 2
        assert store.part(MongoAdministeredEffects).next_due() is None
        assert store.part(MongoSubscriptions).set_enabled("s", enabled=False)
        assert store.part(MongoSubscriptions).remove("s")
    finally:
        admin.command("setParameter", 1, notablescan=False)


def drain_whole_after_the_grace(harness: MongoHarness) -> None:
    """Drain a log that ends in a dead number; time moves by updates that read everything, so outside the check."""
    admin = harness.database.client.admin
    assert drain(harness.acme, harness.runtime()).reached_seq == 3
    admin.command("setParameter", 1, notablescan=False)
    harness.advance(timedelta(seconds=36))
    admin.command("setParameter", 1, notablescan=True)
    drain_whole(harness.acme, harness.runtime())


@pytest.mark.promise("E45")
def test_an_effect_that_is_due_after_the_last_year_is_swept_and_is_dead_lettered(mongo_harness: MongoHarness) -> None:
    """Nothing else of its tenant is due, so only the sweep can bring a claim to it."""
    (effect_id,) = materialize(mongo_harness.acme, 1, now=mongo_harness.now())
    mongo_harness.change("trigger_effects", effect_id, not_before=DatetimeMS(900_000_000_000_000))
    assert mongo_harness.acme.part(MongoAdministeredEffects).next_due() is None
    assert mongo_harness.store.maintenance.due_queues(with_default=True) == {"": [ACME]}
    run_whole(mongo_harness.acme, mongo_harness.runtime())
    assert mongo_harness.row(effect_id)["state"] == "failed"
    assert mongo_harness.store.maintenance.due_queues(with_default=True) == {}


def test_a_shared_read_does_not_scan_a_tenants_history(mongo_harness):
    store, runtime, database = mongo_harness.acme, mongo_harness.runtime(), mongo_harness.database
    append(store, runtime, *(f"e{number}" for number in range(1_000)))
    mongo_harness.put_raw("trigger_cursors", {"_id": "acme", "tenant_id": "acme", "seq": 500})
    database.command("profile", 2)
    try:
        read = mongo_harness.store.group(["acme"]).part(MongoGroup).read(5)
    finally:
        database.command("profile", 0)
    (command,) = database.get_collection("system.profile", read_concern=ReadConcern()).find(
        {"command.aggregate": "trigger_cursors"}
    )
    assert [entry.seq for entry in read["acme"].entries] == [501, 502, 503, 504, 505]
    assert 5 <= command["keysExamined"] < 20


@pytest.mark.promise("E25")
def test_the_writes_that_save_a_command_examine_only_their_own_effects(mongo_harness):
    effects = mongo_harness.acme.effects
    calls = [NewTask(tenant_id=ACME, task_id=name, bot_id="task", message="{}") for name in "abcde"]
    effects.enqueue(calls[:3])
    rows = [{"_id": one["_id"], "document": one} for one in mongo_harness.raw("trigger_effects")]
    crowd(mongo_harness, 200)
    now = mongo_harness.now()
    found = []
    with profiled(mongo_harness.database, found):
        effects.suspended_tasks([rows[2]["_id"]])
        claims = [
            effects.claim_due(1, worker="w", lease=LEASE, reserved=Reservation(row["_id"], [row], now))
            for row in rows[:2]
        ]
        with mongo_harness.acme.transactions.begin() as transaction:
            outcomes = [(one, {ids_of(one)[0]: done()}) for one in claims]
            assert effects.settle_with_calls(transaction, outcomes, calls[3:], [], {})
            transaction.commit()
    assert [op["docsExamined"] for op in found if "docsExamined" in op] == [1, 1, 1, 2, 0, 0]
