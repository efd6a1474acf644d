"""Concurrency and rate limits, on both stores."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta

import pytest

from outbox_core import DefinitiveError
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.operations.upkeep.ticks import dispatch_slices
from tests.engine.world import LIMITED, World, first_letter, use_limiter
from tests.harness.faults import Death, Fault, FaultyStore, When
from tests.stores.profiling import profiled

HOUR = timedelta(hours=1)


@pytest.mark.promise("F01")
@pytest.mark.parametrize(("per_tenant", "leases"), [(False, 2), (True, 4)])
def test_concurrent_claims_never_exceed_the_concurrency(world, per_tenant, leases):
    world.define(concurrency=2, per_tenant=per_tenant)
    for tenant in ("acme", "other"):
        world.append("a b c d", tenant)
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(world.claim, ["acme", "other"] * 18))
    assert len(world.harness.raw("trigger_effects", state="claimed")) == leases


@pytest.mark.promise("F01")
def test_a_permit_lasts_until_its_effect_is_reclaimed_and_the_lease_cannot_then_be_renewed(world):
    world.define(concurrency=1)
    world.append("a")
    stalled = world.claim()
    world.append("b")
    assert world.harness.acme.effects.renew(stalled, ["acme|a|s"], HOUR) == 1
    world.harness.advance(HOUR / 2)
    assert world.work() == []
    assert "limited to concurrency=1 across all tenants" in world.why("b")
    world.harness.advance(HOUR)
    assert world.claim() is None
    assert world.harness.acme.effects.reclaim() == 1
    assert world.harness.acme.effects.renew(stalled, ["acme|a|s"], HOUR) == 0
    assert world.work() == ["a", "b"]


@pytest.mark.promise("F01")
def test_a_permit_counts_until_its_claim_can_no_longer_be_written(world):
    world.define(concurrency=1)
    world.append("a b")
    with pytest.raises(Death):
        world.claim(store=FaultyStore(world.store, Fault("effects.claim_due", When.BEFORE)))
    assert world.work() == []
    world.harness.advance(timedelta(seconds=6))
    assert sorted(world.work()) == ["a", "b"]


@pytest.mark.promise("F01")
def test_a_late_claim_is_not_written(world):
    world.define(concurrency=1)
    world.append("a")
    survey = world.store.surveys.survey
    world.harness.advance(HOUR)

    def late(*args):
        return replace(survey(*args), now=world.harness.now() - timedelta(seconds=6))

    world.store.surveys.survey = late
    assert world.claim().effects == ()


@pytest.mark.promise("F01")
def test_a_worker_that_read_an_old_limiter_gets_no_permit(world):
    world.define(concurrency=1)
    world.append("first")
    world.work()
    world.append("a b")

    def compete():
        world.append("z", "other")
        assert world.claim().effects

    overtaken = FaultyStore(world.store, Fault("limiters.grant", When.BEFORE, None, then=compete))
    assert world.claim(store=overtaken) is None


@pytest.mark.promise("F02", "F04")
def test_a_rate_applies_to_replays_and_claims_nothing_meanwhile(world):
    world.define(rate_limit="1/h")
    world.errors["a"] = DefinitiveError()
    world.append("a")
    world.append("b")
    assert world.work() == ["a"]
    world.harness.advance(HOUR / 60)
    world.operate("replay", "a")
    assert world.work() + world.work() == []
    assert (world.row("b")["claims"], world.row("b")["attempts"]) == (0, 0)
    assert "rate_limit=1/h" in world.why("a")
    for expected in "ba":
        world.harness.advance(9 * HOUR)
        assert world.work() == [expected]


def test_tenants_take_turns_and_a_paused_one_is_skipped(world):
    world.define(concurrency=1)
    for tenant in ("acme", "idle", "other"):
        world.append(" ".join(f"{tenant[0]}{number}" for number in range(3)), tenant)
    world.store.part(MongoPauses).pause(Scope(PauseKind.TENANT, "idle"), operator_request("me", "test", "operation"))
    assert "".join(one[0] for one in world.work()) == "aoaoao"


@pytest.mark.promise("F04")
def test_adding_changing_and_removing_a_limit_applies_to_the_backlog(world):
    world.append("a b c d")
    world.define(rate_limit="1/h")
    assert len(world.work() + world.work()) == 1
    assert {row["attempts"] for row in world.harness.raw("trigger_effects", queue=LIMITED)} == {0}
    world.define(rate_limit="4/h")
    world.harness.advance(HOUR / 4)
    assert len(world.work()) == 1
    world.define()
    assert len(world.work()) == 2


@pytest.mark.parametrize("field", ["permits", "granted_at", "owed", "last_tenant"])
def test_a_damaged_limiter_does_not_stop_its_bot(mongo_harness, field):
    world = World(mongo_harness)
    world.define(concurrency=1, rate_limit="1000/s")
    for number, value in enumerate([None, [{"until": 1}], float("nan"), {"$gt": 1}, "\0", None]):
        world.append(f"e{number}")
        assert world.work() == [f"e{number}"]
        mongo_harness.change("limiters", "work", **{field: value})


@pytest.mark.long
@pytest.mark.promise("F02")
@pytest.mark.parametrize(("text", "rate"), [("50/s", 50), ("60/m", 1), (0.5, 0.5)])
def test_a_resumed_task_uses_its_whole_rate_within_the_burst(app, kit, text, rate):
    starts = []
    task = app.task(name="call", rate_limit=text)(lambda: starts.append(kit.now.timestamp()))
    kit.outbox.pause_bot("call", by="me", why="test")
    for _ in range(40):
        task.delay()
    kit.run_for(HOUR)
    kit.outbox.resume_bot("call", by="me", why="test")
    kit.run_to_the_end()
    assert len(starts) == 40
    assert starts[-1] - starts[0] <= 39 / rate
    assert all(j - i <= rate * (starts[j] - starts[i] + 0.25) for j in range(40) for i in range(j))


def test_a_limited_tasks_retry_keeps_its_queue_and_limit(app, kit):
    seen = []

    @app.task(name="call", bind=True, rate_limit="1/h")
    def call(self):
        seen.append(self.request.delivery_info["routing_key"])
        raise self.retry(countdown=0)

    call.apply_async(queue="mail")
    kit.run_for(1.5 * HOUR)
    assert seen == ["mail", "mail"]


@pytest.mark.promise("F04")
@pytest.mark.parametrize("options", [{"rate_limit": "1/h"}, {"ordering_key": first_letter}])
def test_no_command_scans_the_waiting_effects(mongo_harness, options):
    world, commands = World(mongo_harness), []
    world.define(**options)
    world.errors["a1"] = OSError()
    world.append(" ".join(f"a{number}" for number in range(600)))
    with profiled(mongo_harness.database, commands):
        dispatch_slices(world.store, world.runtime)
        assert world.work()
    assert [one["command"] for one in commands if one.get("keysExamined", 0) + one.get("docsExamined", 0) > 50] == []


@pytest.mark.promise("F02")
def test_the_store_enforces_the_rate_for_concurrent_requests(harness):
    for _ in range(2):
        with ThreadPoolExecutor(6) as pool:
            assert sum(pool.map(lambda _: use_limiter(harness.store, "work", harness.entropy.token()), range(12))) == 1
        harness.advance(3 * HOUR)
