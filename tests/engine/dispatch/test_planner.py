"""Queues, shared claims and their cost."""

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.dispatch.capacity import ClaimSize
from outbox_core.engine.dispatch.claimer import Claimer
from outbox_core.engine.dispatch.messages import Found, RunEnded
from outbox_core.engine.dispatch.peers import Peers
from outbox_core.engine.dispatch.poller import Poller, Standby
from outbox_core.engine.limits.controls import Controls
from outbox_core.engine.model.effect import DueEffect, NewTask
from outbox_core.engine.model.flow import NO_FLOW
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.outcomes import Delivered
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.run.jobs import run_effect
from outbox_core.engine.run.pool import Duties
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.engine.settle.settler import Settler
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.tasks.sending.storing import enqueue_tasks
from tests.stores.profiling import profiled

LEASE = timedelta(minutes=1)
TASK = SimpleNamespace(flow=NO_FLOW, keep=DONE_TTL, transactional=False, run=lambda _: Delivered())


def call(tenant, task_id="t", **options):
    return NewTask(tenant_id=tenant, task_id=task_id, bot_id="task", message="{}", **options)


def runtime_of(harness):
    return replace(harness.runtime(), tasks={"task": TASK})


class Worker:
    """The dispatcher's claims, made one at a time for a pool that finishes each job at once."""

    def __init__(self, harness, size, queues=("",), *, in_order=False):
        self.store, self.runtime = harness.store, replace(runtime_of(harness), limits=harness.limits)
        self.held = HeldJobs(self.store.tenant, self.runtime, lambda tenants: self.store.group(tenants).effects)
        self.jobs = []
        duties = Duties(queues, in_order)
        pool = SimpleNamespace(
            duties=lambda: duties, is_stopping=lambda: False, is_idle=lambda: False, submit=self._submit
        )
        pool.share = pool.spare = lambda: size
        finder = SimpleNamespace(now=harness.now)
        peers = Peers(self.runtime.worker)
        standby = Standby(self.runtime.clock, pool, peers, Mock())
        poller = Poller(self.store, None, self.runtime, pool, peers, standby)
        settler = Settler(self.held, self.runtime, pool)
        self.claimer = Claimer(self.store, finder, self.runtime, self.held, pool, peers, Mock(), poller, settler)

    def _submit(self, jobs, *, first):
        at = 0 if first else len(self.jobs)
        self.jobs[at:at] = jobs

    def work(self):
        """Run everything that was announced, and return the effects in the order of their starts."""
        started = []
        while self.claimer.planner.has_due:
            self.claimer.step()
            for job in self.jobs:
                assert self.held.start(job)
                self.held.finish(job, run_effect(self.store.tenant, self.runtime, job))
                started.append(job.effect)
            self.jobs.clear()
            self.held.write_outcomes()
        return started


@pytest.mark.promise("L21", "O09")
def test_a_shared_claim_skips_paused_and_unnamed_tenants(harness):
    tenants, worker = ["a", "b", "bot-paused", "paused", "unnamed"], Worker(harness, 8)
    enqueue_tasks(harness.store, worker.runtime, [call(tenant) for tenant in tenants])
    for scope in (Scope(PauseKind.TENANT, "paused"), Scope(PauseKind.BOT, "bot-paused", "task")):
        harness.store.part(MongoPauses).pause(scope, OperatorRequest(by="me", why="test", operation="o"))
    worker.claimer.planner._due.add("", tenants[:-1])
    worker.work()
    states = [harness.row(f"{tenant}|#task|t")["state"] for tenant in tenants]
    assert states == ["done", "done", "paused", "pending", "pending"]


@pytest.mark.promise("E42")
def test_an_older_backlog_delays_another_tenant_by_one_claim(harness):
    worker = Worker(harness, 4)
    enqueue_tasks(harness.store, worker.runtime, [call("busy", f"t{number}") for number in range(40)])
    harness.advance(timedelta(seconds=1))
    enqueue_tasks(harness.store, worker.runtime, [call("quiet")])
    worker.claimer.planner._due.add("", ["busy", "quiet"])
    tenants = [effect.tenant_id for effect in worker.work()]
    assert (tenants.index("quiet"), len(tenants)) == (4, 41)


def worker_with_waiting_backlog(harness, **options):
    """Return a worker that has claimed quick jobs of the tenant `busy` ahead, and wants no more."""
    worker = Worker(harness, 2, queues=("", "mail"), **options)
    enqueue_tasks(harness.store, worker.runtime, [call("busy", f"t{number}") for number in range(60)])
    worker.claimer.planner._due.add("", ["busy"])
    worker.claimer.step()
    for _ in range(5):
        worker.claimer.post(RunEnded(0.001, ""))
    worker.claimer.step()
    assert len(worker.jobs) > 2
    assert worker.claimer.planner._capacity.wanted() == 0
    return worker


def announce(worker, task, *, has_id=True):
    enqueue_tasks(worker.store, worker.runtime, [task])
    effect_id = f"{task.tenant_id}|#task|{task.task_id}"
    worker.claimer.post(
        DueEffect(task.tenant_id, task.queue, 0.0, effect_id) if has_id else Found(task.queue, [task.tenant_id])
    )
    worker.claimer.step()


@pytest.mark.promise("E58")
@pytest.mark.parametrize("has_id", [True, False])
@pytest.mark.parametrize(("tenant", "queue"), [("quiet", ""), ("busy", "mail")])
def test_a_new_task_starts_before_the_waiting_jobs_of_a_backlog(harness, tenant, queue, has_id):
    worker = worker_with_waiting_backlog(harness)
    for task_id in ("new", "next"):
        announce(worker, call(tenant, task_id, queue=queue), has_id=has_id)
        job = worker.jobs.pop(0)
        assert job.effect.event_id == task_id
        assert worker.held.start(job)


@pytest.mark.parametrize(("tenant", "queue", "in_order"), [("busy", "", False), ("quiet", "mail", True)])
def test_a_new_task_overtakes_neither_its_own_backlog_nor_an_earlier_queue(harness, tenant, queue, in_order):
    worker = worker_with_waiting_backlog(harness, in_order=in_order)
    announce(worker, call(tenant, "new", queue=queue))
    assert "new" not in [job.effect.event_id for job in worker.jobs]
    assert "new" in [effect.event_id for effect in worker.work()]


@pytest.mark.promise("E58")
def test_a_stream_of_new_tasks_does_not_stop_a_backlog(harness):
    worker = worker_with_waiting_backlog(harness)
    for number in range(40):
        announce(worker, call(f"quiet{number}"))
    assert sum(job.effect.tenant_id != "busy" for job in worker.jobs) == 30


@pytest.mark.promise("E58")
@pytest.mark.parametrize(
    ("distance_s", "effect_s", "other_work_ago_s", "sizes"),
    [(0.005, 0.01, 0, range(8, 17)), (0.005, 0.01, 6, [200]), (0.3, 0.0001, 0, [200])],
    ids=["overloaded", "no other work", "distant"],
)
def test_a_backlogs_claims_are_small_only_if_other_work_waits_for_them(distance_s, effect_s, other_work_ago_s, sizes):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    size = ClaimSize(clock, 200)
    size.note_other_work()
    clock.monotonic = lambda: other_work_ago_s
    size.note_claim(1, distance_s)
    for _ in range(30):
        claimed = size.limit(4)
        size.note_claim(claimed, distance_s + claimed * effect_s)
    assert size.limit(4) in sizes


@pytest.mark.parametrize(("in_order", "expected"), [(True, "hhhlll"), (False, "lhlhlh")])
def test_only_consumed_queues_are_claimed_in_the_workers_order(harness, in_order, expected):
    worker = Worker(harness, 1, queues=("high", "low"), in_order=in_order)
    for queue in ("other", "low", "high"):
        enqueue_tasks(harness.store, worker.runtime, [call("acme", f"{queue}{n}", queue=queue) for n in range(3)])
        worker.claimer.planner._due.add(queue, ["acme"])
    assert "".join(effect.queue.name[0] for effect in worker.work()) == expected


def test_a_call_is_one_command_and_many_tenants_share_five(counting_harness):
    harness, runtime = counting_harness, runtime_of(counting_harness)
    tenants = [f"t{number}" for number in range(32)]
    for tenant in tenants:
        enqueue_tasks(harness.store, runtime, [call(tenant)])
    assert harness.sent() == 32 + 1  # And one reading of the server's clock.
    worker = Worker(harness, 32)
    worker.runtime.controls.update(Controls(), harness.store.maintenance.estimated_now())  # As its first poll does.
    worker.claimer.planner._due.add("", tenants)
    worker.work()
    assert harness.sent() == 33 + 5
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
