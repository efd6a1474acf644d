"""A backfilled delivery keeps its `webhook-id` until the endpoint has accepted it."""

import pytest

pytestmark = pytest.mark.promise("E67")


@pytest.fixture
def refused(kit, endpoints):
    """One delivery waits for a retry."""
    kit.outbox.subscribe("acme", "shop", "webhook", vars=endpoints.vars("shop"))
    endpoints.answers["shop"] = (500, {})
    kit.publish("paid", {"number": 1}, tenant="acme")
    kit.drain_and_run_all()


def sent_ids(endpoints):
    return {request.headers["webhook-id"] for request in endpoints.requests}


@pytest.mark.usefixtures("refused")
@pytest.mark.parametrize("remaining", ["event", "launch"])
def test_a_dropped_delivery_keeps_its_id(kit, endpoints, command, remaining):
    command("subscriptions disable shop --tenant acme")
    kit.run_to_the_end()
    database = kit.outbox.store.database
    if remaining == "event":
        database["trigger_effects"].delete_many({})
    else:  # Release 0.5.0 records no drop in the event.
        database["board_events"].update_many({}, {"$unset": {"dropped": ""}})
    endpoints.answers.clear()
    command("subscriptions enable shop --tenant acme")
    for why in ("outage", "another"):
        kit.backfill("shop", why=why)
        kit.run_to_the_end()
    assert endpoints.accepted("shop") == [1]
    assert len(sent_ids(endpoints)) == 1


@pytest.mark.usefixtures("refused")
def test_the_id_changes_only_after_a_success(kit, endpoints):
    kit.run_for("10m")
    kit.assert_dead("webhook")
    endpoints.answers.clear()
    for count in (1, 2, 3):
        assert kit.backfill("shop", again=True, why=f"time {count}").with_failed_call == 1
        kit.drain_and_run_all()
        assert len(sent_ids(endpoints)) == len(endpoints.accepted("shop")) == count
