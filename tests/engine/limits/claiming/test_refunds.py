"""A call that will not run uses no rate, and a refund never lets the rate be exceeded."""

from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest

from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.claiming.refunds import refund
from outbox_core.engine.limits.limiters import Unused
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.run.jobs import accept_claim
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.errors import TransientError
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.engine.world import LIMITED, use_limiter
from tests.harness.faults import Fault, FaultyStore, When

pytestmark = pytest.mark.promise("F02")

HOUR = timedelta(hours=1)


@pytest.fixture
def hourly(world):
    world.define(rate_limit="1/h")
    return world


def held_jobs(world, store=None):
    held = HeldJobs(world.store.tenant, world.runtime)
    held.on_unused = partial(refund, store or world.store, world.runtime)
    return held, accept_claim(world.store.tenant, world.runtime, held, world.claim(), {})


def pause(world):
    world.store.part(MongoPauses).pause(
        Scope(PauseKind.SUBSCRIPTION, "acme", "s"), operator_request("me", "test", "operation")
    )


def change_subscription(world, **fields):
    (stored,) = world.harness.raw("trigger_subscriptions", tenant_id="acme")
    world.harness.change("trigger_subscriptions", stored["_id"], **fields)


@pytest.mark.parametrize(
    "obstacle",
    [
        pause,
        lambda world: world.harness.acme.part(MongoSubscriptions).remove("s"),
        partial(change_subscription, enabled=False),
        partial(change_subscription, mode="of-a-later-release"),
        lambda world: [world.harness.change("trigger_effects", f"acme|{one}|s", attempts=5) for one in "ab"],
    ],
    ids=["paused", "removed", "disabled", "unknown", "out-of-attempts"],
)
def test_a_bot_that_does_not_run_uses_no_rate(hourly, obstacle):
    hourly.append("a b")
    obstacle(hourly)
    assert hourly.work() + hourly.work() == []
    assert hourly.row("a")["claims"] == 1
    hourly.append("x y", "other")
    assert hourly.work("other") + hourly.work("other") == ["x"]


@pytest.mark.parametrize(("started", "runs"), [(False, ["a"]), (True, [])])
def test_a_released_job_uses_the_rate_only_if_it_had_started(hourly, started, runs):
    hourly.append("a")
    held, jobs = held_jobs(hourly)
    if started:
        assert held.start(jobs[0])
    held.give_up(jobs)
    held.release()
    assert hourly.work() == runs


def test_a_lost_claim_uses_no_rate(hourly):
    hourly.append("a")
    hourly.append("b")
    cancel = Fault("effects.claim_due", When.BEFORE, None, then=lambda: hourly.operate("cancel_many", "a"))
    claim = hourly.claim(store=FaultyStore(hourly.store, cancel))
    assert (claim.effects, claim.more) == ((), True)
    assert hourly.work() == ["b"]


def test_a_permit_that_the_tenants_slots_refuse_uses_no_rate(hourly):
    hourly.runtime = replace(hourly.runtime, limits=replace(hourly.runtime.limits, tenant_slots=1))
    hourly.append("a")
    full = Fault("limiters.grant", When.AFTER, None, then=lambda: use_limiter(hourly.store, "acme|#slots"))
    assert hourly.claim(store=FaultyStore(hourly.store, full)) is None
    hourly.append("x", "other")
    hourly.operate("cancel_many", "a")
    assert hourly.work("other") == ["x"]


def test_a_refund_whose_response_was_lost_is_not_repeated(hourly):
    hourly.append("a b")
    store = FaultyStore(hourly.store, Fault("limiters.give_back", When.AFTER, TransientError))
    held, jobs = held_jobs(hourly, store)
    held.give_up(jobs)
    held.release()
    assert len(hourly.work()) == 1
    held.release()
    held.write_outcomes()
    assert (hourly.work(), store.calls.count("limiters.give_back")) == ([], 1)


def test_a_late_refund_does_not_return_what_a_later_permit_has_used(harness):
    granted_at = harness.now()
    assert use_limiter(harness.store, "work", "unused") == 1
    harness.advance(HOUR)
    assert use_limiter(harness.store, "work", "used") == 1
    stored_now = harness.store.limiters.read("work").granted_at
    harness.store.limiters.give_back([Unused("work", "claim", (), 1, min(granted_at, stored_now - HOUR))])
    assert use_limiter(harness.store, "work", "too-soon") == 0


def test_a_claim_reads_no_pauses_if_it_is_given_the_paused_tenants(hourly):
    hourly.append("a")
    hourly.append("x", "other")
    store = FaultyStore(hourly.store)
    claim = Admission(store, hourly.runtime, LIMITED).claim(["acme"], 1, paused=["acme"]).claim
    assert [effect.event_id for effect in claim.effects] == ["x"]
    assert store.calls == ["surveys.survey", "limiters.grant", "effects.claim_due"]
