"""The jobs that a worker holds, on both stores: renewal, release, and outcomes that wait for the store."""

import threading
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from outbox_core.engine.model.job import Result
from outbox_core.engine.model.outcomes import Crashed, Delivered, Failed
from outbox_core.engine.run.jobs import accept_claim, run_effect
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.engine.settle.settler import Settler
from outbox_core.errors import TransientError
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.base import ACME, OTHER
from tests.harness.examples import subscription
from tests.harness.faults import FaultyStore, When, transient_at
from tests.simulation.play import append, drain_whole, run_whole
from tests.waiting import wait_until

LEASE = timedelta(seconds=30)
RENEWAL = timedelta(seconds=11)
"""A little more than a third of the lease."""


class Worker:
    """Holds one claim of `count` effects for each tenant. Nothing happens in the background."""

    def __init__(self, harness, count, *faults, tenants=(ACME,), **bot):
        self.harness, self.ran, self.jobs = harness, [], []
        bots = {"bot": Bot(bot_id="bot", function=lambda run: self.ran.append(run.effect_id), **bot)}
        self.runtime = runtime = harness.runtime(bots, effect_lease=LEASE)
        self.store = store = FaultyStore(harness.store, *faults)
        self.held = HeldJobs(store.tenant, runtime, lambda tenant_ids: store.group(tenant_ids).effects)
        for tenant in map(harness.store.tenant, tenants):
            add_subscription(tenant, subscription("s", tenant=tenant.tenant_id))
            append(tenant, runtime, *(f"e{number}" for number in range(count)))
            drain_whole(tenant, runtime)
            claim = tenant.effects.claim_due(count, worker=runtime.worker, lease=LEASE)
            self.jobs += accept_claim(store.tenant, runtime, self.held, claim, {})
        harness.hints.sent.clear()

    def start(self, *jobs):
        assert all(self.held.start(job) for job in jobs)

    def finish(self, *jobs):
        for job in jobs:
            self.held.finish(job, run_effect(self.store.tenant, self.runtime, job))

    def rows(self, *fields):
        rows = [self.harness.row(job.effect.effect_id) for job in self.jobs]
        return [tuple(row[name] for name in fields) if len(fields) > 1 else row[fields[0]] for row in rows]

    def lose(self, job):
        self.harness.change("trigger_effects", job.effect.effect_id, claim_id="another")


@pytest.mark.promise("E32")
def test_running_jobs_are_renewed_together_after_a_third_of_the_lease(harness):
    worker = Worker(harness, 3)
    worker.start(*worker.jobs[:2])
    harness.advance(timedelta(seconds=9))
    worker.held.renew()
    assert "effects.renew_claims" not in worker.store.calls
    harness.advance(timedelta(seconds=2))
    before = worker.rows("not_before")
    assert [worker.held.renew(), worker.held.renew()] == [[], []]
    assert worker.store.calls.count("effects.renew_claims") == 1
    assert [new > old for new, old in zip(worker.rows("not_before"), before, strict=True)] == [True, True, False]


@pytest.mark.promise("E32")
def test_a_job_is_renewed_for_as_long_as_it_runs(harness):
    worker = Worker(harness, 1, time_limit=timedelta(seconds=5))
    worker.start(*worker.jobs)
    for _ in range(8):
        harness.advance(RENEWAL)
        assert worker.held.renew() == []
        run_whole(harness.acme, worker.runtime)
    worker.finish(*worker.jobs)
    worker.held.write_outcomes()
    assert (len(worker.ran), worker.rows("state", "claims", "attempts")) == (1, [("done", 1, 0)])


@pytest.mark.promise("E32")
def test_a_failed_renewal_is_repeated_by_the_next_call(harness):
    worker = Worker(harness, 1, transient_at("effects.renew_claims"))
    worker.start(*worker.jobs)
    harness.advance(RENEWAL)
    with pytest.raises(TransientError):
        worker.held.renew()
    assert worker.held.renew() == []
    harness.advance(2 * RENEWAL)
    run_whole(harness.acme, worker.runtime)
    assert worker.rows("state", "claims") == [("claimed", 1)]


@pytest.mark.promise("E27", "E32")
def test_a_lost_job_is_reported_once_and_the_others_are_renewed(harness):
    worker = Worker(harness, 2)
    lost, kept = worker.jobs
    worker.start(lost, kept)
    lease_ends = lost.lease_ends
    worker.lose(lost)
    harness.advance(RENEWAL)
    assert worker.held.renew() == [lost]
    assert lost.lease_ends == lease_ends < kept.lease_ends
    harness.advance(RENEWAL)
    assert worker.held.renew() == []


@pytest.mark.promise("E37")
def test_a_transactional_job_is_not_renewed_within_its_limit(harness):
    """A write to its row would abort its transaction."""
    worker = Worker(harness, 1, transactional=True)
    worker.start(*worker.jobs)
    harness.advance(worker.runtime.limits.transactional_time_limit)
    worker.held.renew()
    assert "effects.renew_claims" not in worker.store.calls


@pytest.mark.promise("E27")
def test_a_waiting_job_does_not_start_on_the_renewed_lease_of_another(harness):
    worker = Worker(harness, 2)
    running, waiting = worker.jobs
    worker.start(running)
    for _ in range(3):
        harness.advance(RENEWAL)
        worker.held.renew()
    assert not worker.held.start(waiting)
    worker.held.release()
    assert worker.rows("state", "attempts") == [("claimed", 0), ("pending", 0)]


@pytest.mark.promise("E41")
def test_only_late_jobs_are_released_and_they_cannot_start_afterwards(harness):
    worker = Worker(harness, 3)
    running, late, extended = worker.jobs
    worker.start(running)
    worker.held.keep_waiting(extended, timedelta(seconds=5))
    assert worker.held.give_up_waiting(only_late=True) == 0
    harness.advance(worker.runtime.limits.slice_time)
    assert worker.held.give_up_waiting(only_late=True) == 1
    assert not worker.held.start(late)
    worker.held.release()
    assert worker.rows("state", "attempts") == [("claimed", 0), ("pending", 0), ("claimed", 0)]
    assert harness.hints.sent == [("slice", ACME, None)]
    assert worker.held.start(extended)


@pytest.mark.promise("E41")
@pytest.mark.parametrize("when", When)
def test_a_failed_release_is_repeated_by_the_next_call(harness, when):
    worker = Worker(harness, 2, transient_at("effects.release", when))
    worker.held.give_up_waiting()
    with pytest.raises(TransientError):
        worker.held.release()
    worker.held.release()
    assert (worker.held.released, worker.rows("state", "attempts")) == (2, [("pending", 0)] * 2)


@pytest.mark.promise("E26", "E32")
@pytest.mark.parametrize("when", When)
def test_outcomes_are_kept_through_an_outage_that_outlasts_the_lease(harness, when):
    worker = Worker(harness, 2, transient_at("effects.settle_claims", when, times=4))
    worker.start(*worker.jobs)
    worker.finish(*worker.jobs)
    for _ in range(4):
        with pytest.raises(TransientError):
            worker.held.write_outcomes()
        assert len(worker.held.outcomes) == 2
        harness.advance(LEASE)
    worker.held.write_outcomes()
    assert (len(worker.held.outcomes), worker.held.writer.settled, worker.held.writer.fenced_out) == (0, 2, 0)
    assert worker.rows("state", "claims", "attempts") == [("done", 1, 0)] * 2


@pytest.mark.promise("E26", "E51")
def test_several_tenants_are_settled_in_one_write_and_a_lost_job_fences_out_no_other(harness):
    worker = Worker(harness, 2, tenants=(ACME, OTHER))
    worker.start(*worker.jobs)
    worker.finish(*worker.jobs)
    worker.lose(worker.jobs[1])
    worker.held.write_outcomes()
    assert worker.store.calls.count("effects.settle_claims") == 1
    assert worker.rows("state") == ["done", "claimed", "done", "done"]
    assert (worker.held.writer.settled, worker.held.writer.fenced_out) == (3, 1)


@pytest.mark.promise("C05")
@pytest.mark.parametrize(("asked_to_stop", "attempts"), [(True, 0), (False, 1)])
def test_a_killed_workers_job_uses_no_attempt_if_it_was_asked_to_stop(harness, asked_to_stop, attempts):
    worker = Worker(harness, 1)
    worker.start(*worker.jobs)
    if asked_to_stop:
        worker.held.mark_shutdown()
    harness.advance(LEASE + timedelta(seconds=1))
    harness.acme.effects.reclaim()
    assert worker.rows("state", "attempts") == [("pending", attempts)]


@pytest.mark.promise("E26")
def test_an_outcome_that_a_slice_could_not_write_in_the_background_is_written_at_its_end(harness):
    store, waiting = FaultyStore(harness.store, transient_at("effects.settle_claims")), threading.Event()

    def bot(run):
        if run.event.event_id == "b":
            harness.advance(timedelta(seconds=2))
            wait_until(lambda: store.struck, timeout=20, what="the background write")
            waiting.set()

    runtime = harness.runtime({"bot": bot})
    add_subscription(harness.acme, subscription())
    append(harness.acme, runtime, "a", "b")
    drain_whole(harness.acme, runtime)
    run_slice(store.tenant(ACME), runtime)
    assert waiting.is_set()
    assert [(row["state"], row["claims"]) for row in harness.raw("trigger_effects")] == [("done", 1), ("done", 1)]


def settler_of(worker, processes):
    """Return a settler that has just stored the worker's first job, as it does with any lone outcome."""
    runtime = replace(worker.runtime, limits=replace(worker.runtime.limits, settle_interval=timedelta(seconds=1)))
    settler = Settler(worker.held, runtime, SimpleNamespace(share=lambda: processes))
    worker.start(*worker.jobs)
    settler.finish(worker.jobs[0], Result(Delivered()))
    settler.step()
    assert worker.rows("state")[0] == "done"
    return settler


@pytest.mark.promise("E50")
@pytest.mark.parametrize(
    ("outcomes", "intervals"),
    [([Delivered()], 4), ([Delivered()] * 2, 4), ([Delivered()] * 3, 1), ([Delivered(), Failed("boom")], 1)],
)
def test_successes_wait_longer_for_a_write_only_while_they_are_fewer_than_the_processes(harness, outcomes, intervals):
    worker = Worker(harness, 1 + len(outcomes))
    settler = settler_of(worker, processes=3)
    for job, outcome in zip(worker.jobs[1:], outcomes, strict=True):
        settler.finish(job, Result(outcome))
    assert settler.step() == pytest.approx(intervals)
    assert set(worker.rows("state")[1:]) == {"claimed"}
    harness.advance(timedelta(seconds=intervals, milliseconds=1))
    settler.step()
    assert "claimed" not in worker.rows("state")


@pytest.mark.promise("T09")
def test_a_claim_waits_for_a_crash_from_the_moment_that_its_process_is_free(harness, monkeypatch):
    monkeypatch.setattr("outbox_core.engine.run.timings.CRASH_WAIT_S", 60)
    worker = Worker(harness, 2)
    settler = settler_of(worker, processes=1)
    take_result = worker.held.take_result
    seen = []

    def claim():
        settler.await_crashes()
        seen.append(worker.rows("state")[1])

    claimer = threading.Thread(target=claim)

    def take_result_before_a_claim(*args):
        finished = take_result(*args)
        claimer.start()
        claimer.join(0.2)
        return finished

    monkeypatch.setattr(worker.held, "take_result", take_result_before_a_claim)
    settler.finish(worker.jobs[1], Result(Crashed("killed")))
    settler.step()
    claimer.join(60)
    assert seen == ["pending"]


@pytest.mark.promise("E50")
def test_a_write_that_fails_is_repeated_and_then_announces_the_free_permits(harness):
    worker = Worker(harness, 1, transient_at("effects.settle_claims", When.BEFORE))
    runtime = replace(worker.runtime, limits=replace(worker.runtime.limits, tenant_slots=1))
    held = HeldJobs(worker.store.tenant, runtime)
    settler = Settler(held, runtime, SimpleNamespace(share=lambda: 8))
    held.add(worker.jobs)
    assert held.start(worker.jobs[0])
    settler.finish(worker.jobs[0], Result(Delivered()))
    settler.step()
    assert harness.hints.sent == []
    harness.advance(timedelta(seconds=2))
    settler.step_delayed()
    assert worker.rows("state") == ["done"]
    assert [hint[1] for hint in harness.hints.sent] == [ACME]
