"""END_UNRENEWED_RUNS on both stores: which runs are ended, when, and what their reclaim costs."""

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.engine.settle.recovery import Cutoff
from outbox_core.errors import ConfigurationError
from outbox_core.settings import parse_settings
from tests.engine.settle.worker import LEASE, Worker

pytestmark = pytest.mark.promise("F01", "F03")


def start(worker, **fields):
    job = worker.start()
    job.effect = replace(job.effect, **fields | {"queue": StoredQueue.parse(fields.get("queue", ""))})
    worker.harness.change("trigger_effects", job.effect.effect_id, **fields)
    return job


def cutoff_of(worker, ended, **limits):
    limits = {"end_unrenewed_runs": True, **limits}
    runtime = replace(worker.runtime, limits=replace(worker.runtime.limits, **limits))
    cutoff = Cutoff(worker.harness.store.maintenance.leases, runtime, worker.held, SimpleNamespace(cancel=ended.append))
    cutoff.record()
    return cutoff


@pytest.mark.parametrize(("tenant_slots", "count"), [(0, 2), (5, 3)])
def test_limited_and_ordered_runs_end_once_before_their_leases_and_use_no_attempt(harness, tenant_slots, count):
    worker, ended = Worker(harness, "me"), []
    cutoff = cutoff_of(worker, ended, tenant_slots=tenant_slots)
    jobs = [start(worker, queue="#limit:bot"), start(worker, ordering_key="bot|key"), worker.start()]
    harness.advance(timedelta(seconds=24))
    cutoff.step()
    assert ended == []
    harness.advance(timedelta(seconds=2))
    worker.store.calls.clear()
    cutoff.step()
    cutoff.step()
    assert (ended, worker.store.calls) == (jobs[:count], [])
    harness.advance(LEASE)
    assert harness.acme.effects.reclaim() == 3
    assert [harness.row(job.effect.effect_id)["attempts"] for job in jobs] == [0] * count + [1] * (3 - count)


@pytest.mark.parametrize("queue", ["#limit:#endpoint:0123456789abcdef", "#limit:#left:bot"])
def test_a_run_from_a_separate_queue_that_has_no_limit_is_not_ended(harness, queue):
    worker, ended = Worker(harness, "me"), []
    cutoff = cutoff_of(worker, ended)
    start(worker, queue=queue)
    ordered = start(worker, queue=queue, ordering_key="bot|key")
    harness.advance(timedelta(seconds=26))
    cutoff.step()
    assert ended == [ordered]


def test_a_renewed_run_and_a_transaction_within_its_limit_are_not_ended(harness):
    worker, ended = Worker(harness, "me"), []
    cutoff = cutoff_of(worker, ended, tenant_slots=5)
    transactional = worker.accept(worker.claim())
    transactional.transaction_limit = timedelta(seconds=45)
    assert worker.held.start(transactional)
    worker.start()
    for _ in range(4):
        harness.advance(timedelta(seconds=12))
        worker.held.renew()
        cutoff.step()
    assert ended == []
    harness.advance(timedelta(seconds=8))
    cutoff.step()
    assert ended == [transactional]


@pytest.mark.promise("E28")
def test_an_effect_that_kills_its_workers_uses_attempts_in_the_end(harness):
    worker = Worker(harness, "me")
    cutoff_of(worker, [], tenant_slots=5)
    effect_id = worker.start().effect.effect_id
    attempts = []
    for _ in range(7):
        harness.advance(2 * LEASE)
        harness.acme.effects.reclaim()
        attempts.append(harness.row(effect_id)["attempts"])
        harness.acme.effects.claim_due(1, worker="me", lease=LEASE)
    assert attempts == [0, 0, 0, 0, 0, 1, 2]


def test_another_workers_setting_does_not_save_an_attempt(harness):
    cutoff_of(Worker(harness, "me"), [])
    job = start(Worker(harness, "other"), queue="#limit:bot")
    harness.advance(2 * LEASE)
    harness.acme.effects.reclaim()
    assert harness.row(job.effect.effect_id)["attempts"] == 1


@pytest.mark.parametrize("tenant_slots", [0, 5])
def test_by_default_only_ordered_runs_end_and_use_no_attempt(harness, tenant_slots):
    worker, ended = Worker(harness, "me"), []
    cutoff = cutoff_of(worker, ended, end_unrenewed_runs=None, tenant_slots=tenant_slots)
    jobs = [start(worker, ordering_key="bot|key"), start(worker, queue="#limit:bot"), worker.start()]
    harness.advance(timedelta(seconds=26))
    cutoff.step()
    assert ended == jobs[:1]
    harness.advance(LEASE)
    assert harness.acme.effects.reclaim() == 3
    assert [harness.row(job.effect.effect_id)["attempts"] for job in jobs] == [0, 1, 1]


def test_by_default_a_run_under_a_lock_ends_and_uses_no_attempt(harness):
    worker, ended = Worker(harness, "me"), []
    cutoff = cutoff_of(worker, ended, end_unrenewed_runs=None)
    locked, was_locked = worker.start(), worker.start()
    locked.effect = replace(locked.effect, holds_lock=True)
    for job in (locked, was_locked):
        harness.change("trigger_effects", job.effect.effect_id, locking_claim=locked.claim_id)
    harness.advance(timedelta(seconds=26))
    cutoff.step()
    assert ended == [locked]
    harness.advance(LEASE)
    assert harness.acme.effects.reclaim() == 2
    assert [harness.row(job.effect.effect_id)["attempts"] for job in (locked, was_locked)] == [0, 1]


def test_the_loops_are_woken_only_by_a_run_that_may_have_to_be_ended(harness, monkeypatch):
    worker, woken = Worker(harness, "me"), []
    monkeypatch.setattr(Loop, "wake", lambda loop: woken.append(loop))  # noqa: PLW0108 - it must bind as a method
    cutoff = Cutoff(harness.store.maintenance.leases, worker.runtime, worker.held, SimpleNamespace())
    start(worker, queue="#limit:bot")
    cutoff.watch()
    assert (woken, cutoff.step()) == ([], IDLE)
    start(worker, ordering_key="bot|key")
    cutoff.watch()
    assert set(woken) == set(cutoff.loops)
    cutoff.record()
    woken.clear()
    cutoff.watch()
    assert len(woken) == 1


def test_the_setting_is_a_switch_that_is_unset_by_default():
    assert parse_settings({}).limits.end_unrenewed_runs is None
    assert parse_settings({"OUTBOX_END_UNRENEWED_RUNS": "off"}).limits.end_unrenewed_runs is False
    assert parse_settings({"OUTBOX_END_UNRENEWED_RUNS": "on"}).limits.end_unrenewed_runs is True
    with pytest.raises(ConfigurationError, match="OUTBOX_END_UNRENEWED_RUNS: 'soon' is neither on nor off"):
        parse_settings({"OUTBOX_END_UNRENEWED_RUNS": "soon"})
