"""Outcomes and releases that meet a lock or are large, on both stores. Nothing happens in the background."""

import time
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

import pytest

from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.job import Result
from outbox_core.engine.model.outcomes import Delivered, Failed, Retried
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.work_kind import WorkKind
from outbox_core.engine.run.jobs import new_job
from outbox_core.engine.settle import unwritten
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.engine.store import claiming
from outbox_core.engine.workflows.chord_writes import Part
from outbox_core.engine.workflows.chords import check_call
from outbox_core.errors import WriteConflictError
from tests.harness.base import ACME, OTHER
from tests.harness.faults import Fault, FaultyStore, When

LEASE = timedelta(seconds=30)
LARGE = "x" * 900_000


def call(task_id, name="task", tenant_id=ACME, **fields):
    return NewTask(tenant_id=tenant_id, task_id=task_id, bot_id=name, **{"message": "{}", **fields})


class Worker:
    def __init__(self, harness, *faults, **limits):
        self.harness = harness
        self.runtime = harness.runtime({}, effect_lease=LEASE, **limits)
        self.store = store = FaultyStore(harness.store, *faults)
        self.held = HeldJobs(store.tenant, self.runtime, lambda tenant_ids: store.group(tenant_ids).effects)

    def claim(self, count, name="task", tenant_id=ACME):
        effects = self.harness.store.tenant(tenant_id).effects
        effects.enqueue([call(f"{name}-{number}", name, tenant_id) for number in range(count)])
        claim = effects.claim_due(count, worker=self.runtime.worker, lease=LEASE)
        jobs = [new_job(self.runtime, claim, effect) for effect in claim.effects]
        self.held.add(jobs)
        return jobs

    def finish(self, jobs, result_of=lambda _: Result(Delivered())):
        for job in jobs:
            assert self.held.start(job)
            self.held.finish(job, result_of(job))
        return jobs

    def states(self, jobs):
        return [self.harness.row(job.effect.effect_id)["state"] for job in jobs]


def then_ordered(job):
    return Result(Delivered(), [call(f"after-{job.effect.event_id}", "ordered", key=OrderingKey("key"))])


@contextmanager
def key_held(harness):
    with harness.acme.transactions.begin() as transaction:
        harness.acme.effects.enqueue([call("sent", "ordered", key=OrderingKey("key"))], transaction)
        yield


@contextmanager
def locked(harness, job):
    with harness.acme.transactions.begin() as transaction:
        harness.acme.effects.mark_consumed(transaction, job.claim, job.effect.effect_id)
        yield


@pytest.mark.promise("E59")
def test_outcomes_that_wait_for_a_key_cost_few_transactions_and_delay_no_other(harness):
    worker = Worker(harness)
    with key_held(harness):
        stuck = worker.finish(worker.claim(30), then_ordered)
        bystanders = worker.finish(worker.claim(1, "other"), lambda _: Result(Delivered(), [call("next")]))
        worker.held.outcomes.write_groups()
        assert worker.states([*bystanders, *stuck]) == ["done"] + ["claimed"] * 30
        assert worker.store.calls.count("transactions.begin") == 4
    worker.held.write_outcomes()
    assert set(worker.states(stuck)) == {"done"}
    assert len(harness.raw("trigger_effects", bot_id="ordered")) == 30


@pytest.mark.promise("E59")
@pytest.mark.parametrize("write", ["outcome", "release"])
def test_a_locked_effect_delays_the_others_of_its_write_only_once(harness, write):
    worker = Worker(harness)
    jobs = worker.claim(8)
    if write == "outcome":
        worker.finish(jobs)
    worker.held.give_up_waiting()
    target = "done" if write == "outcome" else "pending"
    with locked(harness, jobs[2]):
        started_at = time.monotonic()
        for _ in range(10):
            with pytest.raises(WriteConflictError):
                worker.held.flush()
        assert time.monotonic() - started_at < 8  # One write that waited for the lock would take 10 s.
        assert worker.states(jobs) == [target] * 2 + ["claimed"] + [target] * 5
    worker.held.flush()
    assert worker.states(jobs) == [target] * 8


@pytest.mark.promise("E59")
@pytest.mark.parametrize("part", ["result", "retry", "follow-on", "chord member"])
def test_each_large_part_of_an_outcome_counts_towards_the_bound_of_its_group(twin, part):
    def result_of(job):
        task_id = job.effect.event_id
        member = Part("chord", task_id, succeeded=False, value=LARGE)
        return {
            "result": Result(Delivered(result=LARGE)),
            "retry": Result(Retried(call(task_id, message=LARGE), Failed("again"))),
            "follow-on": Result(Delivered(), [call(f"after-{task_id}", message=LARGE)]),
            "chord member": Result(Delivered(), [check_call(twin.entropy, ACME, StoredQueue(), member)]),
        }[part]

    worker = Worker(twin)
    jobs = worker.finish(worker.claim(6), result_of)
    worker.held.write_outcomes()
    assert "claimed" not in worker.states(jobs)
    assert sum(name.startswith("effects.settle_") for name in worker.store.calls) == 3


@pytest.mark.promise("E60")
def test_finished_work_keeps_its_lease_until_its_outcome_is_stored(harness):
    worker = Worker(harness)
    with key_held(harness):
        jobs = worker.finish(worker.claim(3), then_ordered)
        with pytest.raises(WriteConflictError):
            worker.held.write_outcomes()
    for _ in range(6):
        harness.advance(timedelta(seconds=11))
        assert harness.acme.effects.reclaim() == 0
        worker.held.renew_finished()
        worker.held.renew_finished()
    worker.held.write_outcomes()
    harness.advance(LEASE)
    worker.held.renew_finished()
    assert worker.states(jobs) == ["done"] * 3
    assert worker.store.calls.count("effects.renew_claims") == 6


@pytest.mark.promise("E60")
def test_a_renewal_leaves_out_the_outcome_that_is_being_written(harness):
    def renew():
        worker.held.renew_finished()

    worker = Worker(harness, Fault("effects.settle_in", When.AFTER, None, then=renew))
    jobs = worker.finish(worker.claim(1), then_ordered)
    harness.advance(LEASE / 2)
    worker.held.write_outcomes()
    assert worker.store.struck
    assert "effects.renew_claims" not in worker.store.calls
    assert worker.states(jobs) == ["done"]


@pytest.mark.promise("E60")
def test_unwritten_outcomes_slow_only_their_own_tenant_and_name(twin):
    worker = Worker(twin, claim_batch=10)
    worker.finish(worker.claim(10))
    worker.finish(worker.claim(9, "other"))
    worker.finish(worker.claim(9, tenant_id=OTHER))
    assert worker.held.slowdown() == unwritten.Slowdown()
    twin.advance(timedelta(seconds=2))
    assert worker.held.slowdown() == unwritten.Slowdown(frozenset([WorkKind(ACME, "", "task")]))
    worker.held.write_outcomes()
    assert worker.held.slowdown() == unwritten.Slowdown()


@pytest.mark.promise("E60")
def test_the_count_and_bytes_of_unwritten_outcomes_are_bounded(twin):
    worker = Worker(twin)
    worker.finish(worker.claim(1))
    (write,) = worker.held.outcomes.writes()
    other = replace(write, work=WorkKind(OTHER, "", "task"))

    def slowdown(writes, age_s):
        found = unwritten.slowdown(writes, twin.clock.monotonic() + age_s, twin.limits)
        return sorted(work.tenant_id for work in found.kinds), found.is_total

    assert slowdown([replace(write, size_bytes=64_000_000), other], age_s=0) == ([ACME], False)
    assert slowdown([write] * 1_000 + [other], age_s=2) == ([ACME], False)
    assert slowdown([write] * 2_000 + [other], age_s=2) == ([ACME, OTHER], False)
    assert slowdown([write] * 8_000, age_s=2) == ([ACME], True)
    assert slowdown([replace(write, size_bytes=1_024_000_000)], age_s=0) == ([ACME], True)


@pytest.mark.promise("E60")
def test_the_backlog_of_a_slowed_task_hides_no_other_call(harness, monkeypatch):
    monkeypatch.setattr(claiming, "_SEARCHED", 2)
    effects = harness.store.group([ACME, OTHER]).effects
    backlog = [call(f"slowed-{number}") for number in range(20)]
    for calls in (backlog[:10], [call("name", "other"), call("tenant", tenant_id=OTHER)], backlog[10:]):
        effects.enqueue(calls)
        harness.advance(timedelta(seconds=1))
    claim = effects.claim_due(5, worker="me", lease=LEASE, slowed=[WorkKind(ACME, "", "task")])
    assert sorted(effect.event_id for effect in claim.effects) == ["name", "tenant"]
