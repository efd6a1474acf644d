"""Operators see each subscription's endpoint and recent deliveries."""

import pytest

from outbox_core.operations.deliveries import subscription_detail
from outbox_core.subscriptions.endpoints import endpoint_key


@pytest.mark.parametrize(
    ("status", "state"), [(204, "succeeded"), (400, "failed"), (410, "paused"), (429, "scheduled"), (500, "retrying")]
)
def test_a_delivery_has_its_status_and_duration_in_every_state(kit, endpoints, status, state):
    kit.outbox.subscribe("acme", "shop", "webhook", vars=endpoints.vars("shop"))
    endpoints.answers["shop"] = (status, {"Retry-After": "60"})
    kit.publish("paid", {"number": 1}, tenant="acme")
    kit.drain_and_run_all()
    detail = subscription_detail(kit.outbox.store, "acme", "shop", 10)
    (delivery,) = detail.deliveries
    assert (delivery.status, delivery.work.state) == (f"HTTP {status}", state)
    assert delivery.duration is not None
    assert (bool(detail.pauses), bool(detail.held_until)) == (status == 410, status == 429)


def test_the_list_names_an_endpoint_as_its_hold_is_named(kit, endpoints, command):
    paths = ["hidden?k=1", "hidden?k=2"]
    for number, path in enumerate(paths):
        kit.outbox.subscribe("acme", f"shop{number}", "webhook", vars=endpoints.vars(path))
        endpoints.answers[path] = (429, {"Retry-After": "60"})
    kit.publish("paid", {"number": 1}, tenant="acme")
    kit.drain_and_run_all()
    for output in (command("subscriptions list --tenant acme"), command("limits")):
        assert "hidden" not in output
        for path in paths:
            assert endpoint_key(endpoints.vars(path)["url"]) in output


@pytest.mark.parametrize(("tenant", "sub_id", "count"), [("acme", "busy", 1), ("*", "quiet", 1), ("*", "busy", 5)])
def test_only_the_listed_deliveries_are_examined(app, endpoints, tenant, sub_id, count):
    outbox = app.outbox
    outbox.subscribe("*", "quiet", "webhook", vars=endpoints.vars("quiet"), types=["rare"])
    outbox.subscribe("*", "busy", "webhook", vars=endpoints.vars("busy"))
    outbox.append("acme", type="rare")
    outbox.drain_tenant("acme")
    outbox.append_many("bolt", [{"type": "paid"}] * 100)
    outbox.drain_tenant("bolt")
    database = outbox.store.database
    database.command("profile", 2)
    try:
        detail = subscription_detail(outbox.store, tenant, sub_id, 5)
    finally:
        database.command("profile", 0)
    reads = list(database["system.profile"].find())
    database["system.profile"].drop()
    assert len(detail.deliveries) == count
    assert count <= max(read.get("keysExamined", 0) + read.get("docsExamined", 0) for read in reads) <= 12
