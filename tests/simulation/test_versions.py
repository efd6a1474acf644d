"""Simulated workers whose releases list different versions of a workflow."""

from collections import Counter
from functools import partial
from typing import NamedTuple

import pytest

from outbox_core import Limit, Match
from tests.simulation.driving import run_until
from tests.simulation.workers.services import simulated_site

pytestmark = pytest.mark.long

LIMITS = {
    "none": {},
    "concurrency": {"concurrency": 2},
    "rate": {"rate_limit": "20/s"},
    "per tenant": {"concurrency": 1, "per_tenant": True},
    "per key": {"limit": Limit("releases-customers", concurrency=1, per_key=True).using(key=lambda name: name[-1])},
    "lasting": {"limit": Limit("releases-orders", concurrency=100, until="finished")},
    "ordering key": {"ordering_key": lambda name: name},
}


class Step(NamedTuple):
    order: str
    name: str
    version: int
    release: tuple
    began: float
    ended: float


class Shop:
    def __init__(self, site):
        self.site = site
        self.simulation = site.simulation
        self.steps = []

    def start(self, *versions, service="shop", queue="celery", **options):
        """Start a worker. Without versions, its task does not have the option."""

        def work(name, step, version):
            began = self.site.now
            self.simulation.scheduler.sleep(0.05)
            self.steps.append(Step(name, step, version, versions, began, self.site.now))

        def order(task, name):
            name = name if isinstance(name, str) else name["subject"]
            task.step.run("begin", work, name, "begin", task.step.version)
            task.step.wait_for("delivered")
            task.step.run("end", work, name, "end", task.step.version)

        def define(release):
            declared = {"versions": versions} if versions else {}
            release.app.task(order, name="order", bind=True, shared=False, **declared, **options)

        return self.site.start({"other": set()}, service, queue, prepare=define)

    def order(self, worker, prefix, count=8):
        names = [f"{prefix}-{number}" for number in range(count)]
        send = worker.release.app.tasks["order"].apply_async
        self.simulation.client(lambda: [send([one], task_id=one, tenant=self.tenant(one)) for one in names])
        return names

    def deliver(self, names):
        signal = partial(self.site.outbox.signal, name="delivered")
        self.simulation.client(lambda: [signal(one, tenant=self.tenant(one)) for one in names])

    @staticmethod
    def tenant(name):
        return "acme" if name[-1] in "02468" else "bolt"

    def await_step(self, step, names, seconds=30):
        run_until(self.simulation, lambda: {one.order for one in self.steps if one.name == step} >= {*names}, seconds)
        self.site.run_for(1)

    def releases(self):
        return {(one.order.partition("-")[0], one.version, one.release) for one in self.steps}

    def rows(self, name="order"):
        return [row for row in self.simulation.rows() if row["bot_id"] == name]


@pytest.fixture
def shop():
    with simulated_site() as site:
        yield Shop(site)


@pytest.mark.parametrize("limit", LIMITS)
def test_calls_stay_with_their_release_through_a_deploy_and_a_rollback(shop, limit):
    start = partial(shop.start, **LIMITS[limit])
    first = start()
    old = shop.order(first, "old")
    shop.await_step("begin", old)
    second = start(2)
    shop.site.run_for(3)
    new, stranded = shop.order(first, "new"), shop.order(first, "stranded")
    shop.deliver(old)
    shop.await_step("begin", new + stranded, 10)
    shop.deliver(new)
    shop.await_step("end", old + new, 10)
    assert max(row["claims"] for row in shop.rows()) <= 4  # It was moved at most once before each of its two runs.
    shop.site.stop(second)
    shop.deliver(stranded)
    later = shop.order(first, "later")
    shop.await_step("begin", later, 10)
    shop.deliver(later)
    shop.await_step("end", later, 20)
    start(2)
    shop.await_step("end", stranded, 20)
    assert shop.releases() == {("old", 1, ()), ("new", 2, (2,)), ("stranded", 2, (2,)), ("later", 1, ())}
    assert set(Counter(one[:2] for one in shop.steps).values()) == {1}
    if limit == "concurrency":
        assert max(sum(one.began <= step.began < one.ended for one in shop.steps) for step in shop.steps) <= 2


def test_the_new_calls_that_were_left_to_a_killed_worker_all_start_after_the_rollback(shop):
    first, second = shop.start(), shop.start(1, 2)
    shop.site.run_for(3)
    second.kill()
    names = shop.order(first, "left", 200)
    shop.site.run_for(5)
    assert shop.steps == []
    shop.await_step("begin", names, 45)
    assert (shop.releases(), {row["claims"] for row in shop.rows()}) == ({("left", 1, ())}, {2})


def test_a_newer_worker_of_another_queue_gets_no_calls(shop):
    first = shop.start()
    shop.start(2, service="billing", queue="billing")
    shop.site.run_for(3)
    shop.await_step("begin", shop.order(first, "own"), 3)
    assert (shop.releases(), {row["claims"] for row in shop.rows()}) == ({("own", 1, ())}, {1})


@pytest.mark.parametrize("limit", ["none", "concurrency"])
def test_an_event_gets_the_newest_version_that_subscribes_to_it(shop, limit):
    shop.start(on=Match(types=["placed", "copied"]), **LIMITS[limit])
    shop.start(2, on=Match(types=["placed"]), **LIMITS[limit])
    shop.site.run_for(3)
    names = [f"{kind}-{number}" for kind in ("placed", "copied") for number in range(4)]
    for name in names:
        shop.site.publish(name.partition("-")[0], subject=name)
    shop.await_step("begin", names, 120)
    assert shop.releases() == {("placed", 2, (2,)), ("copied", 1, ())}


def test_a_scheduled_call_gets_the_newest_version(shop):
    first = shop.start()
    shop.start(1, 2)
    shop.site.run_for(3)
    first.release.app.outbox.schedule_task("often", first.release.app.tasks["order"].s("timed"), every=2)
    shop.site.run_for(20)
    assert shop.releases() == {("timed", 2, (1, 2))}


@pytest.mark.soak_variants
@pytest.mark.parametrize("limit", ["none", "concurrency"])
def test_a_backlog_of_a_missing_version_causes_no_busy_loop_and_delays_no_other_work(shop, limit):
    site, simulation = shop.site, shop.simulation

    def commands_in_a_minute():
        before = len(simulation.server.commands)
        site.run_for(60)
        return len(simulation.server.commands) - before

    first = shop.start(**LIMITS[limit])
    shop.await_step("begin", shop.order(first, "old", 1))
    when_idle = commands_in_a_minute()
    site.stop(first)
    shop.deliver(["old-0"])
    site.run_for(1)
    (row,) = shop.rows()
    copies = [{**row, "_id": f"acme|#task|old-{number}", "event_id": f"old-{number}"} for number in range(1, 10_000)]
    site.outbox.store.database["trigger_effects"].insert_many(copies)

    second = shop.start(2, **LIMITS[limit])
    sent_at = site.now
    new = shop.order(second, "new", 4)
    shop.await_step("begin", new, 5)
    assert max(one.began for one in shop.steps) - sent_at < 1.5
    site.run_for(10)
    assert Counter(row["queue"] for row in shop.rows())["celery#limit:order#version:1"] == 10_000

    claims = sum(row["claims"] for row in shop.rows())
    assert claims - 10_000 < 500  # Each had one claim before the release.
    assert commands_in_a_minute() - when_idle < 2 * 60
    assert 0 < sum(row["claims"] for row in shop.rows()) - claims <= 5 * 50
    assert shop.releases() == {("old", 1, ()), ("new", 2, (2,))}
