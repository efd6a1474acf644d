"""Rows of a paused rule in each hand that could take them: a turn's, a slice's, a one-shot's, a hung bot's."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.boards.store.boards import MongoCards
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.run.slice import run_slice
from outbox_core.errors import TransientError
from outbox_core.observers.cards import Card
from outbox_core.operations.upkeep.ticks import dispatch_slices, repair_undrained
from outbox_core.subscriptions.pausing import pause_work, resume_work
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import materialize, said, subscription
from tests.harness.faults import with_calls
from tests.simulation.play import append, drain_whole, run_turn, run_whole

if TYPE_CHECKING:
    from outbox_core.subscriptions.bots import Run
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Harness

pytestmark = pytest.mark.promise("O09")

RULE = Scope(PauseKind.SUBSCRIPTION, ACME, "s")


def hold(harness: Harness, runtime: Runtime) -> None:
    assert pause_work(harness.store, runtime, RULE, said())


def go_on(harness: Harness, runtime: Runtime) -> int:
    resumed = resume_work(harness.store, runtime, RULE, said())
    assert resumed.changed
    return resumed.rows


def labels(harness: Harness) -> tuple[str, ...]:
    return harness.acme.part(MongoCards).get("c1").labels


def armed(harness: Harness) -> None:
    """Put an event of a card with the label that a one-shot takes off."""
    rule = subscription("s", sources=("board",), labels=("go",), consume_labels=("go",))
    add_subscription(harness.acme, rule)
    with harness.acme.transactions.begin() as transaction:
        harness.acme.part(MongoCards).put(Card(tenant_id=ACME, card_id="c1", labels=("go", "keep")), transaction)
        transaction.commit()
    append(harness.acme, harness.runtime(), "e1", source="board", subject="c1", labels=("go", "keep"))


def test_a_turn_makes_the_effects_of_a_paused_subscription_and_runs_the_others(harness: Harness) -> None:
    ran: list[str] = []
    runtime = harness.runtime({"bot": lambda run: ran.append(run.effect_id)})
    add_subscription(harness.acme, subscription("s"))
    add_subscription(harness.acme, subscription("t"))
    hold(harness, runtime)
    append(harness.acme, runtime, "e1")
    assert run_turn(harness.acme, runtime) is not None
    assert ran == ["acme|e1|t"]
    assert harness.row("acme|e1|s")["state"] == "paused"
    assert go_on(harness, runtime) == 1
    run_whole(harness.acme, runtime)
    assert ran == ["acme|e1|t", "acme|e1|s"]


def test_a_pause_holds_the_effects_of_a_claimed_batch_that_are_not_yet_read_and_the_rest_finish(
    harness: Harness,
) -> None:
    """The first row of the batch runs, and pauses its own rule: the rules of this claim were read before."""
    ran: list[str] = []

    def first_holds(run: Run) -> None:
        if not ran:
            hold(harness, runtime)
        ran.append(run.effect_id)

    runtime = harness.runtime({"bot": first_holds}, claim_batch=2)
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, *(f"e{number}" for number in range(6)))
    drain_whole(harness.acme, runtime)
    run_whole(harness.acme, runtime)
    assert ran
    assert len(ran) <= 2
    counts = harness.acme.part(MongoAdministeredEffects).counts()
    assert counts["paused"] == 6 - len(ran)
    assert {row["attempts"] for row in harness.raw("trigger_effects", state="paused")} == {0}
    go_on(harness, runtime)
    for _ in range(6):
        run_slice(harness.acme, runtime)
    assert sorted(ran) == [f"acme|e{number}|s" for number in range(6)]


def test_a_one_shot_keeps_its_label_while_its_subscription_is_paused(harness: Harness) -> None:
    ran: list[str] = []
    runtime = harness.runtime({"bot": lambda run: ran.append(run.effect_id)})
    armed(harness)
    drain_whole(harness.acme, runtime)
    hold(harness, runtime)
    run_whole(harness.acme, runtime)
    assert (labels(harness), ran) == (("go", "keep"), [])
    go_on(harness, runtime)
    run_whole(harness.acme, runtime)
    assert (labels(harness), ran) == (("keep",), ["acme|e1|s"])


def test_a_launch_whose_label_was_spent_before_the_pause_is_not_lost_by_it(harness: Harness) -> None:
    ran: list[str] = []

    def fails_first(run: Run) -> None:
        ran.append(run.effect_id)
        if len(ran) == 1:
            raise TransientError("not yet")

    runtime = harness.runtime({"bot": fails_first})
    armed(harness)
    drain_whole(harness.acme, runtime)
    run_whole(harness.acme, runtime)
    assert (labels(harness), len(ran)) == (("keep",), 1)
    hold(harness, runtime)
    harness.advance(timedelta(minutes=1))
    run_whole(harness.acme, runtime)
    row = harness.row("acme|e1|s")
    assert (row["state"], row["attempts"], len(ran)) == ("paused", 1, 1)
    go_on(harness, runtime)
    run_whole(harness.acme, runtime)
    assert harness.row("acme|e1|s")["outcome"] == "delivered"
    assert len(ran) == 2


def test_an_effect_paused_by_a_slice_after_the_resume_is_resumed_by_the_sweep(harness: Harness) -> None:
    ran: list[str] = []
    runtime = harness.runtime({"bot": lambda run: ran.append(run.effect_id)})
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, "e1")
    drain_whole(harness.acme, runtime)
    hold(harness, runtime)
    settle = harness.acme.effects.settle_claims

    def lifted_before(*args: object, **options: object) -> object:
        go_on(harness, runtime)
        return settle(*args, **options)

    run_slice(with_calls(harness.acme, "effects", settle_claims=lifted_before), runtime)
    assert (harness.row("acme|e1|s")["state"], ran) == ("paused", [])
    harness.advance(runtime.limits.sweep_tick * 2)
    dispatch_slices(harness.store, runtime)
    run_whole(harness.acme, runtime)
    assert ran == ["acme|e1|s"]


def test_a_subscription_that_is_removed_while_it_is_paused_and_made_again_is_still_paused(harness: Harness) -> None:
    ran: list[str] = []
    runtime = harness.runtime({"bot": lambda run: ran.append(run.effect_id)})
    add_subscription(harness.acme, subscription("s"))
    hold(harness, runtime)
    assert harness.acme.part(MongoSubscriptions).remove("s")
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, "e1")
    drain_whole(harness.acme, runtime)
    run_whole(harness.acme, runtime)
    assert (harness.row("acme|e1|s")["state"], ran) == ("paused", [])
    assert go_on(harness, runtime) == 1
    run_whole(harness.acme, runtime)
    assert ran == ["acme|e1|s"]


def all_ticks(harness: Harness, runtime: Runtime) -> None:
    """Let a sweep and a repair come, and run what is due then."""
    harness.advance(runtime.limits.repair_tick)
    dispatch_slices(harness.store, runtime)
    repair_undrained(harness.store, runtime)
    run_whole(harness.acme, runtime)


@pytest.mark.parametrize("scope", [RULE, Scope(PauseKind.BOT, ACME, "bot"), Scope(PauseKind.BOT, "", "bot")], ids=str)
def test_a_paused_subscription_may_be_replaced_and_its_effects_are_kept_meanwhile(
    harness: Harness, scope: Scope
) -> None:
    """A rule is mended by removing it and making it anew; one row waits already, the other is met by a slice."""
    ran: list[str] = []
    runtime = harness.runtime({"bot": lambda run, **_: ran.append(run.effect_id)})
    add_subscription(harness.acme, subscription("s"))
    # A pause that was lifted a moment ago has the sweep look for rows.
    for call in (pause_work, resume_work):
        call(harness.store, runtime, scope, said())
    append(harness.acme, runtime, "e1")
    drain_whole(harness.acme, runtime)
    assert pause_work(harness.store, runtime, scope, said("a typo in its template"))
    append(harness.acme, runtime, "e2")
    drain_whole(harness.acme, runtime)
    assert harness.acme.part(MongoSubscriptions).remove("s")
    all_ticks(harness, runtime)
    assert (harness.acme.part(MongoAdministeredEffects).counts(), ran) == ({"paused": 2}, [])
    add_subscription(harness.acme, subscription("s", vars={"template": "mended"}))
    all_ticks(harness, runtime)
    assert (harness.acme.part(MongoAdministeredEffects).counts(), ran) == ({"paused": 2}, [])
    assert resume_work(harness.store, runtime, scope, said()).rows == 2
    run_whole(harness.acme, runtime)
    assert sorted(ran) == ["acme|e1|s", "acme|e2|s"]


def test_paused_effects_are_dropped_on_resume_if_their_subscription_was_removed(harness: Harness) -> None:
    ran: list[str] = []
    runtime = harness.runtime({"bot": lambda run: ran.append(run.effect_id)})
    add_subscription(harness.acme, subscription("s"))
    hold(harness, runtime)
    append(harness.acme, runtime, "e1")
    drain_whole(harness.acme, runtime)
    harness.acme.part(MongoSubscriptions).remove("s")
    all_ticks(harness, runtime)
    assert harness.row("acme|e1|s")["state"] == "paused"
    assert go_on(harness, runtime) == 1
    run_whole(harness.acme, runtime)
    row = harness.row("acme|e1|s")
    assert (row["state"], row["outcome"], ran) == ("done", "subscription_not_found", [])


def test_due_effects_of_a_paused_subscription_do_not_block_another(harness: Harness) -> None:
    """A thousand rows of a slow bot, which are claimed one by one, are older than the row of another rule."""
    ran: list[str] = []
    runtime = harness.runtime({"bot": lambda run: ran.append(run.effect_id)}, claim_batch=1)
    for sub_id, bot_id in (("s", "slow"), ("t", "bot")):
        add_subscription(harness.acme, subscription(sub_id, bot_id=bot_id))
    materialize(harness.acme, 1_000, now=harness.now() - timedelta(minutes=1), first=100, sub_id="s", bot_id="slow")
    append(harness.acme, runtime, "e1")
    drain_whole(harness.acme, runtime)
    hold(harness, runtime)
    claims = 0
    while not ran:
        report = run_slice(harness.acme, runtime)
        assert report is not None
        claims += report.claimed
    assert (claims <= 4, ran) == (True, ["acme|e1|t"])
    run_whole(harness.acme, runtime)
    assert harness.acme.part(MongoAdministeredEffects).counts() == {"done:delivered": 1, "paused": 1_001}
