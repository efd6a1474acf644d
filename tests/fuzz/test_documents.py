"""A document that somebody damages by hand, in each collection: it harms at most itself, and a repair mends it."""

from __future__ import annotations

from contextlib import contextmanager
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import bson
import pytest
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.raw_bson import RawBSONDocument
from hypothesis import given
from hypothesis import strategies as st
from pymongo.errors import WriteError

from outbox_core.boards.store.boards import MongoBoards
from outbox_core.engine.model.chunks import Chunk
from outbox_core.engine.model.effect import NewTask, Unique
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.states import State
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.telemetry.meters import Alarm, Failure, Raised
from outbox_core.engine.telemetry.task_runs import By, Runs, Series
from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.errors import OutboxError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.observers.consumers import Start
from outbox_core.observers.observers import Observer
from outbox_core.observers.poll import observe_lifecycle
from outbox_core.observers.ticks import prune_lifecycle
from outbox_core.operations.explain.targets import explain
from outbox_core.operations.listing import list_effects
from outbox_core.operations.metrics.prometheus import exported
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.output.model import End, Page, Position
from outbox_core.tasks.output.store.pages import MongoOutput
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.results import MongoResults
from tests.engine.world import use_limiter
from tests.fuzz.door import COLLECTIONS, Door
from tests.fuzz.hostile import damaged, require_one_clear_line, servers_values
from tests.fuzz.profile import inputs, tried
from tests.harness.base import ACME, OTHER
from tests.harness.examples import said
from tests.harness.on_mongo import MongoHarness
from tests.harness.surroundings import as_observed
from tests.harness.workers import report
from tests.simulation.observing import delete, put_cards
from tests.simulation.play import append

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tests.harness.base import Document
    from tests.harness.on_mongo import MongoDatabases

pytestmark = [
    pytest.mark.promise("E08", "E12", "E16", "E24", "E45", "L21"),
    pytest.mark.long,
    pytest.mark.varied,
    pytest.mark.filterwarnings("ignore:Generating overly large repr"),
]

NOT_UTF8 = "@@not-utf8@@"
"""What is written as bytes that are no text; a shell cannot, but another driver can."""

VALUES = servers_values | st.just(NOT_UTF8)
SHARED = {"ticks", "schema_versions", "counters", "alarms", "revocations", "activity", "limiters", "results", "workers"}
"""Collections that belong to no tenant."""

LENIENT = CodecOptions(
    document_class=RawBSONDocument,
    unicode_decode_error_handler="replace",
    datetime_conversion=DatetimeConversion.DATETIME_MS,
)
MOST_LOOKS = 12
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def stored_call(task_id, **options):
    return NewTask(tenant_id=ACME, task_id=task_id, bot_id="task", message="{}", **options)


class World:
    """Two tenants in the middle of their work, on the real store."""

    def __init__(self, harness: MongoHarness) -> None:
        self.harness = harness
        self.door = Door(harness)
        self.runtime = self.door.runtime
        self.outbox = self.door.outbox
        self.complaints: list[str] = []
        boards = self.outbox.boards(ACME)
        boards.create_board("b", ["todo", "done"])
        boards.create_card("b", "t", card_id="c", labels=["a"], event_id="first")
        self.door.work_out()
        boards.label_card("c", add=["z"], event_id="second")
        self.outbox.drain_tenant(ACME)
        harness.database["drain_journal"].insert_many(harness.journal())
        append(harness.acme, self.runtime, "third")
        self.seen: list[tuple[str, str]] = []
        self.observer = Observer(
            consumer_id="cache",
            function=lambda told: self.seen.append((told.tenant, told.event.task_id)),
            reconcile=lambda given: self.seen.extend((given.tenant, "") for _ in given.cards),
            start=Start.BEGINNING,
        )
        for tenant in (ACME, OTHER):
            store = harness.store.tenant(tenant)
            put_cards(store, "parked", "gone")
            as_observed(store).consumers.register("cache", Start.BEGINNING, "")
            delete(store, self.runtime, "parked", "gone")
            lease = as_observed(store).consumers.lease("cache", "worker", timedelta(seconds=15))
            assert lease is not None
            (entry,) = as_observed(store).stream.read_after(0, 1).entries
            assert as_observed(store).consumers.dead_letter(
                lease, entry, read=None, attempts=10, failure_class="ValueError"
            )
            assert as_observed(store).consumers.release(lease, idle=False, delay=timedelta(0))
        for bot_id in ("idle", "resting"):
            harness.store.part(MongoPauses).pause(Scope(PauseKind.BOT, ACME, bot_id), said())
        harness.store.part(MongoPauses).resume(Scope(PauseKind.BOT, ACME, "resting"), said())
        harness.store.part(MongoMetricsStore).add({("settled", "done"): 3.0, ("fenced_out", ""): 1.0})
        harness.store.part(MongoMetricsStore).raised([Raised(alarm=Alarm.DEAD_EVENT, subject=ACME, text="it broke")])
        harness.store.part(MongoMetricsStore).add_activity(1, 1, [Failure("acme|first|all", "bot", "it broke")])
        harness.store.part(MongoMetricsStore).add_runs({Series(By.NAME, "task"): Runs(succeeded=1)})
        harness.store.maintenance.remember_revoked(["task"])
        harness.acme.effects.mark_shutdown("stopped-worker")
        use_limiter(harness.store, "bot")
        harness.acme.effects.enqueue(
            [stored_call(task_id, key=OrderingKey("key")) for task_id in ("holder", "blocked")]
        )
        chord = ChordStarted("chord", "{}", ["member"])
        harness.acme.effects.enqueue([stored_call("member", chord_write=chord)])
        self.outbox.enqueue(stored_call("unique", unique=Unique(key="key")))
        harness.acme.effects.store_chunks([Chunk(f"{ACME}|chunk", "{}")])
        harness.store.part(MongoOutput).insert(
            [Page(Position(f"{ACME}|#task|holder|0", 1), End(2), "holder", "run", [])]
        )
        harness.store.part(MongoResults).put("result", "{}", None)
        harness.store.workers.record(report())
        self.outbox.schedule(ACME, "yearly", "@yearly")
        self.tick()

    def tick(self) -> None:
        """Let beat's ticks come, and play what they offer. No tick may fail: all tenants wait for it."""
        self.harness.hints.sent.clear()
        self.harness.database["ticks"].update_many({"next_at": {"$type": "date"}}, {"$set": {"next_at": EPOCH}})
        self.outbox.drain_tick()
        self.outbox.repair_undrained()
        self.outbox.sweep_tick()
        for tenant in (ACME, OTHER):
            with self.told(spare=tenant == ACME):
                observe_lifecycle(as_observed(self.harness.store.tenant(tenant)), self.runtime, self.observer)
        prune_lifecycle(as_observed(self.harness.store), self.runtime)
        for kind, tenant, _ in list(self.harness.hints.sent):
            with self.told(spare=tenant == ACME):
                if kind == "turn" and self.outbox.drain_tenant(tenant) is None:
                    continue
                if kind in {"turn", "slice"}:
                    self.outbox.run_slice(tenant)

    @contextmanager
    def told(self, *, spare: bool = True) -> Iterator[None]:
        """Let what belongs to the damaged tenant be refused, in one clear line; nothing else may be raised."""
        try:
            yield
        except OutboxError as error:
            if not spare:
                raise
            require_one_clear_line(error)
            self.complaints.append(str(error))

    def look_at_all(self) -> None:
        """Ask and change what an application and a person ask and change."""
        store, boards = self.harness.acme, self.outbox.boards(ACME)
        calls: list[Callable[[], object]] = [
            lambda: append(store, self.runtime, "meanwhile"),
            lambda: boards.move_card("c", "done", event_id="moved"),
            lambda: boards.label_card("c", add=["b"]),
            lambda: boards.board("b"),
            lambda: boards.card("c"),
            lambda: boards.cards("b"),
            store.part(MongoBoards).all,
            store.part(MongoSubscriptions).all,
            store.part(MongoSubscriptions).enabled,
            lambda: store.part(MongoSubscriptions).get(["all"]),
            lambda: self.outbox.subscribe(ACME, "another", "bot", types=["never"]),
            lambda: boards.delete_card("c"),
            lambda: boards.restore_card("c"),
            as_observed(store).consumers.all,
            lambda: self.outbox.consumers(ACME).state(),
            as_observed(store).consumers.letters,
            store.part(MongoAuditLog).rows,
            lambda: as_observed(store).consumers.set_paused(["nobody"], said(), paused=True),
            store.part(MongoAdministeredEffects).counts,
            store.part(MongoAdministeredEffects).list,
            *(lambda one=state: store.part(MongoAdministeredEffects).page(one) for state in State),
            *(lambda one=state: list_effects(store, state=one) for state in (None, "done")),
            lambda: store.part(MongoAdministeredEffects).history_of(["first", "third"]),
            lambda: store.part(MongoAdministeredEffects).rows([f"{ACME}|first|all"]),
            lambda: store.part(MongoEventLog).read_before(99, 9),
            lambda: store.part(MongoEventLog).of_card("c"),
            self.outbox.overview,
            self.outbox.activity,
            self.outbox.task_summary,
            self.outbox.workers,
            self.outbox.task_names,
            self.outbox.default_queue,
            lambda: self.outbox.task("unique"),
            lambda: self.outbox.workflow("chord"),
            lambda: store.effects.chord("chord"),
            lambda: store.effects.chord_checks([(store.tenant_id, "chord")]),
            lambda: self.outbox.enqueue(stored_call("another", unique=Unique(key="key"))),
            lambda: self.harness.store.part(MongoResults).values(["result"]),
            lambda: self.harness.store.part(MongoResults).put("result", "[]", None),
            lambda: self.harness.store.workers.record(report()),
            lambda: exported(self.outbox, 20),
            lambda: self.harness.store.part(MongoMetricsStore).add({("settled", "done"): 1.0}),
            *(
                lambda one=asked: explain(store, self.harness.limits, [], **one)
                for asked in (
                    *({"event": event} for event in ("first", "third", 1, 2)),
                    {"card": "c"},
                    {"subscription": "all"},
                    *({"effect": f"{ACME}|{event}|all"} for event in ("first", "third")),
                )
            ),
            store.part(MongoAdministeredEffects).next_due,
            lambda: self.outbox.audit(ACME),
            lambda: self.outbox.repair(ACME, by="ann", why="damaged"),
            lambda: store.part(MongoEventLog).get(["first", "third"]),
            lambda: self.outbox.ingest_github(
                ACME, {"X-GitHub-Event": "ping", "X-GitHub-Delivery": "d"}, b"{}", verified=True
            ),
        ]
        for call in calls:
            with self.told():
                call()

    def mend(self, collection: str, identity: object, whole: Document) -> None:
        """Do what an operator would: set a counter right, put a document back or take it away."""
        documents = self.harness.database[collection]
        documents.delete_one({"_id": identity})
        if collection == "event_sequences":
            numbers = documents.database["board_events"].find({"tenant_id": ACME, "seq": {"$type": ["int", "long"]}})
            last = max(event["seq"] for event in numbers)
            documents.insert_one({**whole, "last_seq": last, "undrained": True})
        elif collection == "lifecycle_sequences":
            events = documents.database["lifecycle_outbox"].find({"tenant_id": ACME}, {"sequence": 1})
            documents.insert_one({**whole, "last_sequence": max(event["sequence"] for event in events)})
        elif collection == "board_events":
            self.harness.database["event_sequences"].update_one({"_id": ACME}, {"$set": {"undrained": True}})
        else:
            documents.insert_one(whole)

    def flows(self, tenant: str, event_id: str) -> bool:
        """Say whether an event appended now comes to its bot, by ticks."""
        append(self.harness.store.tenant(tenant), self.runtime, event_id)
        for _ in range(MOST_LOOKS):
            self.tick()
            if any(seen[:2] == (tenant, event_id) for seen in self.door.seen):
                return True
        return False

    def observes(self, tenant: str, card_id: str) -> bool:
        """Say whether a card that is deleted now is told to the tenant's consumer, or comes by reconciling."""
        store = self.harness.store.tenant(tenant)
        put_cards(store, card_id)
        delete(store, self.runtime, card_id)
        for _ in range(MOST_LOOKS):
            self.tick()
            found = as_observed(store).consumers.look("cache").consumer
            if (tenant, card_id) in self.seen or (
                found is not None and found.cursor == as_observed(store).stream.head()
            ):
                return True
            self.harness.advance(timedelta(minutes=16))
        return False


def put(harness: MongoHarness, collection: str, document: Document) -> bool:
    """Write a document as it stands; False where MongoDB itself, or its validator, would not have it."""
    try:
        encoded = bson.encode(document).replace(NOT_UTF8.encode(), b"\xff" * len(NOT_UTF8))
        raw = RawBSONDocument(encoded, LENIENT)
        harness.database[collection].replace_one({"_id": document["_id"]}, raw, upsert=True)
    except (WriteError, bson.errors.InvalidDocument, bson.errors.InvalidStringData, OverflowError):
        return False
    return True


@contextmanager
def whole_again(harness: MongoHarness, collection: str) -> Iterator[None]:
    """Put back what outlives a test."""
    stored = list(harness.database[collection].find())
    try:
        yield
    finally:
        harness.database[collection].delete_many({})
        harness.database[collection].insert_many(stored)


@pytest.mark.parametrize("collection", COLLECTIONS)
def test_a_damaged_document_harms_at_most_itself_and_its_repair_fixes_all(
    collection: str, harness_databases: MongoDatabases
) -> None:
    @inputs(2)
    @given(data=st.data())
    def judge(data: st.DataObject) -> None:
        world = World(MongoHarness(harness_databases.empty()))
        with whole_again(world.harness, "schema_versions"):
            damage_one(world, data)

    def damage_one(world: World, data: st.DataObject) -> None:
        harness = world.harness
        query = {} if collection in SHARED else {"tenant_id": ACME}
        stored = list(harness.database[collection].find(query).sort("_id", 1))
        assert stored, "there is nothing to damage"
        whole: dict[str, Any] = data.draw(st.sampled_from(stored))
        broken = data.draw(damaged(deepcopy(whole), VALUES, keep=("_id",)))
        if not put(harness, collection, broken):
            tried[f"document of {collection}: refused by MongoDB"] += 1
            return
        tried[f"document of {collection}: damaged"] += 1
        for _ in range(2):
            world.tick()
            world.look_at_all()
        assert world.flows(OTHER, "theirs.too"), "another tenant waits"
        theirs = harness.raw("trigger_effects", tenant_id=OTHER)
        assert {row["state"] for row in theirs} == {"done"}
        assert world.observes(OTHER, "theirs"), "another tenant's consumer waits"
        if collection not in SHARED:
            world.mend(collection, whole["_id"], whole)
            harness.advance(timedelta(minutes=2))
            assert world.flows(ACME, "after.the.repair"), f"its own tenant still waits; it said {world.complaints}"
            if collection.startswith("lifecycle") or collection == "run_audit":
                assert world.observes(ACME, "repaired"), f"its consumer still waits; it said {world.complaints}"

    judge()


@pytest.mark.parametrize("field", ["kind", "tenant_id", "name", "by", "why"])
def test_invalid_utf8_in_a_pause_does_not_stop_other_tenants(field, harness_databases):
    world = World(MongoHarness(harness_databases.empty()))
    pauses = list(world.harness.database["pauses"].find())
    assert len(pauses) == 2
    for pause in pauses:
        assert put(world.harness, "pauses", {**pause, field: NOT_UTF8})
    world.look_at_all()
    assert world.flows(OTHER, "theirs.too")
