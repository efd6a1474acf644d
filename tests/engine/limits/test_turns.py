"""The stored queues of one limit take turns, and a hold stops them all, on both stores."""

from datetime import timedelta

import pytest

from outbox_core.engine.limits.controls import Override
from tests.engine.limits.sharing import Sharing
from tests.harness.faults import Fault, FaultyStore, When

pytestmark = [pytest.mark.promise("F06"), pytest.mark.usefixtures("own_limits")]


@pytest.fixture
def narrow(harness):
    sharing = Sharing(harness, concurrency=1)
    for name in "abc":
        sharing.put(name)
    return sharing


def test_a_freed_permit_goes_to_the_queue_that_was_served_longest_ago(narrow):
    for name in "bc":
        narrow.finish(narrow.claim(name))
    running = narrow.claim("a")
    assert (narrow.claim("c"), narrow.claim("b")) == (None, None)
    narrow.finish(running)
    narrow.finish(narrow.claim("b"))
    assert narrow.claim("b") is None
    assert narrow.last.limits[0].next_turn.queue == "#limit:c"
    assert narrow.claim("c").effects


def test_a_turn_that_is_not_taken_passes_on(narrow):
    running = narrow.claim("a")
    assert narrow.claim("b") is None
    narrow.finish(running)
    assert narrow.claim("a") is None
    narrow.harness.advance(timedelta(seconds=3))
    assert narrow.claim("a").effects


def test_a_queue_whose_calls_are_gone_gives_up_its_turn(narrow):
    running = narrow.claim("a")
    assert narrow.claim("b") is None
    for row in narrow.harness.raw("trigger_effects", bot_id="b"):
        narrow.harness.change("trigger_effects", row["_id"], state="done")
    narrow.finish(running)
    assert (narrow.claim("a"), narrow.claim("b")) == (None, None)
    assert narrow.last.limits[0].next_turn.queue == "#limit:a"
    assert narrow.claim("a").effects


def test_a_queue_without_calls_reserves_nothing(harness):
    sharing = Sharing(harness, concurrency=1)
    sharing.put("a")
    running = sharing.claim("a")
    assert sharing.claim("b") is None
    sharing.finish(running)
    assert sharing.claim("a").effects


def test_rate_is_reserved_only_until_it_would_be_lost(harness):
    sharing = Sharing(harness, rate_limit="1/m", burst=2)
    sharing.put("a", 5)
    sharing.put("b")
    assert len(sharing.claim("a", 5).effects) == 2
    assert sharing.claim("b") is None
    harness.advance(timedelta(seconds=61))
    assert sharing.claim("a") is None
    sharing.harness.change("limiters", "#limit:api", owed=0)
    assert len(sharing.claim("a", 5).effects) == 1


def test_a_waiting_queue_from_before_a_release_reserves_nothing(narrow):
    narrow.finish(narrow.claim("a"))
    narrow.hold(hours=1)
    assert narrow.claim("b") is None
    narrow.harness.store.limiters.release(["#limit:api"])
    assert narrow.claim("a").effects


def test_a_waiting_queue_from_before_a_higher_rate_reserves_nothing(harness):
    sharing = Sharing(harness, rate_limit="1/h", concurrency=1)
    for name in "ab":
        sharing.put(name)
    sharing.finish(sharing.claim("a"))
    assert sharing.claim("b") is None
    override = Override({"rate_limit": "10/s"}, "ann", "a test", harness.now())
    sharing.override("#limit:api", override)
    assert sharing.claim("a").effects


def test_each_queue_serves_all_of_its_tenants(harness):
    sharing = Sharing(harness, concurrency=1)
    sharing.put("b", 9, "t1")
    for tenant in ("t1", "t2", "t3"):
        sharing.put("a", 3, tenant)
    served = []
    for name in "ababab":
        claim = sharing.claim(name)
        served.append(claim.effects[0].tenant_id)
        sharing.finish(claim)
    assert sorted(served[::2]) == ["t1", "t2", "t3"]


def test_a_hold_refuses_a_worker_that_read_the_limiter_before_it(narrow):
    late = FaultyStore(
        narrow.harness.store, Fault("limiters.grant", When.BEFORE, None, then=lambda: narrow.hold(hours=1))
    )
    assert narrow.claim("a", store=late) is None
    assert 3_500 < narrow.last.limits[0].wait_s < 3_601


def test_a_shorter_hold_does_not_end_a_longer_one(narrow):
    narrow.hold(hours=1)
    narrow.hold(seconds=1)
    narrow.harness.advance(timedelta(minutes=59))
    assert narrow.claim("a") is None
    narrow.harness.advance(timedelta(minutes=2))
    assert narrow.claim("a").effects


@pytest.mark.parametrize("field", ["places", "held_until", "burst", "minute", "starts", "override"])
def test_a_damaged_limiter_stops_nothing(mongo_harness, field):
    sharing = Sharing(mongo_harness, concurrency=1, rate_limit="1000/s")
    sharing.put("a", 7)
    for value in [None, [{"until": 1}], float("nan"), {"at": mongo_harness.now()}, "\0", [1], None]:
        sharing.finish(sharing.claim("a"))
        mongo_harness.change("limiters", "#limit:api", **{field: value})
        assert not mongo_harness.store.limiters.controls().overrides
