"""Pauses and their ends among drains, turns and slices, on both stores: nothing is stranded, nothing runs twice."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.run.slice import run_slice
from outbox_core.errors import ConsumerNotFoundError, InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.operations.upkeep.ticks import dispatch_drains, dispatch_slices, repair_undrained
from outbox_core.subscriptions import pausing as release_paused
from outbox_core.subscriptions.pausing import pause_work, resume_work
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME, OTHER
from tests.harness.examples import said, subscription
from tests.harness.faults import Death, Fault, FaultyStore, When, transient_at, with_calls
from tests.simulation.play import append, cursor_of, drain_whole, run_turn, run_whole

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Harness
    from tests.harness.on_mongo import MongoHarness

pytestmark = pytest.mark.promise("O09")

TENANT = Scope(PauseKind.TENANT, ACME)
RULE = Scope(PauseKind.SUBSCRIPTION, ACME, "s")
BOT = Scope(PauseKind.BOT, "", "bot")
OF_RULES = pytest.mark.parametrize("scope", [RULE, BOT], ids=str)
TICK = timedelta(minutes=5)


class Runs:
    """The effects whose bot ran, in order."""

    def __init__(self, harness: Harness) -> None:
        self.effects: list[str] = []
        self.runtime: Runtime = harness.runtime({"bot": lambda run: self.effects.append(run.effect_id)})

    @property
    def events(self) -> list[str]:
        return [effect_id.split("|")[1] for effect_id in self.effects]


@pytest.fixture
def runs(harness: Harness) -> Runs:
    add_subscription(harness.acme, subscription("s"))
    return Runs(harness)


def ticks(harness: Harness, runtime: Runtime) -> None:
    """Let the ticks of all kinds come."""
    harness.advance(TICK)
    dispatch_drains(harness.store, runtime)
    dispatch_slices(harness.store, runtime)
    repair_undrained(harness.store, runtime)


def states(harness: Harness) -> dict[str, int]:
    return {state: count for state, count in harness.acme.part(MongoAdministeredEffects).counts().items() if count}


def test_a_paused_tenant_is_neither_drained_nor_claimed_from(harness: Harness, runs: Runs) -> None:
    append(harness.acme, runs.runtime, "a", "b")
    drain_whole(harness.acme, runs.runtime)
    assert pause_work(harness.store, runs.runtime, TENANT, said()) is True
    append(harness.acme, runs.runtime, "c")
    for _ in range(3):
        ticks(harness, runs.runtime)
    watched = FaultyStore(harness.store)
    assert run_turn(watched.tenant(ACME), runs.runtime) is None
    assert run_slice(watched.tenant(ACME), runs.runtime) is None
    assert watched.calls == ["progress.load", "pauses.of_tenant"]
    harness.hints.sent.clear()
    assert (cursor_of(harness, ACME), runs.effects) == (2, [])
    assert resume_work(harness.store, runs.runtime, TENANT, said()).changed is True
    assert {kind for kind, tenant, _ in harness.hints.sent if tenant == ACME} == {"turn", "slice"}
    harness.advance(TICK)
    drain_whole(harness.acme, runs.runtime)
    run_whole(harness.acme, runs.runtime)
    assert sorted(runs.events) == ["a", "b", "c"]


def test_a_resumed_tenant_whose_hints_are_lost_is_found_by_the_ticks(harness: Harness, runs: Runs) -> None:
    pause_work(harness.store, runs.runtime, TENANT, said())
    append(harness.acme, runs.runtime, "a")
    assert harness.store.part(MongoPauses).resume(TENANT, said()) is True
    harness.hints.sent.clear()
    ticks(harness, runs.runtime)
    assert ACME in {tenant for _, tenant, _ in harness.hints.sent}


@OF_RULES
def test_effects_of_a_paused_subscription_are_stored_and_resume_in_order(
    harness: Harness, runs: Runs, scope: Scope
) -> None:
    pause_work(harness.store, runs.runtime, scope, said())
    for event_id in ("a", "b", "c"):
        append(harness.acme, runs.runtime, event_id)
        assert run_turn(harness.acme, runs.runtime) is not None
        harness.advance(timedelta(seconds=40))
    assert (cursor_of(harness, ACME), states(harness), runs.effects) == (3, {"paused": 3}, [])
    ticks(harness, runs.runtime)
    assert states(harness) == {"paused": 3}
    resumed = resume_work(harness.store, runs.runtime, scope, said())
    assert (resumed.changed, resumed.rows) == (True, 3)
    harness.advance(TICK)
    run_whole(harness.acme, runs.runtime)
    assert runs.events == ["a", "b", "c"]


@OF_RULES
def test_effects_that_were_due_when_their_subscription_was_paused_wait_with_no_attempt_spent(
    harness: Harness, runs: Runs, scope: Scope
) -> None:
    append(harness.acme, runs.runtime, "a", "b")
    drain_whole(harness.acme, runs.runtime)
    pause_work(harness.store, runs.runtime, scope, said())
    run_whole(harness.acme, runs.runtime)
    assert (states(harness), runs.effects) == ({"paused": 2}, [])
    assert {row["attempts"] for row in harness.raw("trigger_effects")} == {0}
    resume_work(harness.store, runs.runtime, scope, said())
    harness.advance(TICK)
    run_whole(harness.acme, runs.runtime)
    assert runs.events == ["a", "b"]


@OF_RULES
def test_a_drain_that_read_the_subscription_as_paused_just_before_strands_nothing(
    harness: Harness, runs: Runs, scope: Scope
) -> None:
    pause_work(harness.store, runs.runtime, scope, said())
    append(harness.acme, runs.runtime, "a")

    def read_and_resume(*given: Any) -> Sequence[Subscription]:
        rules = harness.acme.part(MongoSubscriptions).enabled(*given)
        resume_work(harness.store, runs.runtime, scope, said())
        return rules

    drain_whole(with_calls(harness.acme, "subscriptions", enabled=read_and_resume), runs.runtime)
    assert states(harness) == {"paused": 1}
    harness.advance(timedelta(seconds=30))
    dispatch_slices(harness.store, runs.runtime)
    assert states(harness) == {"pending": 1}
    harness.advance(TICK)
    run_whole(harness.acme, runs.runtime)
    assert runs.events == ["a"]


@OF_RULES
def test_a_command_that_dies_after_the_pause_is_lifted_leaves_the_effects_to_a_sweep(
    harness: Harness, runs: Runs, scope: Scope
) -> None:
    pause_work(harness.store, runs.runtime, scope, said())
    append(harness.acme, runs.runtime, "a")
    drain_whole(harness.acme, runs.runtime)
    dying = FaultyStore(harness.store, Fault("pauses.resume", When.AFTER, Death))
    with pytest.raises(Death):
        resume_work(dying, runs.runtime, scope, said())
    assert states(harness) == {"paused": 1}
    harness.advance(timedelta(seconds=30))
    dispatch_slices(harness.store, runs.runtime)
    assert states(harness) == {"pending": 1}


def test_paused_effects_whose_subscription_is_not_paused_are_found_however_late(harness: Harness, runs: Runs) -> None:
    pause_work(harness.store, runs.runtime, RULE, said())
    append(harness.acme, runs.runtime, "a")
    drain_whole(harness.acme, runs.runtime)
    for document in harness.raw("pauses"):
        harness.remove_raw("pauses", document["_id"])
    (rule,) = harness.raw("trigger_subscriptions")
    harness.change("trigger_subscriptions", rule["_id"], paused_at=None)
    ticks(harness, runs.runtime)
    assert states(harness) == {"pending": 1}


def test_the_record_of_a_lifted_pause_is_removed_when_it_is_no_longer_needed(harness: Harness, runs: Runs) -> None:
    pause_work(harness.store, runs.runtime, RULE, said())
    resume_work(harness.store, runs.runtime, RULE, said())
    assert len(harness.raw("pauses")) == 1
    ticks(harness, runs.runtime)
    assert harness.raw("pauses") == []


def test_a_bot_paused_for_one_tenant_runs_for_another(harness: Harness, runs: Runs) -> None:
    add_subscription(harness.other, subscription("s", tenant=OTHER))
    pause_work(harness.store, runs.runtime, Scope(PauseKind.BOT, ACME, "bot"), said())
    for store in (harness.acme, harness.other):
        append(store, runs.runtime, "a")
        drain_whole(store, runs.runtime)
        run_whole(store, runs.runtime)
    assert runs.effects == ["other|a|s"]


def test_a_subscription_that_is_made_for_a_paused_bot_waits_like_the_others(harness: Harness, runs: Runs) -> None:
    pause_work(harness.store, runs.runtime, BOT, said())
    add_subscription(harness.acme, subscription("later"))
    append(harness.acme, runs.runtime, "a")
    drain_whole(harness.acme, runs.runtime)
    assert states(harness) == {"paused": 2}


def test_a_refused_subscription_whose_bot_is_paused_pauses_nothing_else(harness: Harness, runs: Runs) -> None:
    other = Scope(PauseKind.BOT, "", "other")
    pause_work(harness.store, runs.runtime, other, said())
    with pytest.raises(InvalidInputError, match="with different content"):
        add_subscription(harness.acme, subscription("s", bot_id="other"))
    append(harness.acme, runs.runtime, "a")
    drain_whole(harness.acme, runs.runtime)
    run_whole(harness.acme, runs.runtime)
    assert runs.events == ["a"]


@OF_RULES
def test_a_new_pause_stops_a_resume_in_progress(
    harness: Harness, runs: Runs, scope: Scope, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release_paused, "EFFECTS_PER_WRITE", 2)
    pause_work(harness.store, runs.runtime, scope, said())
    append(harness.acme, runs.runtime, *"abcde")
    drain_whole(harness.acme, runs.runtime)
    told: list[int] = []

    def pause_again(rows: int) -> None:
        told.append(rows)
        assert pause_work(harness.store, runs.runtime, scope, said("it fails still"))

    assert resume_work(harness.store, runs.runtime, scope, said(), tell=pause_again).rows == 2
    assert told == [2]
    assert states(harness) == {"paused": 3, "pending": 2}
    run_whole(harness.acme, runs.runtime)
    assert (states(harness), runs.effects) == ({"paused": 5}, [])


@OF_RULES
def test_a_resume_retries_transient_store_errors(harness: Harness, runs: Runs, scope: Scope) -> None:
    pause_work(harness.store, runs.runtime, scope, said())
    append(harness.acme, runs.runtime, "a")
    drain_whole(harness.acme, runs.runtime)
    calls = ["pauses.resume", "subscriptions.get", "effects.resume"]
    calls += [] if scope is RULE else ["pauses.holding", "pauses.free"]
    away = FaultyStore(harness.store, *(transient_at(call, times=3) for call in calls))
    resumed = resume_work(away, runs.runtime, scope, said())
    assert away.struck
    assert (resumed.changed, resumed.rows, states(harness)) == (True, 1, {"pending": 1})


def test_a_missing_target_cannot_be_paused(harness: Harness, runs: Runs) -> None:
    with pytest.raises(SubscriptionNotFoundError):
        pause_work(harness.store, runs.runtime, Scope(PauseKind.SUBSCRIPTION, ACME, "none"), said())
    with pytest.raises(ConsumerNotFoundError):
        pause_work(harness.store, runs.runtime, Scope(PauseKind.CONSUMER, ACME, "none"), said())
    assert resume_work(harness.store, runs.runtime, RULE, said()).changed is False


@pytest.mark.parametrize("count", [10_000, pytest.param(100_000, marks=pytest.mark.soak)])
def test_many_paused_effects_hide_no_other(mongo_harness: MongoHarness, count: int) -> None:
    runs = Runs(mongo_harness)
    for sub_id, bot_id in (("held", "another"), ("s", "bot")):
        add_subscription(mongo_harness.acme, subscription(sub_id, bot_id=bot_id))
    pause_work(mongo_harness.store, runs.runtime, Scope(PauseKind.SUBSCRIPTION, ACME, "held"), said())
    append(mongo_harness.acme, runs.runtime, "a")
    drain_whole(mongo_harness.acme, runs.runtime)
    row = mongo_harness.row("acme|a|held")
    rows = mongo_harness.database["trigger_effects"]
    for first in range(0, count, 10_000):
        many = range(first, first + 10_000)
        rows.insert_many([{**row, "_id": f"acme|x{n}|held", "event_id": f"x{n}"} for n in many], ordered=False)
    assert mongo_harness.store.part(MongoPauses).holding("", 10) == [ACME]
    run_whole(mongo_harness.acme, runs.runtime)
    assert runs.events == ["a"]
    assert states(mongo_harness)["paused"] == count + 1
    assert mongo_harness.store.maintenance.due_queues(with_default=True) == {}
