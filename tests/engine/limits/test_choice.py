"""A call takes all its limits or none, pays its cost afterwards, and is not overtaken forever."""

from datetime import timedelta

import pytest

from outbox_core import Limit
from tests.engine.limits.keyed import Keyed, by_cost, by_key
from tests.harness.faults import Fault, FaultyStore, When

pytestmark = pytest.mark.usefixtures("own_limits")

MINUTE = timedelta(minutes=1)


def test_a_call_that_its_key_refuses_uses_nothing_of_the_whole_limit(harness):
    provider = Limit("provider", rate_limit="1/h", burst=3)
    keyed = Keyed(harness, ask=[provider, by_key(Limit("users", rate_limit="1/h", per_key=True))])
    ann = keyed.put("ask", 10, users="ann")
    others = [*keyed.put("ask", users="bob"), *keyed.put("ask", users="eve")]
    keyed.put("ask", users="late")
    assert keyed.run("ask", 8) == [ann[0], *others]
    assert keyed.run("ask", 8) == []


def test_the_first_permit_is_given_back_if_another_limit_has_filled_up_meanwhile(harness):
    first = Limit("first", rate_limit="1/h", concurrency=1)
    second = Limit("second", concurrency=1)
    keyed = Keyed(harness, both=[first, second], one=first, two=second)
    keyed.put("both")
    keyed.put("two")
    waiting = keyed.put("one")
    rival = Fault("limiters.grant", When.AFTER, None, then=lambda: keyed.claim("two"))
    admission = FaultyStore(keyed.store, rival)
    assert keyed.claim("both", store=admission) is None
    harness.advance(MINUTE / 10)
    assert keyed.run("one") == waiting


def test_a_cost_beyond_the_burst_starts_and_is_paid_afterwards(harness):
    keyed = Keyed(harness, ask=by_cost(Limit("tokens", rate_limit="100/m")))
    costly = keyed.put("ask", tokens=1_000)
    cheap = keyed.put("ask", tokens=0)
    assert keyed.run("ask", 2) == costly
    harness.advance(9 * MINUTE)
    assert keyed.run("ask") == []
    harness.advance(1.1 * MINUTE)
    assert keyed.run("ask") == cheap


@pytest.mark.parametrize(("difference", "minutes"), [(-900, 1), (500, 15)])
def test_a_reported_cost_changes_the_debt_at_once(harness, difference, minutes):
    keyed = Keyed(harness, ask=by_cost(Limit("tokens", rate_limit="100/m")))
    _first, second = keyed.put("ask", 2, tokens=1_000)
    keyed.run("ask")
    keyed.store.limiters.add_cost("#limit:tokens", difference)
    harness.advance((minutes - 0.5) * MINUTE)
    assert keyed.run("ask") == []
    harness.advance(0.6 * MINUTE)
    assert keyed.run("ask") == [second]


def test_a_cost_is_booked_although_the_rate_was_off_when_its_call_started(harness):
    keyed = Keyed(harness, ask=by_cost(Limit("tokens", rate_limit="100/m", concurrency=5)))
    keyed.override("#limit:tokens", rate_limit=None)
    keyed.put("ask", 2, tokens=1)
    keyed.run("ask")
    keyed.override("#limit:tokens", rate_limit="100/m")
    keyed.store.limiters.add_cost("#limit:tokens", 500)
    assert keyed.run("ask") == []
    harness.advance(6 * MINUTE)
    assert keyed.run("ask")


def test_a_task_with_two_limits_starts_although_others_keep_each_full(harness):
    first = Limit("first", concurrency=1)
    second = Limit("second", concurrency=1)
    keyed = Keyed(harness, both=[first, second], one=first, two=second)
    for name in ("one", "two"):
        keyed.put(name, 5)
    running = {name: keyed.claim(name) for name in ("one", "two")}
    waiting = keyed.put("both")
    assert keyed.run("both") == []
    keyed.finish(running["one"])
    assert keyed.run("one") + keyed.run("both") == []
    keyed.finish(running["two"])
    assert keyed.run("two") + keyed.run("one") + keyed.run("both") == waiting
    assert keyed.run("one")


def test_a_call_with_two_keys_starts_although_other_calls_keep_each_full(harness):
    limits = [by_key(Limit(name, rate_limit="1/m", per_key=True)) for name in ("users", "hosts")]
    keyed = Keyed(harness, fetch=limits)
    keyed.put("fetch", users="ann", hosts="other")
    keyed.run("fetch")
    harness.advance(MINUTE / 2)
    keyed.put("fetch", users="other", hosts="busy")
    keyed.run("fetch")
    (waiting,) = keyed.put("fetch", users="ann", hosts="busy")
    for number in range(6):
        keyed.put("fetch", users="ann", hosts=f"host{number}")
        keyed.put("fetch", users=f"user{number}", hosts="busy")
    started = []
    for _ in range(100):
        started += keyed.run("fetch", 2)
        harness.advance(MINUTE / 30)
    assert waiting in started
