"""A turn on both stores: a drain, followed by a slice."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.engine.run.slice import run_slice
from outbox_core.errors import TransientError
from outbox_core.subscriptions.drain import Step, drain_tenant
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.base import ACME
from tests.harness.examples import subscription
from tests.harness.faults import Death, Fault, FaultyStore, When, transient_at
from tests.simulation.play import append, cursor_of, rows_of, run_turn, run_whole

if TYPE_CHECKING:
    from tests.harness.base import Harness
    from tests.harness.on_mongo import MongoHarness


BOT = {"bot": lambda run: None}  # noqa: ARG005 - a bot's signature


@pytest.mark.promise("E12", "E25")
def test_what_a_turn_drains_is_claimed_run_once_and_settled(harness: Harness) -> None:
    runs: list[str] = []
    store, runtime = harness.acme, harness.runtime({"bot": lambda run: runs.append(run.effect_id)})
    add_subscription(store, subscription("s"))
    append(store, runtime, "a", "b")
    assert harness.hints.sent == [("turn", ACME, None)]
    drained, worked = run_turn(store, runtime)
    assert (drained.step, drained.rows) == (Step.CAUGHT_UP, 2)
    assert (worked.claimed, worked.settled, worked.fenced_out) == (2, 2, 0)
    assert runs == ["acme|a|s", "acme|b|s"]
    rows = rows_of(harness, ACME)
    assert {(row["outcome"], row["claims"], row["attempts"]) for row in rows.values()} == {("delivered", 1, 0)}
    assert {(run["claims"], run["error"]) for run in harness.raw("runs")} == {(1, None)}
    assert cursor_of(harness, ACME) == 2
    assert run_turn(store, runtime) is not None
    assert len(runs) == 2


@pytest.mark.promise("E31")
def test_a_lease_starts_at_the_servers_time(harness: Harness) -> None:
    seen: list[dict[str, Any]] = []
    skewed = harness.other_process(timedelta(hours=1))
    store = harness.acme
    runtime = harness.runtime({"bot": lambda run: seen.append(dict(harness.row(run.effect_id)))})
    add_subscription(store, subscription("s"))
    append(store, runtime, "a")
    before = harness.now()
    run_turn(skewed.tenant(ACME), runtime)
    (row,) = seen
    lease = runtime.limits.effect_lease
    assert before <= row["not_before"] - lease <= harness.now()
    assert (row["state"], row["claims"]) == ("claimed", 1)
    assert before <= row["due_at"] <= row["not_before"] - lease
    assert row["claimed_by"] == runtime.worker


@pytest.mark.promise("E28")
def test_effects_of_a_turn_that_dies_are_taken_one_by_one_when_their_lease_is_over(harness: Harness) -> None:
    runs: list[str] = []
    store, runtime = harness.acme, harness.runtime({"bot": lambda run: runs.append(run.effect_id)})
    add_subscription(store, subscription("s"))
    append(store, runtime, "a", "b")
    dies = FaultyStore(harness.store, Fault("effects.claim_due", When.AFTER))
    with pytest.raises(Death):
        run_turn(dies.tenant(ACME), runtime)
    assert run_slice(store, runtime) is not None
    assert runs == []
    harness.advance(runtime.limits.effect_lease + timedelta(seconds=1))
    run_whole(store, runtime)
    assert sorted(runs) == ["acme|a|s", "acme|b|s"]
    assert {row["attempts"] for row in rows_of(harness, ACME).values()} == {1}


@pytest.mark.promise("E10", "E41")
@pytest.mark.parametrize("call", ["progress.commit", "log.clear_undrained", "effects.materialize"])
def test_a_turn_that_meets_an_outage_leaves_its_effects_pending(harness: Harness, call: str) -> None:
    runs: list[str] = []
    store, runtime = harness.acme, harness.runtime({"bot": lambda run: runs.append(run.effect_id)})
    add_subscription(store, subscription("s"))
    append(store, runtime, "a")
    with pytest.raises(TransientError):
        run_turn(FaultyStore(harness.store, transient_at(call, When.AFTER)).tenant(ACME), runtime)
    assert runs == []
    assert [(row["state"], row["attempts"]) for row in rows_of(harness, ACME).values()] == [("pending", 0)]
    run_whole(store, runtime)
    assert runs == ["acme|a|s"]
    run_turn(store, runtime)
    assert runs == ["acme|a|s"]


@pytest.mark.promise("E13", "E25")
def test_effects_that_another_drain_has_made_run_once(harness: Harness) -> None:
    runs: list[str] = []
    store, runtime = harness.acme, harness.runtime({"bot": lambda run: runs.append(run.effect_id)})
    add_subscription(store, subscription("s"))
    append(store, runtime, "a", "b")

    def another() -> None:
        assert drain_tenant(store, runtime) is not None

    raced = FaultyStore(harness.store, Fault("effects.materialize", When.BEFORE, error=None, then=another))
    drained, worked = run_turn(raced.tenant(ACME), runtime)
    assert (drained.rows, worked.claimed) == (0, 2)
    run_whole(store, runtime)
    assert sorted(runs) == ["acme|a|s", "acme|b|s"]


@pytest.mark.promise("E15", "E28")
def test_a_turn_runs_the_effects_that_it_stored_beside_a_refused_one(mongo_harness: MongoHarness) -> None:
    """The store refuses a row for good by a rule of its own: only then does it tell what it took beside it."""
    runs: list[str] = []
    bots = {"bot": lambda run: runs.append(run.effect_id)}
    store, runtime = mongo_harness.acme, mongo_harness.runtime(bots, poison_ticks=1)
    for name in ("good", "refused"):
        add_subscription(store, subscription(name))
    append(store, runtime, "a", "b")
    with mongo_harness.rows_must({"$or": [{"sub_id": {"$ne": "refused"}}, {"event_id": {"$ne": "b"}}]}):
        drained, worked = run_turn(store, runtime)
    assert sorted(runs) == ["acme|a|good", "acme|a|refused", "acme|b|good"]
    assert drained.rows == len(mongo_harness.raw("trigger_effects"))
    assert worked.settled == 3
    live = [row for row in mongo_harness.raw("trigger_effects") if row["state"] in {"pending", "claimed"}]
    assert live == []


@pytest.mark.promise("E26", "E27")
def test_a_turn_that_stalls_beyond_its_lease_runs_and_writes_nothing_more(harness: Harness) -> None:
    runs: list[str] = []
    store, runtime = harness.acme, harness.runtime({"bot": lambda run: runs.append(run.effect_id)})
    add_subscription(store, subscription("s"))
    append(store, runtime, "a")

    def long_after() -> None:
        harness.advance(runtime.limits.effect_lease + timedelta(seconds=1))
        run_whole(store, runtime)

    stalls = FaultyStore(harness.store, Fault("effects.claim_due", When.AFTER, error=None, then=long_after))
    _, worked = run_turn(stalls.tenant(ACME), runtime)
    assert runs == ["acme|a|s"]
    assert worked.settled == 0
    (row,) = rows_of(harness, ACME).values()
    assert (row["outcome"], row["claims"], row["attempts"]) == ("delivered", 2, 1)


@pytest.mark.promise("E15")
def test_an_effect_left_by_a_truncated_batch_runs_under_the_subscription_that_it_matched(
    mongo_harness: MongoHarness,
) -> None:
    """Beside `b`, which is refused, the row of `c` was made; the batch that is decided again ends before both."""
    runs: list[str] = []
    store = mongo_harness.acme
    runtime = mongo_harness.runtime({"bot": lambda run: runs.append(run.effect_id)})
    for name in "abc":
        add_subscription(store, subscription(name, types=(f"type-{name}",)))
    for name in "abc":
        append(store, runtime, name, type=f"type-{name}")
    with mongo_harness.rows_must({"event_id": {"$ne": "b"}}):
        run_turn(store, runtime)
    assert sorted(runs) == ["acme|a|a", "acme|c|c"]
    assert {row["outcome"] for row in mongo_harness.raw("trigger_effects")} == {"delivered"}
    assert cursor_of(mongo_harness, ACME) == 1


def test_what_a_bot_does_to_its_arguments_is_seen_by_no_later_turn(harness: Harness) -> None:
    seen: list[list[str]] = []

    def bot(_run: object, names: list[str]) -> None:
        seen.append(list(names))
        names.append("another")

    store, runtime = harness.acme, harness.runtime({"bot": bot})
    add_subscription(store, subscription("s", vars={"names": ["first"]}))
    for event_id in "ab":
        append(store, runtime, event_id)
        run_turn(store, runtime)
    assert seen == [["first"], ["first"]]


@pytest.mark.promise("E34")
def test_a_delayed_turn_reads_the_subscription_again(harness: Harness) -> None:
    runs: list[str] = []
    store, runtime = harness.acme, harness.runtime({"bot": lambda run: runs.append(run.effect_id)})
    add_subscription(store, subscription("s"))
    append(store, runtime, "a")

    def slow() -> None:
        store.part(MongoSubscriptions).set_enabled("s", enabled=False)
        harness.advance(runtime.limits.slice_time)

    held_up = FaultyStore(harness.store, Fault("progress.commit", When.AFTER, error=None, then=slow))
    run_turn(held_up.tenant(ACME), runtime)
    assert runs == []
    assert rows_of(harness, ACME)["a|s"]["outcome"] == "subscription_disabled"


@pytest.mark.promise("E41", "C05")
def test_a_turn_of_a_worker_that_stops_claims_nothing(harness: Harness) -> None:
    store, runtime = harness.acme, harness.runtime(BOT)
    add_subscription(store, subscription("s"))
    append(store, runtime, "a")
    forbidden = Fault("effects.claim_due", When.BEFORE, error=None, then=lambda: pytest.fail("it claimed"))
    _, worked = run_turn(FaultyStore(harness.store, forbidden).tenant(ACME), replace(runtime, stopping=lambda: True))
    assert worked.claimed == 0
    assert [(row["state"], row["claims"]) for row in rows_of(harness, ACME).values()] == [("pending", 0)]


@pytest.mark.promise("E31")
def test_a_turn_with_a_slow_cursor_read_records_no_run_end_later_than_the_server_time(harness: Harness) -> None:
    store, runtime = harness.acme, harness.runtime(BOT)
    add_subscription(store, subscription("s"))
    append(store, runtime, "a")

    def pass_time() -> None:
        harness.advance(timedelta(seconds=5))

    slow = FaultyStore(harness.store, Fault("progress.load", When.BEFORE, error=None, then=pass_time))
    run_turn(slow.tenant(ACME), runtime)
    (row,), (run,) = harness.raw("trigger_effects"), harness.raw("runs")
    assert row["created_at"] <= run["started_at"] <= run["finished_at"] <= row["done_at"]
