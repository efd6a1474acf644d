"""Renewals in one write, forgotten claims, and when a worker may reclaim. Both stores, step by step."""

from datetime import timedelta

import pymongo
import pytest
from pymongo.client_session import ClientSession

from outbox_core.engine.model.job import Result
from outbox_core.engine.model.outcomes import Crashed, Delivered
from outbox_core.errors import TransientError
from tests.engine.settle.worker import LEASE, Worker
from tests.harness.base import ACME, OTHER
from tests.harness.faults import When, transient_at
from tests.stores.profiling import profiled


def rows(harness):
    return sorted((row["state"], row["attempts"]) for row in harness.raw("trigger_effects"))


def stalled():
    raise TransientError("no majority")


@pytest.mark.promise("E32")
def test_the_leases_of_many_claims_and_tenants_are_renewed_in_two_writes_an_interval(harness):
    worker = Worker(harness, "me")
    jobs = []
    for number in range(9):
        jobs.append(worker.start(f"tenant{number % 3}"))
        harness.advance(timedelta(seconds=1))
    for _ in range(10):
        harness.advance(timedelta(seconds=1))
        assert worker.held.renew() == []
    assert worker.store.calls.count("effects.renew_claims") == 2
    assert all(harness.row(job.effect.effect_id)["not_before"] - harness.now() > LEASE / 2 for job in jobs)


@pytest.mark.promise("E32")
def test_a_renewal_is_one_command(mongo_harness):
    worker = Worker(mongo_harness, "me")
    for number in range(6):
        worker.start(f"tenant{number}")
    mongo_harness.advance(LEASE / 2)
    counters = mongo_harness.database.client.admin.command
    before = counters("serverStatus")["metrics"]["commands"]
    worker.held.renew()
    after = counters("serverStatus")["metrics"]["commands"]
    assert [after[name]["total"] - before[name]["total"] for name in ("update", "find")] == [1, 0]


@pytest.mark.promise("E32")
@pytest.mark.parametrize(("jobs", "limit_s"), [(1, 2.0), (11, 2.2)])
def test_a_renewal_of_many_leases_has_longer_before_it_looks_for_locks(mongo_harness, monkeypatch, jobs, limit_s):
    worker = Worker(mongo_harness, "me")
    for _ in range(jobs):
        worker.start(ACME)
    mongo_harness.advance(LEASE / 2)
    limits, timeout = [], pymongo.timeout
    monkeypatch.setattr(pymongo, "timeout", lambda seconds: limits.append(seconds) or timeout(seconds))
    worker.held.renew()
    assert limits[-1] == pytest.approx(limit_s)


@pytest.mark.promise("E32")
@pytest.mark.long
def test_a_locked_effect_stops_no_other_renewal(harness):
    worker = Worker(harness, "me")
    locked, *others = (worker.start(tenant_id) for tenant_id in (ACME, ACME, OTHER, OTHER))
    harness.advance(LEASE / 2)
    ends = locked.lease_ends
    with harness.acme.transactions.begin() as transaction:
        harness.acme.effects.mark_consumed(transaction, locked.claim, locked.effect.effect_id)
        assert worker.held.renew() == []
        assert locked.lease_ends == ends
        assert all(harness.row(job.effect.effect_id)["not_before"] - harness.now() > LEASE / 2 for job in others)
        assert all(job.lease_ends > ends for job in others)
    assert worker.held.renew() == []
    assert locked.lease_ends > ends


@pytest.mark.promise("E32")
@pytest.mark.long
def test_the_search_for_locked_effects_locks_nothing_if_its_abort_is_lost(mongo_harness, monkeypatch):
    worker = Worker(mongo_harness, "me")
    locked, other = worker.start(), worker.start()
    mongo_harness.advance(LEASE / 2)
    ends = other.lease_ends
    with mongo_harness.acme.transactions.begin() as transaction, monkeypatch.context() as patch:
        mongo_harness.acme.effects.mark_consumed(transaction, locked.claim, locked.effect.effect_id)
        # A session that is not ended sends no abort, and is not reused, which would also abort its transaction.
        patch.setattr(ClientSession, "__exit__", lambda *_: None)
        worker.held.renew()
    assert other.lease_ends > ends


@pytest.mark.promise("E41")
def test_a_release_that_fails_does_not_keep_the_others_waiting(harness):
    worker = Worker(harness, "me", *(transient_at("effects.release", when) for when in When))
    first, second = (worker.accept(worker.claim()) for _ in range(2))
    worker.held.give_up_waiting()
    for _ in When:
        with pytest.raises(TransientError):
            worker.held.release()
    assert [harness.row(job.effect.effect_id)["state"] for job in (first, second)] == ["claimed", "pending"]


@pytest.mark.promise("E43")
def test_a_claim_that_never_arrived_is_released_and_cannot_start_if_it_arrives_later(harness, caplog):
    worker = Worker(harness, "me")
    claim = worker.claim()
    worker.recover_for(21)
    assert rows(harness) == [("pending", 0)]
    assert "never reached it" in caplog.text
    assert not worker.held.start(worker.accept(claim))


@pytest.mark.promise("E28", "E43")
def test_a_run_whose_commit_was_unclear_is_reclaimed_by_its_own_worker_and_uses_an_attempt(harness, caplog):
    worker = Worker(harness, "me")
    worker.held.finish(worker.start(), Result())
    worker.recover_for(25)
    assert rows(harness) == [("claimed", 0)]
    worker.recover_for(9)
    assert rows(harness) == [("pending", 1)]
    assert "no outcome was stored" in caplog.text


@pytest.mark.promise("E43")
def test_a_worker_never_reclaims_what_it_holds(harness):
    worker = Worker(harness, "me")
    worker.start()
    worker.accept(worker.claim())
    worker.held.give_up([worker.start()])
    worker.held.finish(worker.start(), Result(Delivered()))
    worker.held.finish(worker.start(), Result(Crashed("killed")))
    worker.recover_for(150)
    assert rows(harness) == [("claimed", 0)] * 5


@pytest.mark.promise("E28", "T09")
def test_a_lost_workers_effects_are_reclaimed_soon_after_their_leases_end(harness):
    worker = Worker(harness, "me")
    for tenant_id in (ACME, OTHER):
        Worker(harness, "lost").start(tenant_id)
    worker.recover_for(25)
    assert rows(harness) == [("claimed", 0)] * 2
    worker.recover_for(8)
    assert rows(harness) == [("pending", 1)] * 2


@pytest.mark.promise("E32", "T09")
def test_nothing_is_reclaimed_until_writes_have_succeeded_for_a_renewal_interval(harness):
    worker, healthy = Worker(harness, "me"), Worker(harness, "healthy")
    healthy.start()
    Worker(harness, "lost").start()
    worker.recover_for(23)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness.store.maintenance.leases, "check_writes", stalled)
        worker.recover_for(45)
    worker.recover_for(9)
    assert rows(harness) == [("claimed", 0)] * 2
    assert healthy.held.renew() == []
    worker.recover_for(5)
    assert rows(harness) == [("claimed", 0), ("pending", 1)]


@pytest.mark.promise("T09")
@pytest.mark.long
def test_a_locked_effect_stops_no_other_reclaim(harness):
    lost = Worker(harness, "lost")
    locked, *_ = (lost.start(tenant_id) for tenant_id in (ACME, ACME, OTHER))
    harness.advance(2 * LEASE)
    with harness.acme.transactions.begin() as transaction:
        harness.acme.effects.mark_consumed(transaction, locked.claim, locked.effect.effect_id)
        assert harness.store.group([ACME, OTHER]).effects.reclaim() == 2
    assert harness.row(locked.effect.effect_id)["state"] == "claimed"


def test_an_idle_worker_sends_few_commands_and_reads_neither_pending_effects_nor_healthy_leases(mongo_harness):
    worker, commands = Worker(mongo_harness, "me"), []
    later = mongo_harness.now() + timedelta(days=1)
    mongo_harness.database["trigger_effects"].insert_many(
        {"_id": f"t{number}|{state}", "tenant_id": f"t{number}", "state": state, "not_before": later}
        for number in range(300)
        for state in ("pending", "claimed")
    )
    with profiled(mongo_harness.database, commands):
        wait_s = worker.recovery.step()
        worker.recovery.step()
    (command,) = (one for one in commands if "profile" not in one["command"])
    assert command["keysExamined"] + command["docsExamined"] < 5
    assert wait_s >= 4
