"""Real workers deliver to many endpoints, of which some are silent, throttle or are gone."""

import time

import pytest

from tests.tasks.deployment import deployment
from tests.waiting import wait_until
from tests.webhook.servers import SILENT, VARIABLES

pytestmark = [pytest.mark.promise("E56", "E71", "E72"), pytest.mark.alone]

BOTS = """
from outbox_core import bot
from outbox_core.webhook import webhook
bot("in-order", ordering_key=lambda event: "all")(webhook)
bot("limited", rate_limit="1/s")(webhook)
bot("unserved", queue="unserved")(lambda run: None)
bot("plain")(lambda run: None)
"""
TENANTS = [f"shop{number}" for number in range(10)]
EVENTS = 10
WORKERS = 2
PROCESSES = 4


@pytest.fixture
def outbox(tmp_path, mongo_server, proxy):
    with deployment(tmp_path, mongo_server) as shop:
        shop.use_default_limits()
        with (tmp_path / "tasks.py").open("a") as module:
            module.write(BOTS)
        for number in range(WORKERS):
            shop.worker(f"-c{PROCESSES}", f"-nworker{number}@test", OUTBOX_WEBHOOK_PROXY=proxy.url, **VARIABLES)
        yield shop.app.outbox


def publish(outbox, numbers, tenants=TENANTS):
    with outbox.batch():
        for number in numbers:
            for tenant in tenants:
                outbox.publish("paid", {"number": number}, tenant=tenant)


def test_80_healthy_endpoints_get_every_event_in_order_beside_20_others(outbox, endpoints, proxy):
    names = [f"endpoint{number}" for number in range(100)]
    silent, throttling, gone, healthy = names[:7], names[7:14], names[14:20], names[20:]
    endpoints.answers = dict.fromkeys(silent, SILENT) | dict.fromkeys(gone, (410, {}))
    endpoints.answers |= dict.fromkeys(throttling, (429, {"Retry-After": "600"}))
    unordered = names[:20:2]
    for number, name in enumerate(names):
        bot = "webhook" if name in unordered else "in-order"
        outbox.subscribe(TENANTS[number % len(TENANTS)], name, bot, vars=endpoints.vars(name))
    publish(outbox, range(EVENTS))
    wait_until(lambda: all(len(endpoints.accepted(name)) == EVENTS for name in healthy), timeout=180)
    refused = {name: len(endpoints.requests_to(name)) for name in (*throttling, *gone)}
    publish(outbox, [EVENTS])
    wait_until(lambda: all(len(endpoints.accepted(name)) > EVENTS for name in healthy), timeout=60)

    assert {name: endpoints.accepted(name) for name in healthy} == {name: [*range(EVENTS + 1)] for name in healthy}
    for name, count in refused.items():
        in_flight = WORKERS * PROCESSES // 2 if name in unordered else 1
        assert 1 <= len(endpoints.requests_to(name)) == count <= in_flight
    assert {pause.scope.name for pause in outbox.paused()} == set(gone)
    assert list(outbox.dead_letters()) == []
    assert len(proxy.requests) >= len(healthy) * (EVENTS + 1)


def test_a_backlog_waits_for_the_end_of_a_hold_and_is_then_delivered_once(outbox, endpoints):
    endpoints.answers["shop"] = (503, {"Retry-After": "8"})
    outbox.subscribe("acme", "shop", "webhook", vars=endpoints.vars("shop"))
    publish(outbox, range(200), ["acme"])
    wait_until(lambda: endpoints.requests)
    time.sleep(1)
    endpoints.answers.clear()
    wait_until(lambda: len(endpoints.accepted("shop")) >= 200, timeout=90)
    during_hold = [request for request in endpoints.requests if request.at < endpoints.requests[0].at + 8]
    assert len(during_hold) <= WORKERS * PROCESSES // 2
    assert sorted(endpoints.accepted("shop")) == list(range(200))


@pytest.mark.promise("E73")
def test_410_pauses_a_webhook_for_all_tenants_and_keeps_their_deliveries(outbox, endpoints):
    def wait_for_paused(count):
        wait_until(lambda: len(list(outbox.find_tasks(subscription="all", state="paused"))) == count, timeout=40)

    endpoints.answers["all"] = (410, {})
    outbox.subscribe("*", "all", "webhook", vars=endpoints.vars("all"))
    publish(outbox, [0], ["acme"])
    wait_for_paused(1)
    publish(outbox, [1, 2])  # The workers are idle, so their drains store launches already claimed.
    wait_for_paused(21)
    assert len(endpoints.requests) == 1
    endpoints.answers.clear()
    outbox.resume_subscription("*", "all", by="ann", why="it is back")
    wait_until(lambda: len(endpoints.accepted("all")) >= 21, timeout=40)
    assert sorted(endpoints.accepted("all")) == [0, *[1] * 10, *[2] * 10]


@pytest.mark.promise("E73")
def test_a_pause_holds_the_launches_of_another_bot_that_a_drain_has_claimed(outbox):
    outbox.subscribe("*", "all", "plain")
    outbox.pause_subscription("acme", "all", by="ann", why="test")
    for number in range(5):
        publish(outbox, [number], ["acme"])
        wait_until(lambda count=number + 1: len(list(outbox.find_tasks(subscription="all", state="paused"))) == count)
    assert list(outbox.find_tasks(subscription="all", state="succeeded")) == []


def hold_endpoint(outbox, endpoints, tenant, bot):
    endpoints.answers["held"] = (429, {"Retry-After": "600"})
    outbox.subscribe(tenant, "held", bot, types=["paid"], vars=endpoints.vars("held"))
    publish(outbox, [0], ["acme"])
    wait_until(lambda: endpoints.requests)
    time.sleep(2)  # Workers read the holds this often.


def test_a_held_backlog_is_not_overdue_and_follows_a_new_url(outbox, endpoints):
    hold_endpoint(outbox, endpoints, "*", "webhook")
    publish(outbox, [1, 2])
    wait_until(lambda: any(limit.waiting for limit in outbox.limits()))
    outbox.subscribe("bolt", "unserved", "unserved", types=["paid"])
    publish(outbox, [3], ["bolt"])
    wait_until(lambda: outbox.overview().oldest_due.keys() == {"bolt"})
    outbox.update_subscription("*", "held", vars=endpoints.vars("new"))
    wait_until(lambda: len(endpoints.accepted("new")) >= 22)
    assert sorted(endpoints.accepted("new")) == [0, *[1] * 10, *[2] * 10, 3]


def test_a_held_backlog_does_not_use_the_rate_of_its_bot(outbox, endpoints):
    hold_endpoint(outbox, endpoints, "acme", "limited")
    outbox.subscribe("acme", "healthy", "limited", types=["shipped"], vars=endpoints.vars("healthy"))
    publish(outbox, range(300), ["acme"])
    wait_until(lambda: len(list(outbox.find_tasks(subscription="held"))) >= 300)
    outbox.publish("shipped", {"number": 1}, tenant="acme")
    wait_until(lambda: endpoints.accepted("healthy") == [1], timeout=30)
