"""Queues, shared claims and their cost."""

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from outbox_core.domain.dead_letter import OperatorRequest
from outbox_core.domain.effect import Delivered
from outbox_core.domain.flow import NO_FLOW
from outbox_core.domain.pause import Paused, Scope
from outbox_core.domain.task import NewTask
from outbox_core.events.enqueue import enqueue_tasks
from outbox_core.execution.slice import run_slice
from outbox_core.ports.slots import Lane
from outbox_core.worker.shared_slice import run_shared_slice
from outbox_core.worker.ticks import dispatch_slices
from tests.integration.test_query_plans import profiled

LEASE = timedelta(minutes=1)


def call(tenant, task_id="t", **options):
    return NewTask(tenant_id=tenant, task_id=task_id, bot_id="task", message="{}", **options)


def runtime_of(harness):
    return replace(harness.runtime(), tasks={"task": SimpleNamespace(flow=NO_FLOW, run=lambda _: Delivered())})


@pytest.mark.promise("L21", "O09", "E42")
def test_a_shared_slice_skips_paused_backlogged_and_unnamed_tenants(harness):
    tenants, runtime = ["a", "b", "bot-paused", "full", "paused", "unnamed"], runtime_of(harness)
    enqueue_tasks(harness.store, runtime, [call(tenant) for tenant in tenants])
    for scope in (Scope(Paused.TENANT, "paused"), Scope(Paused.BOT, "bot-paused", "task")):
        harness.store.pauses.pause(scope, OperatorRequest(by="me", why="test", operation="o"))
    while harness.store.tenant("full").slots.take(Lane.SLICE, LEASE):
        pass
    run_shared_slice(harness.store, runtime, tenants[:-1])
    for _, tenant, token in list(harness.hints.sent):
        run_slice(harness.store.tenant(tenant), runtime, token)
    states = [harness.row(f"{tenant}|#task|t")["state"] for tenant in tenants]
    assert states == ["done", "done", "paused", "pending", "pending", "pending"]


def test_a_queue_without_workers_uses_only_its_own_slots(harness):
    runtime, sent = runtime_of(harness), []
    harness.acme.effects.enqueue([call("acme", queue="$no.workers"), call("acme", "later", queue="q", due=99 * LEASE)])
    harness.hints.tasks = lambda _tenant, queue, *_: sent.append(queue) or True
    for _ in range(5):
        harness.advance(runtime.limits.sweep_tick * 0.81)
        dispatch_slices(harness.store, runtime)
        assert run_slice(harness.acme, runtime, harness.hints.sent.pop()[2]).claimed == 0
    assert sent == ["$no.workers"] * 4


def test_a_call_is_one_command_and_many_tenants_share_six(counting_harness):
    harness, runtime = counting_harness, runtime_of(counting_harness)
    tenants = [f"t{number}" for number in range(32)]
    for tenant in tenants:
        enqueue_tasks(harness.store, runtime, [call(tenant)])
    assert harness.sent() == 32 + 1  # And one reading of the server's clock.
    run_shared_slice(harness.store, runtime, tenants)
    assert harness.sent() == 33 + 6
    assert len(harness.raw("trigger_effects", state="done")) == 32


def test_claims_and_sweeps_do_not_scan_other_queues_or_future_tasks(mongo_harness):
    effects, maintenance, found = mongo_harness.acme.effects, mongo_harness.store.maintenance, []
    effects.enqueue([call("acme", f"q{number}", queue="slow", rank=number % 3) for number in range(1_000)])
    effects.enqueue([call("acme", f"f{number}", due=LEASE * (9 + number), rank=-1) for number in range(1_000)])
    effects.enqueue([call("acme")])
    with profiled(mongo_harness.database, found):
        assert len(effects.claim_due(10, worker="w", lease=LEASE).effects) == 1
        assert maintenance.due_queues() == {"slow": ["acme"]}
        assert maintenance.unfinished_tenants() == maintenance.tenants("", 9) == ["acme"]
    assert [one["command"] for one in found if one.get("keysExamined", 0) > 20] == []
