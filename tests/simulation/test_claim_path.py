"""All kinds of work share a worker fairly, and their commands do not grow with the tenants."""

from collections import Counter
from functools import partial
from unittest.mock import patch

import pytest
from celery import chain, chord

from outbox_core import Batch
from outbox_core.common.limits import Limits
from outbox_core.engine.model.effect import NewTask
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.tasks.data import Retention
from outbox_core.subscriptions.bots import Bot
from tests.harness.workers import report
from tests.simulation.disturbing import send
from tests.simulation.driving import OPERATOR, OPTIONS, define, run_until
from tests.simulation.workers.simulation import simulated
from tests.tiers import seeds

pytestmark = pytest.mark.promise("E57")


def store_unknown(simulation, count, message="{}", first=0):
    ids = (f"gone-{number}" for number in range(first, first + count))
    calls = [NewTask(tenant_id="acme", task_id=one, bot_id="gone", message=message) for one in ids]
    simulation.outbox.tenant("acme").effects.enqueue(calls)


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(quick=1, long=4, soak=20))
def test_everything_runnable_starts_within_a_bounded_number_of_other_starts(seed):
    with simulated(seed) as simulation:
        random, runs = simulation.random, simulation.application.runs
        tasks = {name: define(simulation, name) for name in OPTIONS}
        simulation.outbox.pause_tasks("paused", **OPERATOR)
        store_unknown(simulation, 60)
        for name in ["paused"] * 60 + ["plain"] * 200:
            tasks[name].apply_async(tenant="acme")
        for _ in range(1 + seed % 2):
            simulation.add_worker()
        run_until(simulation, lambda: len(runs) >= 15)
        before = len(runs)
        sent = {}

        def send_others():
            for name in random.sample(["plain", "rate", "narrow", "each", "keyed", "batch"] * 3, 18):
                result = tasks[name].apply_async(
                    tenant=f"t{random.randrange(4)}", queue=random.choice(["celery", "mail"])
                )
                sent[result.id] = name

        simulation.client(send_others)
        run_until(
            simulation,
            lambda: sum(row["event_id"] in sent and row["state"] == "done" for row in simulation.rows()) == 18,
        )
        assert len(runs) - before < 120
        assert "paused" not in {run.name for run in runs}
        assert sum(row["claims"] for row in simulation.rows() if row["bot_id"] == "paused") <= 20
        assert sum(row["claims"] for row in simulation.rows() if row["bot_id"] == "gone") <= 40
        assert not simulation.errors.lines


@pytest.mark.long
def test_limited_work_does_not_starve_plain_tasks():
    with simulated() as simulation:
        for task in [define(simulation, "rate"), define(simulation, "plain")] * 60:
            task.delay()
        simulation.start_workers(1)
        counts = Counter(run.name for run in simulation.application.runs)
        assert min(counts["rate"], counts["plain"]) >= counts.total() // 5 > 5


@pytest.mark.long
def test_calls_that_were_set_aside_expire_are_revoked_and_run_once_they_can():
    with simulated() as simulation:
        paused = define(simulation, "paused", 0)
        simulation.outbox.pause_tasks("paused", **OPERATOR)
        store_unknown(simulation, 20, '{"args": [], "kwargs": {}}')
        store_unknown(simulation, 5, '{"args": [], "kwargs": {}, "expires": 5.0}', first=20)
        for _ in range(20):
            paused.delay()
        simulation.start_workers(1)
        assert simulation.rows()[19]["queue"] == "#limit:gone"
        assert (
            simulation.outbox.store.part(MongoMetricsStore)._due_by_queue(simulation.scheduler.now(), [], [])[""] > 15
        )
        simulation.client(partial(simulation.outbox.revoke, "gone-19"))
        simulation.scheduler.run_for(20)
        assert Counter(row.get("outcome") for row in simulation.rows()) == {None: 39, "revoked": 1, "expired": 5}
        define(simulation, "gone", 0, max_retries=0)
        simulation.client(partial(simulation.outbox.resume_tasks, "paused", **OPERATOR))
        simulation.run_to_rest()
        assert Counter(run.name for run in simulation.application.runs) == {"gone": 19, "paused": 20}


def signatures(simulation, kind, seconds):
    task = define(simulation, kind if kind in OPTIONS else "plain", seconds)
    canvases = {"chain": [chain(task.si(), task.si())], "chord": [chord([task.si()], task.si())]}
    return canvases.get(kind, [task.si(), task.si()])


def writes_of_the_main_process(kind, tenants):
    with simulated() as simulation:
        calls = signatures(simulation, kind, 0.3)
        for number in range(tenants):
            for call in calls:
                call.clone().apply_async(tenant=f"t{number}")
        simulation.server.distance_s = 0.005
        simulation.add_worker(32)
        simulation.run_to_rest()
        assert {row["state"] for row in simulation.rows()} == {"done"}
        return sum(command[2] == "write" for command in simulation.server.commands)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["chain", "chord", "keyed", "each", "rate", "batch"])
def test_sixteen_tenants_cost_about_as_many_writes_as_two(kind):
    assert writes_of_the_main_process(kind, 16) < writes_of_the_main_process(kind, 2) + 14


def test_a_delayed_call_that_fills_a_batch_starts_it():
    with simulated() as simulation:
        task = define(simulation, "batch", batch=Batch(size=2, wait="10m"))
        task.delay()
        task.apply_async(countdown=6)
        simulation.add_worker()
        simulation.scheduler.run_for(6.5)
        assert [row["state"] for row in simulation.rows()] == ["done", "done"]


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(quick=1, long=3, soak=10))
def test_a_burst_of_slow_tasks_after_quick_ones_uses_every_process(seed):
    with simulated(seed) as simulation:
        add = simulation.application.add
        workers = simulation.start_workers(4)
        for _ in range(3):
            for _ in range(20):
                simulation.client(partial(send, simulation, add.s(1, 2, 0.002)))
                simulation.scheduler.run_for(0.03)
            simulation.client(partial(send, simulation, *[add.s(1, 2, 3)] * 8))
            simulation.scheduler.run_for(0.5)
            assert [len(worker.running) for worker in workers] == [2, 2, 2, 2]
            simulation.scheduler.run_for(6)


@pytest.mark.long
def test_a_worker_with_the_default_retention_does_not_review_tasks_every_minute():
    with (
        simulated() as simulation,
        patch.object(Retention, "_review_page", autospec=True, side_effect=Retention._review_page) as review,
    ):
        simulation.start_workers(1)
        simulation.scheduler.run_for(130)
    assert review.call_count == 1


def test_a_worker_with_only_plain_tasks_starts_no_thread_for_other_features():
    with simulated() as simulation:
        (worker,) = simulation.start_workers(1)
        simulation.client(partial(send, simulation, simulation.application.add.s(1, 2)))
        simulation.require_rest()
        # The simulated application has a bot, so one of these watches for events.
        assert (
            sum(not thread.dead and thread.process is worker.process for thread in simulation.scheduler._threads) == 9
        )


@pytest.mark.long
@pytest.mark.parametrize(
    ("backlog", "other", "queue"),
    [("plain", "narrow", "celery"), ("plain", "keyed", "mail"), ("narrow", "plain", "celery")],
)
def test_the_queues_of_a_tenant_take_turns_for_its_slots(backlog, other, queue):
    with simulated(limits=Limits(tenant_slots=1)) as simulation:
        store_unknown(simulation, 30)
        for task in [define(simulation, backlog, 0.5)] * 20:
            task.apply_async(tenant="acme")
        late = define(simulation, other)
        simulation.start_workers(1)
        simulation.client(partial(late.apply_async, tenant="acme", queue=queue))
        simulation.scheduler.run_for(2)
        assert other in {run.name for run in simulation.application.runs}
        assert sum(row["claims"] for row in simulation.rows() if row["bot_id"] == "gone") < 10


@pytest.mark.long
def test_calls_that_were_set_aside_get_their_priority_back():
    with simulated() as simulation:
        store_unknown(simulation, 40, '{"args": [], "kwargs": {}}')
        simulation.start_workers(1)[0].shut_down()
        simulation.scheduler.run_for(2)
        define(simulation, "gone", max_retries=0)
        define(simulation, "plain")
        urgent = {"tenant_id": "acme", "bot_id": "plain", "message": '{"args": [], "kwargs": {}}', "rank": -1}
        simulation.outbox.tenant("acme").effects.enqueue([NewTask(task_id=f"u{n}", **urgent) for n in range(40)])
        simulation.start_workers(1)
        assert [run.name for run in simulation.application.runs[:40]].count("gone") <= 8


def test_a_worker_that_lacks_a_task_delays_a_call_once_if_another_has_the_task():
    with simulated() as simulation:
        store_unknown(simulation, 1)
        simulation.add_worker()
        for _ in range(5):
            simulation.outbox.store.workers.record(report("busy", worker_id="busy", tasks=("gone",)))
            simulation.scheduler.run_for(10)
        assert [row["claims"] for row in simulation.rows()] == [1]


@pytest.mark.long
def test_a_slow_endpoint_does_not_delay_the_deliveries_to_a_healthy_one():
    with simulated() as simulation:
        scheduler = simulation.scheduler
        started = {"slow": [], "healthy": []}

        def deliver(_run, url):
            started[url].append(scheduler.monotonic())
            scheduler.sleep(5 if url == "slow" else 0.02)

        def append(kind, count):
            for number in range(count):
                simulation.outbox.append("acme", event_id=f"{kind}-{number}", type=kind)

        deliver.outbox_sends_webhooks = True
        simulation.bots.add(Bot(bot_id="deliver", function=deliver))
        for url in started:
            simulation.outbox.subscribe("acme", url, "deliver", types=[url], vars={"url": url})
        simulation.start_workers(1, 4)
        simulation.client(partial(append, "slow", 12))
        scheduler.run_for(2)
        sent_at = scheduler.monotonic()
        simulation.client(partial(append, "healthy", 12))
        scheduler.run_for(2)
        assert len(started["slow"]) == 2
        assert any("#limit:#endpoint:" in (row.get("queue") or "") for row in simulation.rows())
        simulation.run_to_rest()
        assert [len(times) for times in started.values()] == [12, 12]
        assert max(started["healthy"]) - sent_at < 2
        assert {row["state"] for row in simulation.rows()} == {"done"}
        assert not simulation.errors.lines
