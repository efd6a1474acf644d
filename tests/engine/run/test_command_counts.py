"""How many MongoDB commands an effect costs: a number that is exact on any machine."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING

import pytest
from celery import Celery

from outbox_core import DurableTask, Match, install
from outbox_core.engine.run.jobs import accept_claim, run_effect
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.events.append import append_events, new_event
from outbox_core.events.store.codec import new_cursor
from outbox_core.settings import Settings
from outbox_core.subscriptions.declaring import SubscriptionSync
from outbox_core.subscriptions.drain import drain_group, drain_tenant
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.examples import subscription
from tests.simulation.play import append, drain, drain_whole, run_whole

if TYPE_CHECKING:
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.on_mongo import MongoHarness

pytestmark = pytest.mark.quick


def work_as_a_worker(harness: MongoHarness, runtime: Runtime, tenants: list[str]) -> list[int]:
    """Drain, claim, and run and settle with a worker's shared commands. Returns the commands that each step sent."""
    store, counts = harness.store, [harness.sent()]
    drain_group(store, runtime, tenants)
    counts.append(harness.sent())
    group = store.group(tenants)
    held = HeldJobs(store.tenant, runtime, lambda tenant_ids: store.group(tenant_ids).effects)
    pauses = group.pauses()
    lease = runtime.limits.effect_lease
    claim = group.effects.claim_due(200, worker=runtime.worker, lease=lease, default_queue=runtime.default_queue)
    jobs = accept_claim(store.tenant, runtime, held, claim, pauses, group)
    counts.append(harness.sent())
    for job in jobs:
        assert held.start(job)
        held.finish(job, run_effect(store.tenant, runtime, job))
    held.write_outcomes()
    counts.append(harness.sent())
    return [after - before for before, after in pairwise(counts)]


def test_the_commands_to_append_drain_and_run_a_lone_effect(counting_harness: MongoHarness) -> None:
    store, runtime = counting_harness.acme, counting_harness.runtime({"bot": lambda run: None})  # noqa: ARG005
    add_subscription(store, subscription("s"))
    append(store, runtime, "first")
    drain(store, runtime)
    run_whole(store, runtime)
    counts = [counting_harness.sent()]
    append(store, runtime, "lone")
    counts.append(counting_harness.sent())
    drain_tenant(store, runtime)
    counts.append(counting_harness.sent())
    run_slice(store, runtime)
    counts.append(counting_harness.sent())
    assert [after - before for before, after in pairwise(counts)] == [2, 6, 8]
    assert counting_harness.acme.part(MongoAdministeredEffects).counts() == {"done:delivered": 2}


@pytest.mark.long
def test_two_thousand_effects_in_full_batches_cost_a_small_fraction_of_a_command_each(
    counting_harness: MongoHarness,
) -> None:
    store, runtime = counting_harness.acme, counting_harness.runtime({"bot": lambda run: None})  # noqa: ARG005
    add_subscription(store, subscription("s"))
    append(store, runtime, "first")
    drain_tenant(store, runtime)
    run_slice(store, runtime)
    before = counting_harness.sent()
    append(store, runtime, *(f"e{number}" for number in range(1_000)))
    append(store, runtime, *(f"f{number}" for number in range(1_000)))
    drain_whole(store, runtime)
    run_whole(store, runtime)
    assert (counting_harness.sent() - before) / 2_000 <= 0.075
    assert counting_harness.acme.part(MongoAdministeredEffects).counts() == {"done:delivered": 2_001}


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 32])
def test_the_commands_that_a_worker_sends_for_a_group_of_tenants(counting_harness, count):
    tenants = [f"t{number}" for number in range(count)]
    runtime = counting_harness.runtime({"bot": lambda _: None})
    for tenant in tenants:
        store = counting_harness.store.tenant(tenant)
        add_subscription(store, subscription("s", tenant=tenant))
        append(store, runtime, "first")
        drain_tenant(store, runtime)
        run_slice(store, runtime)
        append(store, runtime, "second")
    drained, claimed, settled = work_as_a_worker(counting_harness, runtime, tenants)
    assert (drained, settled) == (4, 2)
    assert claimed == (4 if count == 1 else 5)
    assert len(counting_harness.raw("trigger_effects", state="done")) == 2 * count


@pytest.mark.promise("E54")
def test_declared_subscriptions_cost_no_more_commands_with_5000_tenants_than_with_one(counting_harness):
    def receive(_event):
        pass

    app = Celery("counts", task_cls=DurableTask, set_as_current=False)
    for number in range(20):
        app.task(receive, name=f"task{number}", on=Match(types=[f"type{number}"]), shared=False)
    runtime = replace(
        counting_harness.runtime({}), tasks=install(app, Settings(mongo_url="mongodb://127.0.0.1:1")).tasks
    )
    store = counting_harness.store
    sync = SubscriptionSync(store, runtime)

    def cost(tenant):
        before = counting_harness.sent()
        sync.sync()
        append_events(store.tenant(tenant), runtime, [new_event(runtime.entropy, type="type7")])
        work_as_a_worker(counting_harness, runtime, [tenant])
        sent = counting_harness.sent() - before
        assert store.database.trigger_effects.delete_many({"bot_id": "task7", "kind": "task"}).deleted_count == 1
        return sent

    with closing(app.outbox):
        cost("t0")
        with_one = cost("t0")
        store.database.trigger_cursors.insert_many(new_cursor(f"t{number}") for number in range(1, 5_000))
        assert cost("t4999") <= with_one
