"""A tenant's history with something of each kind in it, for what proves it."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.boards.model import Binding, Board
from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.common.ids import join_key
from outbox_core.errors import DefinitiveError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.observers.cards import Card
from outbox_core.subscriptions.drain import Step, drain_tenant
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription, enable_subscription
from tests.harness.base import ACME
from tests.harness.examples import subscription
from tests.harness.on_mongo import MongoHarness
from tests.simulation.play import append, drain_whole, run_whole

if TYPE_CHECKING:
    from outbox_core.subscriptions.bots import Run
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Document, Harness

OVERSIZED = ["x" * 1_000] * 20
"""Labels that no row has room for: an event that carries them fails each time a rule takes it."""

EVENTS = 72
"""How many numbers `lived` gives out, a hole included."""


def runtime_of(harness: Harness, **limits: Any) -> Runtime:
    """Return surroundings with a bot that works, one that fails for good, and a projector."""

    def fails(run: Run) -> None:
        raise DefinitiveError(f"no luck with {run.event.event_id}")

    bots = {"bot": lambda run: None, "fails": fails}  # noqa: ARG005 - a bot's signature
    projectors = {"mirror": lambda projection: None}  # noqa: ARG005 - a projector's signature
    # However busy the machine is, one drain comes to the end.
    return harness.runtime(bots, projectors=projectors, **{"slice_time": timedelta(seconds=15), **limits})


def lived(harness: Harness) -> Runtime:
    """Leave a history at rest: rules of many kinds that came, changed and went, skips of each reason, a hole, a poison.

    Its batches are small, so that its journal has more entries than stand on a cursor.
    """
    store, runtime = harness.acme, runtime_of(harness, event_batch=1, poison_ticks=1)
    _cards(harness)
    append(store, runtime, "before")
    add_subscription(store, subscription("things", types=("thing",)))
    add_subscription(store, subscription("gone", types=("thing",)))
    append(store, runtime, "e1", "e2")
    drain_whole(store, runtime)
    add_subscription(store, subscription("labelled", types=("thing",), labels=("Go",), bot_id="fails"))
    add_subscription(store, subscription("waits", types=("thing",), paused=True))
    add_subscription(
        store, subscription("once", sources=("board",), labels=("arm",), consume_labels=("arm",), types=("moved",))
    )
    append(store, runtime, "e3", "e4", labels=("go",))
    append(store, runtime, "said", run_id="r1")
    append(store, runtime, "by-machine", source="board", reason="watchdog")
    append(store, runtime, "other-type", type="other")
    moved = {"source": "board", "type": "moved", "subject": "c1", "from_state": "todo", "state": "doing"}
    append(store, runtime, "move", **moved, board="bound", labels=("arm",))
    append(store, runtime, "move-by-machine", **moved, board="bound", reason="watchdog")
    append(store, runtime, "move-unbound", **moved, board="free")
    append(store, runtime, "late-news", **{**moved, "subject": "lost"}, board="bound")
    drain_whole(store, runtime)
    store.part(MongoSubscriptions).set_enabled("gone", enabled=False)
    append(store, runtime, "e5")
    drain_whole(store, runtime)
    enable_subscription(store, "gone")
    append(store, runtime, "e6")
    drain_whole(store, runtime)
    store.part(MongoSubscriptions).remove("gone")
    _damaged(harness, runtime)
    store.part(MongoEventLog).allocate(1)
    append(store, runtime, *(f"more-{number}" for number in range(EVENTS - 17)))
    _past_the_hole(harness, runtime)
    run_whole(store, runtime)
    return runtime


_KEPT: dict[str, list[Document]] = {}


def lived_before(harness: Harness) -> None:
    """Leave the same history; on MongoDB, which takes its time, as a copy of the one that was lived first."""
    if not isinstance(harness, MongoHarness):
        lived(harness)
    elif _KEPT:
        for collection, documents in _KEPT.items():
            harness.database[collection].insert_many(documents)
        # The copy holds ids that were drawn: none of them may be drawn again.
        for _ in range(10 * EVENTS):
            harness.entropy.token()
    else:
        lived(harness)
        names = harness.database.list_collection_names()
        _KEPT.update({name: found for name in names if name != "schema_versions" and (found := harness.raw(name))})


def _cards(harness: Harness) -> None:
    store = harness.acme
    with store.transactions.begin() as transaction:
        store.part(MongoCards).put(
            Card(tenant_id=ACME, card_id="c1", labels=("arm",), board="bound", state="doing"), transaction
        )
        binding = Binding(kind="mirror", target="there")
        store.part(MongoBoards).put(Board(tenant_id=ACME, board_id="bound", binding=binding), transaction)
        store.part(MongoBoards).put(Board(tenant_id=ACME, board_id="free"), transaction)
        transaction.commit()


def _damaged(harness: Harness, runtime: Runtime) -> None:
    """Append an event that cannot be read and one that no row can be made for, and have both parked."""
    append(harness.acme, runtime, "unreadable", "poison")
    harness.change("board_events", join_key(ACME, "unreadable"), type=17)
    harness.change("board_events", join_key(ACME, "poison"), snapshot={"labels": OVERSIZED})
    drain_whole(harness.acme, runtime)


def _past_the_hole(harness: Harness, runtime: Runtime) -> None:
    for _ in range(10):
        report = drain_tenant(harness.acme, runtime)
        if report is not None and report.step is Step.CAUGHT_UP:
            return
        harness.advance(timedelta(seconds=40))
    raise AssertionError("the drain does not get past the hole")


def drained_again(harness: Harness, runtime: Runtime, *, cursor: str) -> None:
    """Lose the cursor, or set it back, and have the log drained once more."""
    if cursor == "lost":
        (kept,) = harness.raw("trigger_cursors", _id=ACME)
        harness.put_raw("trigger_cursors", {name: kept[name] for name in ("_id", "tenant_id")} | {"seq": 0, "rev": 0})
    else:
        harness.change("trigger_cursors", ACME, seq=0)
    harness.change("event_sequences", ACME, undrained=True)
    drain_whole(harness.acme, runtime)
    run_whole(harness.acme, runtime)
