"""Many workers cost MongoDB little, and those on standby still start work promptly."""

from contextlib import contextmanager
from functools import partial

import pytest

from tests.simulation.disturbing import delays_s, send
from tests.simulation.driving import OPERATOR, define, run_until
from tests.simulation.workers.application import TENANTS
from tests.simulation.workers.simulation import simulated
from tests.tiers import seeds

pytestmark = pytest.mark.promise("E51")


@contextmanager
def idle_workers(count=4, concurrency=2, seed=0, **options):
    with simulated(seed) as simulation:
        workers = simulation.start_workers(count, concurrency, **options)
        simulation.scheduler.run_for(4 + seed / 3)
        assert sum(one.dispatcher.poller.standby.is_active for one in workers) == count - 2
        yield simulation


def send_slow(simulation, count, **options):
    simulation.client(partial(send, simulation, *[simulation.application.add.s(1, 2, 8).set(**options)] * count))


def running(simulation):
    return [len(worker.running) for worker in simulation.workers]


def send_steadily(simulation, task, count, per_second):
    for _ in range(count):
        simulation.client(task.delay)
        simulation.scheduler.run_for(1 / per_second)


@pytest.mark.long
def test_idle_workers_keep_two_streams_open_and_most_of_them_rarely_poll():
    with idle_workers(6) as simulation:
        polls = []
        simulation.workers[-1].dispatcher.poller.on_polled.append(polls.append)
        simulation.scheduler.run_for(12)
        assert len(simulation.server.streams) == 2
        assert len(polls) == 2


@pytest.mark.long_variants
@pytest.mark.parametrize("seed", seeds(quick=1, long=4, soak=0))
@pytest.mark.parametrize(("fault", "bound_s"), [("", 0.5), ("is_down", 2), ("is_frozen", 2)])
def test_a_burst_uses_the_workers_on_standby(seed, fault, bound_s):
    with idle_workers(seed=seed) as simulation:
        if fault:
            setattr(simulation.broker, fault, True)
        send_slow(simulation, 8)
        simulation.scheduler.run_for(bound_s)
        assert running(simulation) == [2, 2, 2, 2]


@pytest.mark.long
def test_delayed_calls_use_the_workers_on_standby():
    with idle_workers() as simulation:
        send_slow(simulation, 8, countdown=3)
        simulation.scheduler.run_for(3.5)
        assert running(simulation) == [2, 2, 2, 2]


@pytest.mark.long_variants
@pytest.mark.parametrize("countdown", [0.5, 3])
def test_a_retry_does_not_always_return_to_the_idle_listener(countdown):
    with idle_workers(2) as simulation:

        @simulation.app.task(name="refuse", bind=True, shared=False, max_retries=None)
        def refuse(self):
            if simulation.scheduler.process.root.name == "worker-1":
                raise self.retry(countdown=countdown)

        simulation.client(refuse.delay)
        run_until(simulation, lambda: simulation.rows()[0]["state"] == "done")
        assert simulation.rows()[0]["claims"] > 1


@pytest.mark.long
def test_the_listener_keeps_calls_until_its_processes_are_busy_and_spreads_the_rest():
    with idle_workers(concurrency=6) as simulation:
        send_steadily(simulation, define(simulation, "plain", 8), 12, per_second=10)
        assert running(simulation) == [6, 2, 2, 2]


@pytest.mark.long
def test_a_killed_worker_soon_gets_no_more_work():
    with idle_workers() as simulation:
        simulation.workers[2].kill()
        send_steadily(simulation, define(simulation, "plain", 0.3), 40, per_second=10)
        delays = sorted(delays_s(simulation))
        assert len(delays) == 40
        assert delays[-3] < 0.1


@pytest.mark.long
def test_a_full_listener_is_replaced_while_the_broker_is_down():
    with idle_workers() as simulation:
        simulation.broker.is_down = True
        send_slow(simulation, 2)
        simulation.scheduler.run_for(4)
        send_steadily(simulation, define(simulation, "plain"), 5, per_second=3)
        assert [delay < 0.05 for delay in delays_s(simulation)] == [True] * 7


@pytest.mark.long
def test_slow_tasks_are_spread_without_a_broker():
    with idle_workers(concurrency=40) as simulation:
        simulation.broker.is_down = True
        simulation.scheduler.run_for(4)
        send_slow(simulation, 32)
        simulation.scheduler.run_for(0.5)
        assert sum(running(simulation)) == 32
        assert min(running(simulation)) >= 3


@pytest.mark.long
def test_a_large_burst_reaches_every_worker():
    with idle_workers(12, concurrency=1) as simulation:
        send_slow(simulation, 12)
        simulation.scheduler.run_for(0.5)
        assert running(simulation) == [1] * 12


def test_a_drain_that_needs_a_process_goes_to_a_worker_that_has_one():
    with idle_workers(concurrency=1, drain_in_pool=True) as simulation:
        send_slow(simulation, 2)
        simulation.scheduler.run_for(0.1)
        simulation.client(partial(simulation.application.send, "event", TENANTS[0]))
        simulation.scheduler.run_for(0.5)
        assert simulation.application.runs[-1].name == "notify"


@pytest.mark.parametrize("kind", ["plain", "event"])
def test_a_worker_on_standby_listens_as_soon_as_the_first_two_have_stopped(kind):
    with idle_workers() as simulation:
        for worker in simulation.workers[:2]:
            worker.shut_down()
        simulation.scheduler.run_for(0.2)
        simulation.client(partial(simulation.application.send, kind, TENANTS[0]))
        simulation.scheduler.run_for(0.1)
        assert simulation.application.runs


@pytest.mark.long
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_limit_that_is_set_during_a_standby_applies_within_two_seconds(is_frozen):
    with idle_workers() as simulation:
        name = simulation.application.add.name
        simulation.broker.is_frozen = is_frozen
        simulation.outbox.set_limit(f"task:{name}", concurrency=1, **OPERATOR)
        simulation.scheduler.run_for(2)
        assert bool(simulation.workers[-1].service.outbox.runtime.quotas(name)) is not is_frozen
        simulation.broker.is_frozen = False
        send_slow(simulation, 8)
        simulation.scheduler.run_for(2)
        assert sum(running(simulation)) == 1


def claims_under_load(workers, seconds):
    with idle_workers(workers, concurrency=16) as simulation:
        send_steadily(simulation, define(simulation, "plain", seconds), 300, per_second=200)
        simulation.run_to_rest()
        assert max(delays_s(simulation)) < 0.1
        return len({row["claim_id"] for row in simulation.rows()})


@pytest.mark.long
@pytest.mark.parametrize("seconds", [0.01, 0.1], ids=["the listener has room", "it passes calls on"])
def test_the_number_of_claims_does_not_grow_with_the_workers(seconds):
    few, many = claims_under_load(2, seconds), claims_under_load(6, seconds)
    assert many <= 1.1 * few
    assert many < 150
