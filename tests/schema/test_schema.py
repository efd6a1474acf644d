"""The schema: numbered steps in one list, and nothing in the database that no step made (L20)."""

from __future__ import annotations

import ast
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from pymongo.errors import WriteError

from outbox_core.boards.model import Board
from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.common.limits import Limits
from outbox_core.engine.model.chunks import Chunk
from outbox_core.engine.model.effect import NewTask, Unique
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.mongo.client import connect
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.telemetry.meters import Raised
from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.engine.workflows.chords import CHECK
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.model import JOURNAL_ITEMS
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.store.schedules import MongoSchedules
from outbox_core.observers.cards import Card
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.upkeep.ticks import dispatch_drains, dispatch_slices, repair_undrained
from outbox_core.schema import steps as schema
from outbox_core.schema.steps import STEPS, apply_steps, pending_steps
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.output.model import End, Page, Position
from outbox_core.tasks.output.store.pages import MongoOutput
from outbox_core.tasks.store.results import MongoResults
from outbox_core.tasks.store.tag_indexes import TAG_INDEXES
from tests.engine.world import use_limiter
from tests.harness.examples import said, subscription
from tests.harness.lifecycle import begun, tell_many
from tests.harness.surroundings import as_observed
from tests.harness.workers import report
from tests.simulation.play import append, drain_whole, run_whole

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from pymongo.database import Database

    from outbox_core.dev import EmbeddedMongo
    from tests.harness.on_mongo import MongoHarness

    Databases = Callable[[str], Database[dict[str, Any]]]

PACKAGE = Path(schema.__file__).parents[1]
RECORD = "schema_versions"


@pytest.fixture
def databases(mongo_server: EmbeddedMongo, database_name: str) -> Iterator[Databases]:
    """Empty databases by a short name, gone after the test."""
    made: dict[str, Database[dict[str, Any]]] = {}

    def named(name: str) -> Database[dict[str, Any]]:
        return made.setdefault(name, connect(mongo_server.url, f"{database_name}_{name}", Limits()))

    yield named
    for database in made.values():
        database.client.drop_database(database.name)
        database.client.close()


def described(database: Database[dict[str, Any]]) -> dict[str, Any]:
    """What the server says of each collection: its options, the validator among them, and its indexes."""
    return {
        found["name"]: (found["options"], database[found["name"]].index_information())
        for found in database.list_collections()
    }


def unregistered(database: Database[dict[str, Any]]) -> set[str]:
    """Collections and indexes that no step made."""
    registered = {
        (collection.name, index)
        for step in STEPS
        for collection in step.collections
        for index in ("_id_", *(model.document["name"] for model in collection.indexes))
    } | {(RECORD, "_id_")}
    present = {(name, index) for name, (_, indexes) in described(database).items() for index in indexes}
    return {f"{name}.{index}" for name, index in present - registered}


@pytest.mark.promise("L20")
def test_steps_are_numbered_from_one_and_each_has_a_name_of_its_own() -> None:
    assert [step.number for step in STEPS] == list(range(1, len(STEPS) + 1))
    assert len({step.name for step in STEPS}) == len(STEPS)


@pytest.mark.promise("L20")
def test_a_fresh_database_and_one_upgraded_step_by_step_are_equal(
    databases: Databases, monkeypatch: pytest.MonkeyPatch
) -> None:
    fresh, upgraded = databases("fresh"), databases("upgraded")
    assert list(apply_steps(fresh)) == [step.name for step in STEPS]
    for released, step in enumerate(STEPS, start=1):
        monkeypatch.setattr(schema, "STEPS", STEPS[:released])
        assert list(apply_steps(upgraded)) == [step.name]
    assert described(upgraded) == described(fresh)
    assert [found["_id"] for found in upgraded[RECORD].find().sort("_id", 1)] == [step.number for step in STEPS]


@pytest.mark.promise("L20")
def test_a_second_run_does_nothing(databases: Databases) -> None:
    database = databases("twice")
    apply_steps(database)
    before, recorded = described(database), list(database[RECORD].find())
    assert list(pending_steps(database)) == []
    assert list(apply_steps(database)) == []
    assert described(database) == before
    assert list(database[RECORD].find()) == recorded


@pytest.mark.long
@pytest.mark.promise("L20")
def test_a_step_whose_process_died_before_it_was_recorded_is_done_again(databases: Databases) -> None:
    database = databases("died")
    apply_steps(database)
    whole = described(database)
    for step in STEPS:
        database[RECORD].delete_one({"_id": step.number})
        others = {each.name for other in STEPS if other.number != step.number for each in other.collections}
        for collection in step.collections:
            if collection.name in others or collection is step.collections[0]:
                for model in collection.indexes:
                    if (name := model.document["name"]) in database[collection.name].index_information():
                        database[collection.name].drop_index(name)
            else:
                database[collection.name].drop()
        assert list(pending_steps(database)) == [step.name]
        assert list(apply_steps(database)) == [step.name]
        assert described(database) == whole


@pytest.mark.promise("L20")
def test_a_step_is_recorded_only_once_it_is_done(databases: Databases, monkeypatch: pytest.MonkeyPatch) -> None:
    database = databases("interrupted")
    whole = schema._ensure

    def ensure(into: schema.SchemaChanges, collection: schema.Collection) -> None:
        if collection == step.collections[-1]:
            raise KeyboardInterrupt
        whole(into, collection)

    monkeypatch.setattr(schema, "_ensure", ensure)
    for step in STEPS:
        with pytest.raises(KeyboardInterrupt):
            apply_steps(database)
        assert list(pending_steps(database)) == [each.name for each in STEPS if each.number >= step.number]


@pytest.mark.promise("E16", "E39")
def test_indexes_of_active_work_exclude_finished_work(databases: Databases) -> None:
    """A claim, a sweep and a drain tick cost what is due, however long the history and the list of tenants are."""
    database = databases("busy")
    apply_steps(database)
    states = ["pending", "claimed", *["done"] * 20, *["failed"] * 10]
    database["trigger_effects"].insert_many(
        [{"_id": f"a|{number}|s", "tenant_id": "a", "state": state} for number, state in enumerate(states)]
    )
    database["event_sequences"].insert_many(
        [{"_id": f"t{number}", "tenant_id": f"t{number}", "undrained": number == 0} for number in range(10)]
    )
    keys = {name: database.command("validate", name)["keysPerIndex"] for name in ("trigger_effects", "event_sequences")}
    assert keys["trigger_effects"] == {
        "named": 0,
        "keyed": 0,
        "failed_by_unique_key": 0,
        "key_turns": 0,
        "erased_progress": 0,
        **dict.fromkeys(TAG_INDEXES, 0),
        "done_by_name": 0,
        "parked": 0,
        "built_in": 0,
        "deadlines": 0,
        "missed_undos": 0,
        "by_event": 0,
        "dead_by_name": 10,
        "dead_by_error": 10,
        "tasks": 0,
        **dict.fromkeys(("tasks_by_name", "tasks_by_error", "tasks_in_workflows"), 0),
        **dict.fromkeys(("keep_ttl", "review", "bots", "bots_by_name", "bots_by_error"), 0),
        "_id_": 32,
        "live": 2,
        "queued": 2,
        "due": 2,
        **dict.fromkeys(("paused", "blocked", "ordered", "key_held", "key_changed", "by_task_id", "by_unique_key"), 0),
        "related": 0,
        "by_chunk": 0,
        "by_call_id": 0,
        "launches": 0,
        "launches_by_tenant": 0,
        "done_ttl": 20,
        "done": 20,
        "dead": 10,
    }
    assert keys["event_sequences"] == {"_id_": 10, "undrained": 1, "numbered": 10}


@pytest.mark.promise("L20")
def test_collections_that_were_there_before_their_step_receive_its_validators_and_indexes(databases: Databases) -> None:
    fresh, used = databases("fresh"), databases("used")
    apply_steps(fresh)
    used["trigger_effects"].insert_one({"_id": "a|b|c", "tenant_id": "a"})
    used["ticks"].insert_one({"_id": "drain"})
    apply_steps(used)
    assert described(used) == described(fresh)


@pytest.mark.promise("L20", "L21")
def test_the_server_refuses_a_tenants_document_that_names_no_tenant(databases: Databases) -> None:
    database = databases("refusing")
    apply_steps(database)
    names = [each.name for step in STEPS for each in step.collections if each.of_tenant]
    for name in names:
        for tenant in ({}, {"tenant_id": ""}, {"tenant_id": 7}):
            with pytest.raises(WriteError) as refused:
                database[name].insert_one({"_id": "x", "seq": 1, **tenant})
            assert refused.value.code == 121
    assert set(names) >= {"board_events", "trigger_effects", "runs", "trigger_subscriptions"}


@pytest.mark.promise("L20")
def test_schema_objects_that_no_step_created_are_detected(databases: Databases) -> None:
    database = databases("stray")
    apply_steps(database)
    assert unregistered(database) == set()
    database["trigger_effects"].create_index("bot_id", name="by_bot")
    database.create_collection("leftovers")
    assert unregistered(database) == {"trigger_effects.by_bot", "leftovers._id_"}


@pytest.mark.promise("L20")
def test_using_every_feature_creates_no_schema_object_outside_the_steps(mongo_harness: MongoHarness) -> None:
    store, runtime = mongo_harness.acme, mongo_harness.runtime({"bot": lambda _run: {"ran": True}})
    add_subscription(store, subscription())
    append(store, runtime, "e1", "e2")
    store.part(MongoEventLog).fill(store.part(MongoEventLog).allocate(JOURNAL_ITEMS).seqs)
    with store.transactions.begin() as transaction:
        store.part(MongoCards).put(Card(tenant_id="acme", card_id="c"), transaction)
        store.part(MongoBoards).put(Board(tenant_id="acme", board_id="b"), transaction)
        transaction.commit()
    drain_whole(store, runtime)
    append(store, runtime, "e3")
    drain_whole(store, runtime)
    run_whole(store, runtime)
    for tick in (dispatch_drains, dispatch_slices, repair_undrained):
        tick(mongo_harness.store, runtime)
    mongo_harness.advance(timedelta(minutes=1))
    (told,) = tell_many(store, 1)
    assert as_observed(store).consumers.dead_letter(begun(store), told, read=0, attempts=10, failure_class="KeyError")
    mongo_harness.store.part(MongoPauses).pause(Scope(PauseKind.TENANT, "acme"), said())
    mongo_harness.store.maintenance.remember_revoked(["*|#task|t"])
    mongo_harness.store.part(MongoMetricsStore).add_activity(1, 0, [])
    use_limiter(mongo_harness.store, "bot")
    mongo_harness.store.part(MongoSchedules).add({"_id": "acme|s", "tenant_id": "acme"})
    store.effects.enqueue([NewTask(tenant_id="acme", task_id="t", bot_id="task", message="{}", key=OrderingKey("k"))])
    store.effects.store_chunks([Chunk("acme|c", "{}")])
    started = ChordStarted("c", "{}", ["t"])
    store.effects.enqueue([NewTask(tenant_id="acme", task_id="c", bot_id=CHECK, message="{}", chord_write=started)])
    with store.transactions.begin() as transaction:
        unique = NewTask(tenant_id="acme", task_id="u", bot_id="task", message="{}", unique=Unique(key="k"))
        store.effects.enqueue([unique], transaction)
        transaction.commit()
    mongo_harness.store.part(MongoResults).put("key", "{}", None)
    mongo_harness.store.part(MongoOutput).insert([Page(Position("acme|#task|t|0", 1), End(2), "t", "run", [])])
    mongo_harness.store.workers.record(report())
    store.effects.mark_shutdown("worker")
    mongo_harness.store.part(MongoMetricsStore).add({("settled", "done"): 1.0})
    mongo_harness.store.part(MongoMetricsStore).raised([Raised(alarm="dead_event", subject="acme", text="it broke")])
    written = {name for name in described(mongo_harness.database) if mongo_harness.raw(name)}
    assert written == {each.name for step in STEPS for each in step.collections} | {RECORD}
    assert unregistered(mongo_harness.database) == set()


@pytest.mark.promise("L20")
def test_only_the_steps_make_collections_and_indexes() -> None:
    makes = {"create_collection", "create_index", "create_indexes"}
    makers = {
        path.relative_to(PACKAGE).as_posix()
        for path in PACKAGE.rglob("*.py")
        if ".create_" in path.read_text("utf-8")
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Attribute) and node.attr in makes
    }
    assert makers == {"schema/changes.py", "engine/mongo/joining.py"}  # The second passes on an application's calls.
