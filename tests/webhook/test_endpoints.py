"""A response applies to its whole endpoint, and to no other."""

from unittest.mock import patch

import pytest

from outbox_core.local.memory.clock import MemoryClock
from outbox_core.subscriptions.endpoint_gate import SlowEndpoints

pytestmark = pytest.mark.promise("E71")

OPERATOR = {"by": "ann", "why": "test"}
PAST = "Sat, 01 Jan 2000 00:00:00 GMT"


def subscribe(kit, endpoints, bot="webhook"):
    for name in ("broken", "healthy"):
        kit.subscribe(name, bot, vars=endpoints.vars(name))


def publish(kit, numbers, **fields):
    for number in numbers:
        kit.publish("paid", {"number": number}, **fields)
    kit.drain_and_run_all()


@pytest.mark.long_variants
@pytest.mark.parametrize("bot", ["webhook", "in-order"])
@pytest.mark.parametrize("status", [429, 503])
def test_retry_after_holds_the_endpoint_in_every_tenant_without_using_attempts(kit, endpoints, bot, status):
    subscribe(kit, endpoints, bot)
    kit.outbox.subscribe("bolt", "same-url", bot, vars=endpoints.vars("broken"))
    endpoints.answers["broken"] = (status, {"Retry-After": "120"})
    publish(kit, range(3))
    publish(kit, [3], tenant="bolt")
    endpoints.answers.clear()
    kit.run_for(119)
    assert (len(endpoints.requests_to("broken")), endpoints.accepted("healthy")) == (1, [0, 1, 2])
    kit.run_for(2)
    assert sorted(endpoints.accepted("broken")) == [0, 1, 2, 3]
    assert {effect.attempts for effect in kit.effects()} == {0}


@pytest.mark.parametrize(("status", "requests"), [(429, 1), (503, 3), (404, 3)])
def test_without_retry_after_a_delivery_is_retried_and_only_429_holds_the_others(kit, endpoints, status, requests):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (status, {})
    publish(kit, range(3))
    assert len(endpoints.requests_to("broken")) == requests
    endpoints.answers.clear()
    kit.run_to_the_end()
    assert sorted(endpoints.accepted("broken")) == [0, 1, 2]


@pytest.mark.long
@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("header", ["0", "1", "3", PAST])
def test_a_delivery_that_is_refused_again_and_again_backs_off(kit, endpoints, status, header):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (status, {"Retry-After": header})
    publish(kit, [0])
    kit.run_for(600)
    assert 6 <= len(endpoints.requests_to("broken")) <= 11
    kit.run_for("1h")
    endpoints.answers.clear()
    kit.run_for(kit.outbox.runtime.limits.backoff_cap)
    assert endpoints.accepted("broken") == [0]
    assert {effect.attempts for effect in kit.effects()} == {0}


def test_the_backoff_of_a_refused_delivery_does_not_hold_the_others(kit, endpoints):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (503, {"Retry-After": "0"})
    publish(kit, [0])
    kit.run_for(300)
    endpoints.answers.clear()
    publish(kit, [1])
    assert endpoints.accepted("broken") == [1]


def test_a_short_retry_after_that_follows_a_long_one_is_obeyed(kit, endpoints):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (429, {"Retry-After": "3000"})
    publish(kit, [0])
    endpoints.answers["broken"] = (429, {"Retry-After": "1"})
    kit.run_for(3001)
    endpoints.answers.clear()
    kit.run_for(3)
    assert [request.status for request in endpoints.requests_to("broken")] == [429, 429, 204]


@pytest.mark.long
def test_waiting_for_holds_does_not_add_to_a_deliverys_backoff(kit, endpoints):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (429, {"Retry-After": "1"})
    publish(kit, range(20))
    kit.run_for(15)
    endpoints.answers.clear()
    kit.run_for(10)
    assert sorted(endpoints.accepted("broken")) == list(range(20))


@pytest.mark.parametrize("header", ["0", PAST])
def test_a_429_that_names_no_later_time_holds_the_others_like_one_without_retry_after(kit, endpoints, header):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (429, {"Retry-After": header})
    publish(kit, range(3))
    endpoints.answers.clear()
    kit.run_for(4)
    assert endpoints.accepted("broken") == []
    kit.run_for(2)
    assert sorted(endpoints.accepted("broken")) == [0, 1, 2]


def test_an_operator_sees_a_hold_and_can_release_it(kit, endpoints, command):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (429, {"Retry-After": "3600"})
    publish(kit, [0])
    (limit,) = kit.outbox.limits()
    assert "which answered 429" in repr(limit)
    assert f"127.0.0.1:{endpoints.server_port}" in command("limits")
    assert "/broken" not in repr(limit)
    endpoints.answers.clear()
    command(f"limits release {limit.name!r} --why repaired")
    publish(kit, [1])
    assert endpoints.accepted("broken") == [1]


@pytest.mark.parametrize("bot", ["webhook", "in-order"])
def test_410_pauses_the_subscription_and_its_work_continues_at_a_new_url(kit, endpoints, bot):
    subscribe(kit, endpoints, bot)
    endpoints.answers["broken"] = (410, {})
    publish(kit, range(3))
    publish(kit, [3])
    (pause,) = kit.outbox.paused()
    assert (pause.scope.name, pause.why) == ("broken", f"http://127.0.0.1:{endpoints.server_port} answered 410 Gone")
    assert (len(endpoints.requests_to("broken")), kit.dead_letters) == (1, [])
    kit.outbox.update_subscription(kit.tenant, "broken", vars=endpoints.vars("moved"))
    kit.outbox.resume_subscription(kit.tenant, "broken", **OPERATOR)
    kit.run_to_the_end()
    assert sorted(endpoints.accepted("moved")) == endpoints.accepted("healthy") == [0, 1, 2, 3]


def test_a_failed_delivery_keeps_its_ordering_key_only_in_its_own_subscription(kit, endpoints):
    subscribe(kit, endpoints, "in-order")
    endpoints.answers["broken"] = (400, {})
    publish(kit, range(3))
    assert (len(endpoints.requests_to("broken")), endpoints.accepted("healthy")) == (1, [0, 1, 2])


@pytest.mark.parametrize("by_earlier_release", [{0, 1}, {1, 3}])
def test_deliveries_keep_their_order_if_an_earlier_release_has_stored_some(kit, endpoints, by_earlier_release):
    kit.subscribe("shop", "in-order", vars=endpoints.vars("shop"))
    endpoints.answers["shop"] = (500, {})
    for number in range(4):
        scope = "in-order" if number in by_earlier_release else "in-order#shop"
        with patch("outbox_core.subscriptions.matching.key_scope", return_value=scope):
            publish(kit, [number])
        endpoints.answers.clear()
    kit.run_to_the_end()
    assert endpoints.accepted("shop") == [0, 1, 2, 3]


def test_slow_endpoints_take_turns_until_they_answer_quickly():
    clock = MemoryClock(frozen=True)
    slow = SlowEndpoints(clock)
    assert list(map(slow.count_ahead, "aba")) == [0, 1, 0]
    slow.note_started("a")
    assert list(map(slow.count_ahead, "ab")) == [1, 0]
    clock.sleep(6)
    assert slow.count_ahead("a") == 0
    slow.note_ended("a", ("acme", "shop"), is_slow=True)
    assert "a" in slow
    slow.note_ended("a", ("acme", "shop"), is_slow=False)
    assert "a" not in slow


def test_a_retry_after_days_later_uses_one_attempt_and_fails_nothing(kit, endpoints):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (429, {"Retry-After": "2"})
    publish(kit, range(3))
    kit.advance("2d")
    kit.drain_and_run_all()
    assert sum(effect.attempts for effect in kit.effects()) == 1
    endpoints.answers.clear()
    kit.run_to_the_end()
    assert sorted(endpoints.accepted("broken")) == [0, 1, 2]


@pytest.mark.parametrize("tenant", ["acme", "*"])
@pytest.mark.parametrize("bot", ["webhook", "in-order"])
def test_only_a_new_url_makes_postponed_deliveries_due(kit, endpoints, tenant, bot):
    kit.outbox.subscribe(tenant, "shop", bot, vars=endpoints.vars("old"))
    endpoints.answers["old"] = (429, {"Retry-After": "3600"})
    publish(kit, range(3), tenant="acme")
    kit.outbox.update_subscription(tenant, "shop", types=["paid"])
    assert not kit.outbox.overview().oldest_due
    kit.outbox.update_subscription(tenant, "shop", vars=endpoints.vars("new"))
    kit.drain_and_run_all()
    assert sorted(endpoints.accepted("new")) == [0, 1, 2]


@pytest.mark.parametrize("tenant", ["acme", "*"])
@pytest.mark.parametrize("verb", ["disable", "remove"])
def test_ending_a_subscription_ends_only_an_automatic_pause(kit, endpoints, command, tenant, verb):
    kit.outbox.subscribe(tenant, "shop", "webhook", vars=endpoints.vars("shop"))
    endpoints.answers["shop"] = (410, {})
    publish(kit, range(2), tenant="acme")
    command(f"subscriptions {verb} --tenant '{tenant}' shop")
    kit.drain_and_run_all()
    assert list(kit.outbox.find_tasks(subscription="shop", state="paused")) == []
    endpoints.answers.clear()
    kit.outbox.subscribe(tenant, "shop", "webhook", vars=endpoints.vars("shop"))
    command(f"subscriptions enable --tenant '{tenant}' shop")
    publish(kit, [2], tenant="acme")
    assert endpoints.accepted("shop") == [2]
    kit.outbox.pause_subscription(tenant, "shop", **OPERATOR)
    command(f"subscriptions {verb} --tenant '{tenant}' shop")
    assert [pause.by for pause in kit.outbox.paused()] == ["ann"]


def test_an_operators_pause_replaces_an_automatic_one(kit, endpoints, command):
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (410, {})
    publish(kit, [0])
    command(f"pause subscription broken --tenant {kit.tenant} --why unpaid")
    command(f"subscriptions disable --tenant {kit.tenant} broken")
    assert [(pause.why, pause.is_automatic) for pause in kit.outbox.paused()] == [("unpaid", False)]


def test_an_automatic_pause_is_not_recognized_by_its_reason(kit, endpoints, command, monkeypatch):
    monkeypatch.setattr("outbox_core.subscriptions.webhooks._GONE", "no longer exists")
    subscribe(kit, endpoints)
    endpoints.answers["broken"] = (410, {})
    publish(kit, [0])
    kit.outbox.pause_subscription(kit.tenant, "healthy", by="outbox", why="its host answered 410 Gone")
    assert [pause.is_automatic for pause in kit.outbox.paused()] == [True, False]
    for name in ("broken", "healthy"):
        command(f"subscriptions disable --tenant {kit.tenant} {name}")
    assert [pause.scope.name for pause in kit.outbox.paused()] == ["healthy"]


@pytest.mark.parametrize(
    ("by", "why", "is_automatic"),
    [
        ("outbox", "https://shop.example answered 410 Gone", True),
        ("ann", "https://shop.example answered 410 Gone", False),
        ("outbox", "a look", False),
    ],
)
def test_a_pause_that_0_7_0_has_stored_is_recognized_by_its_author_and_reason(harness, by, why, is_automatic):
    scope = {"_id": "subscription|acme|shop", "kind": "subscription", "tenant_id": "acme", "name": "shop"}
    harness.put_raw("pauses", {**scope, "by": by, "why": why, "operation": "1", "at": harness.now()})
    assert [pause.is_automatic for pause in harness.store.pauses.all()] == [is_automatic]
