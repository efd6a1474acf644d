"""How many MongoDB commands an effect costs: a number that is exact on any machine."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import pytest

from outbox_core.drain.tenant import Step, drain_tenant
from outbox_core.execution.slice import run_slice
from outbox_core.subscriptions import add_subscription
from outbox_core.worker.shared_turn import run_shared_turn
from outbox_core.worker.turn import run_turn
from tests.harness.examples import subscription
from tests.simulation.play import append, drain, run_whole

if TYPE_CHECKING:
    from tests.harness.on_mongo import MongoHarness


def test_a_lone_effect_costs_two_commands_to_append_and_eight_to_drain_and_run(counting_harness: MongoHarness) -> None:
    store, runtime = counting_harness.acme, counting_harness.runtime({"bot": lambda run: None})  # noqa: ARG005
    add_subscription(store, subscription("s"))
    append(store, runtime, "first")
    run_turn(store, runtime)
    counts = [counting_harness.sent()]
    append(store, runtime, "lone")
    counts.append(counting_harness.sent())
    run_turn(store, runtime, counting_harness.hints.sent[-1][2])
    counts.append(counting_harness.sent())
    assert [after - before for before, after in pairwise(counts)] == [2, 8]
    assert counting_harness.acme.effects.counts() == {"done:delivered": 2}


def test_by_ticks_alone_a_lone_effect_costs_seven_to_drain_and_eight_to_run(counting_harness: MongoHarness) -> None:
    store, runtime = counting_harness.acme, counting_harness.runtime({"bot": lambda run: None})  # noqa: ARG005
    add_subscription(store, subscription("s"))
    append(store, runtime, "first")
    drain(store, runtime)
    run_whole(store, runtime)
    append(store, runtime, "lone")
    counts = [counting_harness.sent()]
    drain_tenant(store, runtime)
    counts.append(counting_harness.sent())
    run_slice(store, runtime, counting_harness.hints.sent[-1][2])
    counts.append(counting_harness.sent())
    assert [after - before for before, after in pairwise(counts)] == [7, 8]
    assert counting_harness.acme.effects.counts() == {"done:delivered": 2}


def test_two_thousand_effects_in_full_batches_cost_a_twentieth_of_a_command_each(
    counting_harness: MongoHarness,
) -> None:
    store, runtime = counting_harness.acme, counting_harness.runtime({"bot": lambda run: None})  # noqa: ARG005
    add_subscription(store, subscription("s"))
    append(store, runtime, "first")
    run_turn(store, runtime)
    before = counting_harness.sent()
    append(store, runtime, *(f"e{number}" for number in range(1_000)))
    append(store, runtime, *(f"f{number}" for number in range(1_000)))
    token, turns = None, 0
    while (report := run_turn(store, runtime, token)) is not None:
        turns += 1
        if report.drained.step is Step.CAUGHT_UP:
            break
        token = counting_harness.hints.sent[-1][2]
    spent = counting_harness.sent() - before
    assert turns == 11
    assert spent / 2_000 <= 0.05
    assert counting_harness.acme.effects.counts() == {"done:delivered": 2_001}


@pytest.mark.parametrize("count", [1, 32])
def test_a_shared_turn_costs_six_commands_for_any_number_of_tenants(counting_harness, count):
    tenants = [f"t{number}" for number in range(count)]
    runtime = counting_harness.runtime({"bot": lambda _: None}, adaptive=True)
    for tenant in tenants:
        store = counting_harness.store.tenant(tenant)
        add_subscription(store, subscription("s", tenant=tenant))
        append(store, runtime, "first")
        run_turn(store, runtime)
        append(store, runtime, "second")
    before = counting_harness.sent()
    run_shared_turn(counting_harness.store, runtime, tenants)
    assert counting_harness.sent() - before == 6
    assert len(counting_harness.raw("trigger_effects", state="done")) == 2 * count
