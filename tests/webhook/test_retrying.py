"""Operators retry a webhook's deliveries, and release its endpoint."""

from outbox_core.subscriptions.endpoints import endpoint_key


def test_a_delivery_stays_failed_if_another_subscription_has_taken_its_id(kit, endpoints, command):
    endpoints.answers["old"] = (400, {})
    kit.subscribe("orders", "webhook", vars=endpoints.vars("old"))
    kit.publish("paid", {"number": 1})
    kit.run_for(60)
    (failure,) = kit.outbox.dead_letters()
    kit.outbox.unsubscribe(failure.tenant_id, "orders")
    kit.subscribe("orders", "webhook", vars=endpoints.vars("new"))
    assert "its subscription 'orders' was removed" in command("dead replay --all --why test", fails=True)
    assert list(kit.outbox.dead_letters()) == [failure]


def test_an_endpoint_can_be_shown_while_it_is_not_held(kit, endpoints):
    assert kit.outbox.limit(endpoint_key(endpoints.vars("any")["url"])).state == "active"
