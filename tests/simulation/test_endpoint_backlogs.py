"""The deliveries to a healthy endpoint do not wait for the backlogs of its tenant's other endpoints."""

from contextlib import contextmanager
from functools import partial

import pytest

from outbox_core.engine.model.flow import NO_FLOW, Flow
from outbox_core.subscriptions.bots import Bot
from outbox_core.telemetry.stored_meters import StoredMeters
from tests.simulation.workers.simulation import simulated

pytestmark = [pytest.mark.promise("E56"), pytest.mark.long]

PROCESSES = 4
FAIR = 3 * PROCESSES
"""How many other requests may start after a healthy endpoint's event, and before its request."""


class Shop:
    """One tenant's endpoints. Each but "healthy" takes 3 s, and fails if its name says so."""

    def __init__(self, simulation, flow):
        self.simulation = simulation
        self.outbox = simulation.outbox
        self.requests = []
        self.seconds = 3

        def deliver(_run, url):
            self.requests.append(url)
            simulation.scheduler.sleep(0.02 if url == "healthy" else self.seconds)
            if url.startswith("failing"):
                raise ConnectionError

        deliver.outbox_sends_webhooks = True
        simulation.bots.add(Bot(bot_id="deliver", function=deliver, flow=flow))

    def subscribe(self, name, count=0, *, to="changed", tenant="acme"):
        for url in [f"{name}{number}" for number in range(count)] or [name]:
            self.outbox.subscribe(tenant, url, "deliver", types=[to], vars={"url": url})

    def publish(self, kind, count=1):
        events = [{"type": kind, "subject": str(number)} for number in range(count)]
        self.simulation.client(partial(self.outbox.append_many, "acme", events))

    def run_until(self, condition):
        for _ in range(1_200):
            if condition():
                return
            self.simulation.scheduler.run_for(0.1)
        pytest.fail(f"not reached after {self.requests}")

    def requests_before_healthy(self, events=1):
        """Wait until the worker is busy, publish, and count the other requests until those events are delivered."""
        self.run_until(lambda: len(self.requests) >= 2 * PROCESSES)
        self.requests.clear()
        self.subscribe("healthy", to="paid")
        self.publish("paid", events)
        self.run_until(lambda: self.requests.count("healthy") == events)
        return len(self.requests) - events


@contextmanager
def running_shop(flow=NO_FLOW):
    with simulated() as simulation:
        shop = Shop(simulation, flow)
        simulation.start_workers(1, PROCESSES)
        yield shop
        assert not simulation.errors.lines


FLOWS = {
    "plain": NO_FLOW,
    "one key": Flow(ordering_key=lambda _: "all"),
    "many keys": Flow(ordering_key=lambda event: event.attributes.subject),
    "concurrency": Flow(concurrency=2),
    "rate": Flow(rate_limit="1/s"),
}


@pytest.mark.parametrize("kind", ["failing", "busy"])
@pytest.mark.parametrize("flow", FLOWS)
def test_a_delivery_passes_the_backlogs_of_other_endpoints(flow, kind):
    with running_shop(FLOWS[flow]) as shop:
        shop.subscribe(kind, 5)
        shop.publish("changed", 40)
        assert shop.requests_before_healthy() <= FAIR


@pytest.mark.parametrize("kind", ["failing", "busy"])
def test_it_does_not_wait_for_one_request_to_each_of_many_endpoints(kind):
    with running_shop() as shop:
        shop.subscribe(kind, 60)
        shop.publish("changed", 5)
        assert shop.requests_before_healthy() <= FAIR


def test_it_does_not_wait_for_a_turn_of_each_endpoints_queue():
    with running_shop() as shop:
        for number in range(30):
            shop.subscribe(f"busy{number}", to=f"changed{number}")
            shop.publish(f"changed{number}", 12)
            shop.simulation.scheduler.run_for(0.1)
        shop.run_until(lambda: "busy29" in shop.requests)
        shop.simulation.scheduler.run_for(10)
        assert shop.requests_before_healthy() <= FAIR


def test_it_passes_the_backlogs_of_subscriptions_for_all_tenants():
    with running_shop() as shop:
        shop.simulation.client(partial(shop.subscribe, "busy", 5, tenant="*"))
        shop.simulation.scheduler.run_for(20)
        shop.publish("changed", 40)
        assert shop.requests_before_healthy() <= FAIR


@pytest.mark.parametrize("flow", ["plain", "concurrency"])
def test_it_passes_retries_that_come_due_together(flow):
    with running_shop(FLOWS[flow]) as shop:
        shop.seconds = 0
        shop.subscribe("failing", 5)
        shop.publish("changed", 20)
        shop.run_until(lambda: len(shop.requests) >= 100)
        shop.seconds = 3
        shop.requests.clear()
        assert shop.requests_before_healthy() <= FAIR


def test_its_measured_wait_is_not_that_of_the_backlog(monkeypatch):
    timings = {}
    monkeypatch.setattr(
        StoredMeters, "settled", lambda _, effect, _how, timing: timings.update({effect.sub_id: timing})
    )
    with running_shop(FLOWS["concurrency"]) as shop:
        shop.subscribe("busy", 5)
        shop.publish("changed", 40)
        shop.simulation.scheduler.run_for(30)
        shop.requests_before_healthy()
        shop.run_until(lambda: timings.get("healthy"))
        assert timings["healthy"].wait < 15


def test_it_passes_backfills():
    with running_shop() as shop:
        shop.publish("changed", 40)
        shop.simulation.scheduler.run_for(2)
        shop.subscribe("busy", 5)
        for number in range(5):
            shop.outbox.backfill(f"busy{number}", tenant="acme", since="1h", by="ann", why="test")
        assert shop.requests_before_healthy() <= FAIR


@pytest.mark.parametrize("flow", ["plain", "concurrency"])
def test_an_endpoint_that_gets_the_same_events_as_failing_ones_does_not_keep_their_pace(flow):
    with running_shop(FLOWS[flow]) as shop:
        shop.subscribe("failing", 5)
        shop.subscribe("healthy")
        shop.publish("changed", 40)
        shop.run_until(lambda: shop.requests.count("healthy") == 40)
        assert len(shop.requests) - 40 <= 40
