"""An application removes, disables and enables endpoints. A new endpoint never gets a removed one's deliveries."""

import asyncio
from datetime import timedelta

import pytest

from outbox_core import InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.append import new_event
from outbox_core.events.model import TenantEvent
from outbox_core.events.rows import encode_event
from outbox_core.tasks.sql.relay import store_rows
from outbox_core.tasks.sql.rows import SqlRow

pytestmark = pytest.mark.promise("E71")

OPERATOR = {"by": "ann", "why": "test"}
every_owner = pytest.mark.parametrize("owner", ["test", "*"])


def publish(kit, number):
    kit.publish("paid", {"number": number})
    kit.drain_and_run_all()


@every_owner
@pytest.mark.parametrize("status", [500, 410, 400], ids=["waiting", "paused", "failed"])
def test_a_new_endpoint_with_the_same_id_gets_only_new_events(kit, endpoints, owner, status):
    endpoints.answers["old"] = (status, {})
    kit.outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("old"))
    publish(kit, 0)
    assert [kit.outbox.unsubscribe(owner, "shop"), asyncio.run(kit.outbox.aunsubscribe(owner, "shop"))] == [True, False]
    kit.outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("new"))
    publish(kit, 1)
    kit.outbox.find_tasks(tenant="test", subscription="shop", state="failed").change("retry", **OPERATOR)
    kit.run_to_the_end()
    assert (len(endpoints.requests_to("old")), endpoints.accepted("new")) == (1, [1])

    assert kit.backfill("shop").dropped == 1
    kit.run_to_the_end()
    assert endpoints.accepted("new") == [1, 0]


@every_owner
@pytest.mark.parametrize("status", [500, 400], ids=["waiting", "failed"])
def test_the_ordered_deliveries_of_a_removed_endpoint_do_not_block_the_new_one(kit, endpoints, owner, status):
    endpoints.answers["old"] = endpoints.answers["other"] = (status, {})
    kit.outbox.subscribe(owner, "shop", "in-order", vars=endpoints.vars("old"))
    kit.outbox.subscribe(owner, "other-shop", "in-order", vars=endpoints.vars("other"))
    publish(kit, 0)
    publish(kit, 1)
    kit.outbox.unsubscribe(owner, "shop")
    kit.outbox.subscribe(owner, "shop", "in-order", vars=endpoints.vars("new"))
    publish(kit, 2)
    assert (endpoints.accepted("new"), len(endpoints.requests_to("other"))) == ([2], 1)
    kit.outbox.find_tasks(tenant="test", subscription="shop", state="failed").change("retry", **OPERATOR)
    kit.run_to_the_end()
    assert (endpoints.accepted("new"), len(endpoints.requests_to("old"))) == ([2], 1)


@every_owner
@pytest.mark.parametrize("status", [500, 400], ids=["waiting", "failed"])
def test_a_backfill_replaces_the_delivery_that_a_removed_endpoint_has_left(kit, endpoints, owner, status):
    endpoints.answers["old"] = endpoints.answers["older"] = (status, {})
    kit.outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("older"))
    publish(kit, 0)
    for name in ("old", "new"):
        kit.outbox.unsubscribe(owner, "shop")
        kit.outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars(name))
        assert [kit.backfill("shop").dropped for _ in range(2)] == [1, 0]
        kit.drain_and_run_all()
    kit.outbox.find_tasks(tenant="test", subscription="shop", state="failed").change("retry", **OPERATOR)
    kit.run_to_the_end()
    assert [len(endpoints.requests_to(name)) for name in ("older", "old", "new")] == [1, 1, 1]


def relay(kit, number, published_at):
    """Store an event whose row has waited in PostgreSQL since that time."""
    event = new_event(kit.outbox.runtime.entropy, type="paid", data={"number": number})
    row = SqlRow(number, encode_event(TenantEvent("test", event)), kit.now - published_at)
    store_rows(kit.outbox.store, kit.outbox.runtime, [row])


@every_owner
@pytest.mark.parametrize("new_owner", ["test", "*"])
@pytest.mark.parametrize("is_drained", [True, False])
def test_an_event_that_waits_in_postgresql_does_not_reach_a_new_endpoint(kit, endpoints, owner, new_owner, is_drained):
    kit.outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("old"))
    before = kit.now
    kit.outbox.unsubscribe(owner, "shop")
    kit.outbox.subscribe(new_owner, "shop", "webhook", vars=endpoints.vars("new"))
    after = kit.now - timedelta(milliseconds=200)  # The relay's estimate errs early.
    # Its id is unused, so it gets the event, whose transaction may have committed after this call.
    kit.outbox.subscribe(new_owner, "other-shop", "webhook", vars=endpoints.vars("other"))
    kit.advance(60)
    relay(kit, 0, before)
    relay(kit, 1, after)
    kit.advance(1)
    if is_drained:
        kit.run_to_the_end()
        assert (endpoints.accepted("new"), sorted(endpoints.accepted("other"))) == ([1], [0, 1])
    assert kit.backfill("shop").dropped == 1
    kit.run_to_the_end()
    assert sorted(endpoints.accepted("new")) == [0, 1]


@every_owner
def test_a_backfill_of_a_removed_endpoint_does_not_reach_the_new_one(kit, endpoints, owner):
    publish(kit, 0)
    kit.outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("old"))
    assert kit.backfill("shop").given == 1
    kit.outbox.unsubscribe(owner, "shop")
    kit.advance(1)
    kit.outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("new"))
    kit.run_to_the_end()
    assert endpoints.requests_to("old") + endpoints.requests_to("new") == []


@every_owner
def test_a_disabled_endpoint_gets_only_the_events_after_it_is_enabled(kit, endpoints, owner):
    outbox = kit.outbox
    outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("shop"))
    assert [outbox.disable_subscription(owner, "shop") for _ in range(2)] == [True, False]
    publish(kit, 0)
    assert [outbox.enable_subscription(owner, "shop") for _ in range(2)] == [True, False]
    publish(kit, 1)
    assert endpoints.accepted("shop") == [1]


@every_owner
def test_an_endpoint_that_is_enabled_again_gets_the_delivery_that_still_waits(kit, endpoints, owner):
    outbox = kit.outbox
    endpoints.answers["old"] = (500, {})
    outbox.subscribe(owner, "shop", "webhook", vars=endpoints.vars("old"))
    kit.advance(1)
    publish(kit, 0)
    outbox.disable_subscription(owner, "shop")
    outbox.update_subscription(owner, "shop", vars=endpoints.vars("new"))
    outbox.enable_subscription(owner, "shop")
    kit.run_to_the_end()
    assert endpoints.accepted("new") == [0]


def test_a_tenant_cannot_change_a_missing_subscription_or_that_of_all_tenants(kit, endpoints):
    outbox = kit.outbox
    outbox.subscribe("*", "warehouse", "webhook", vars=endpoints.vars("warehouse"))
    for change in (outbox.enable_subscription, outbox.disable_subscription):
        with pytest.raises(SubscriptionNotFoundError):
            change("test", "shop")
    for change in (outbox.enable_subscription, outbox.disable_subscription, outbox.unsubscribe):
        with pytest.raises(InvalidInputError, match="is for all tenants"):
            change("test", "warehouse")
