"""One subscription delivers the events of all tenants."""

import pytest

from outbox_core import Match
from outbox_core.errors import InvalidInputError

pytestmark = pytest.mark.promise("E73")

OPERATOR = {"by": "ann", "why": "test"}


def subscribe(kit, endpoints, bot="webhook"):
    return kit.outbox.subscribe("*", "all", bot, vars=endpoints.vars("all"))


def publish(kit, **numbers):
    for tenant, number in numbers.items():
        kit.publish("paid", {"number": number}, tenant=tenant)
    kit.drain_and_run_all()


def test_it_gets_only_later_events_and_the_id_names_their_tenant(kit, endpoints):
    kit.publish("paid", {"number": 0}, tenant="acme")
    created = subscribe(kit, endpoints)
    assert subscribe(kit, endpoints) == created
    publish(kit, acme=1, **{"bolt.eu": 2})
    tenants = {one.event["data"]["number"]: one.headers["webhook-id"].partition("|")[0] for one in endpoints.requests}
    assert tenants == {1: "acme", 2: "bolt~eu"}
    assert {one.kind for one in kit.outbox.find_tasks(subscription="all")} == {"bot"}


@pytest.mark.parametrize("bot", ["webhook", "in-order"])
def test_410_pauses_it_for_all_tenants_and_a_tenants_pause_is_separate(kit, endpoints, bot):
    subscribe(kit, endpoints, bot)
    endpoints.answers["all"] = (410, {})
    publish(kit, acme=1)
    publish(kit, acme=2, bolt=3)
    kit.run_for("10m")
    assert len(endpoints.requests) == 1
    kit.outbox.update_subscription("*", "all", vars=endpoints.vars("new"))
    kit.outbox.pause_subscription("acme", "all", **OPERATOR)
    assert kit.outbox.resume_subscription("*", "all", **OPERATOR).rows == 1
    kit.drain_and_run_all()
    assert endpoints.accepted("new") == [3]
    kit.outbox.resume_subscription("acme", "all", **OPERATOR)
    kit.drain_and_run_all()
    assert sorted(endpoints.accepted("new")) == [1, 2, 3]


@pytest.mark.parametrize(("tenant", "delivered"), [(None, []), ("acme", [2])])
def test_its_bot_can_be_paused(kit, endpoints, tenant, delivered):
    kit.outbox.pause_bot("webhook", tenant, **OPERATOR)
    subscribe(kit, endpoints)
    publish(kit, acme=1, bolt=2)
    assert endpoints.accepted("all") == delivered
    assert kit.outbox.resume_bot("webhook", tenant, **OPERATOR).rows == 2 - len(delivered)
    kit.drain_and_run_all()
    assert sorted(endpoints.accepted("all")) == [1, 2]


def test_commands_manage_it_from_creation_to_removal(kit, endpoints, command):
    url = endpoints.vars("all")["url"]
    assert "all tenants" in command(
        f"subscriptions add --tenant '*' all --bot webhook --var url={url} --var secret=shop"
    )
    command("subscriptions update --tenant '*' all --type paid")
    publish(kit, acme=1, bolt=2)
    assert "all tenants" in command("subscriptions list --tenant acme")
    for verb in ("disable", "enable", "remove", "update --type x"):
        assert "is for all tenants" in command(f"subscriptions {verb} --tenant acme all", fails=True)
    command("subscriptions disable --tenant '*' all")
    assert "disabled" in command("explain subscription all --tenant acme")
    kit.publish("paid", {"number": 3}, tenant="acme")
    command("subscriptions enable --tenant '*' all")
    publish(kit, bolt=4)
    assert sorted(endpoints.accepted("all")) == [1, 2, 4]
    command("subscriptions backfill all --since 1d --why missed --yes")
    kit.drain_and_run_all()
    assert sorted(endpoints.accepted("all")) == [1, 2, 3, 4]
    assert "webhook" in command("explain event 1 --tenant acme")
    command("audit --tenant acme")
    command("erase-tenant acme --why left --yes")
    command("audit --tenant bolt")
    publish(kit, bolt=5)
    assert {one.tenant_id for one in kit.outbox.find_tasks(subscription="all")} == {"bolt"}
    command("subscriptions remove --tenant '*' all")
    publish(kit, bolt=6)
    assert sorted(endpoints.accepted("all")) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("verb", ["disable", "remove"])
def test_ending_it_drops_its_waiting_deliveries(kit, endpoints, command, verb):
    subscribe(kit, endpoints)
    endpoints.answers["all"] = (500, {})
    publish(kit, acme=1)
    command(f"subscriptions {verb} --tenant '*' all")
    kit.run_to_the_end()
    assert len(endpoints.requests) == 1


@pytest.mark.parametrize("verb", ["enable", "disable"])
@pytest.mark.parametrize(("first", "second"), [("acme", "*"), ("*", "acme")])
def test_it_cannot_share_an_id_with_a_tenants_subscription(kit, endpoints, command, first, second, verb):
    kit.outbox.subscribe(first, "all", "webhook", vars=endpoints.vars("first"))
    command(f"subscriptions {verb} --tenant '{first}' all")
    with pytest.raises(InvalidInputError, match="use another id"):
        kit.outbox.subscribe(second, "all", "webhook", vars=endpoints.vars("second"))


def test_resuming_it_for_one_tenant_names_the_pause_for_all(kit, endpoints, command):
    subscribe(kit, endpoints)
    endpoints.answers["all"] = (410, {})
    publish(kit, acme=1)
    output = command("resume subscription all --tenant acme --why test")
    assert "for all tenants is paused; use `outbox resume subscription --tenant '*' all`" in output


def test_tasks_and_their_ids_are_refused(app, endpoints):
    task = app.task(name="confirm", on=Match(types=["paid"]))(lambda _event: None)
    app.outbox.declare_subscriptions()
    subscribe(app, endpoints)
    before = app.outbox.subscriptions("*")
    for target in (task, "confirm", "elsewhere.task"):
        with pytest.raises(InvalidInputError, match="`on=`"):
            app.outbox.subscribe("*", "other", target)
        with pytest.raises(InvalidInputError, match="`on=`"):
            app.outbox.update_subscription("*", "all", bot_id=target)
    with pytest.raises(InvalidInputError, match="use another id"):
        app.outbox.subscribe("*", "confirm", "webhook", vars=endpoints.vars("all"))
    with pytest.raises(InvalidInputError, match="change its `on`"):
        app.outbox.update_subscription("*", "confirm", types=["other"])
    assert app.outbox.subscriptions("*") == before


def test_syncing_leaves_it_alone_even_if_a_new_task_has_its_id(app, endpoints, caplog):
    created = subscribe(app, endpoints)
    for name in ("all", "confirm"):
        app.task(name=name, on=Match(types=["paid"]))(lambda _event: None)
    app.outbox.declare_subscriptions()
    stored = {one.sub_id: one for one in app.outbox.subscriptions("*")}
    assert stored["all"] == created
    assert stored["confirm"].enabled
    assert "task all gets no events" in caplog.text
