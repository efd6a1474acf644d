"""Real dispatchers of several workers, on the in-memory database and a virtual clock. See `workers/`."""

import itertools
from datetime import timedelta
from functools import partial

import pytest

from outbox_core.common.limits import Limits
from tests.simulation.disturbing import (
    ANNOUNCEMENTS,
    LEASE_S,
    delays_s,
    interleave,
    send,
)
from tests.simulation.workers.application import TENANTS
from tests.simulation.workers.server import Chances
from tests.simulation.workers.simulation import simulated
from tests.tiers import seeds

pytestmark = [pytest.mark.promise("T02", "T04", "T09", "E26", "E51", "F01", "F03"), pytest.mark.timeout(900)]

KINDS = (
    "plain",
    "retry",
    "ordered",
    "limited",
    "unique",
    "transaction",
    "chain",
    "chord",
    "replace",
    "steps",
    "call",
    "group call",
    "event",
    "subscriber",
    "signal",
)


@pytest.mark.parametrize("seed", seeds(quick=1, long=29, soak=200))
def test_no_order_of_steps_and_faults_breaks_a_guarantee(seed):
    interleave(seed)


@pytest.mark.long
def test_a_seed_gives_the_same_history_again():
    assert interleave(5) == interleave(5)


def strike(kind, number, fault):
    """Apply a fault at one write that the workers make for a call. Returns False if there are fewer writes."""
    writes = itertools.count()
    struck = []
    with simulated(number, ANNOUNCEMENTS) as simulation:
        scheduler = simulation.scheduler
        workers = {worker.name: worker for worker in simulation.start_workers(2)}

        def on_write(collection, when):
            worker = workers.get(scheduler.process.name)
            is_work = worker is not None and collection not in {"workers", "ticks"}
            if is_work and fault.endswith(when) and next(writes) == number:
                struck.append(worker)
                if fault == "killed after":
                    worker.kill()
                else:
                    worker.freeze(3 * LEASE_S)

        simulation.server.on_write = on_write
        simulation.client(partial(simulation.application.send, kind, TENANTS[0]))
        simulation.run_to_rest()
        scheduler.run_for(max(worker.process.frozen_until for worker in workers.values()) - scheduler.monotonic() + 2)
        simulation.require_rest()
    return bool(struck)


@pytest.mark.long_variants
@pytest.mark.parametrize("kind", KINDS)
def test_a_worker_is_killed_at_some_writes(kind):
    struck = [strike(kind, number, "killed after") for number in (0, 3)]
    assert struck[0]


def test_a_launch_whose_worker_dies_after_its_run_record_still_ends_as_enqueued():
    with simulated() as simulation:
        workers = {worker.name: worker for worker in simulation.start_workers(2)}

        def on_write(collection, when):
            if (collection, when) == ("runs", "after"):
                workers[simulation.scheduler.process.name].kill()

        simulation.server.on_write = on_write
        simulation.client(partial(simulation.application.send, "subscriber", TENANTS[0]))
        simulation.require_rest()
        assert [(row["outcome"], row["claims"]) for row in simulation.rows() if row["kind"] == "launch"] == [
            ("enqueued", 2)
        ]


@pytest.mark.long
@pytest.mark.parametrize(
    "fault", ["killed after", "frozen before", pytest.param("frozen after", marks=pytest.mark.soak)]
)
@pytest.mark.parametrize("kind", KINDS)
def test_a_worker_fails_at_each_write(kind, fault):
    assert len(list(itertools.takewhile(partial(strike, kind, fault=fault), itertools.count()))) >= 2


@pytest.mark.long_variants
@pytest.mark.parametrize(("chances", "bound_s"), [(Chances(), 0.05), (Chances(lost_announcement=1), 1.3)])
def test_a_lost_announcement_delays_a_task_by_one_poll(chances, bound_s):
    with simulated(chances=chances) as simulation:
        simulation.start_workers(3)
        for kind in ("plain", "countdown") * 5:
            simulation.client(partial(simulation.application.send, kind, TENANTS[0]))
            simulation.scheduler.run_for(0.7)
        simulation.require_rest()
        assert len(delays := list(delays_s(simulation))) == 10
        assert max(delays) < bound_s


def start_long_tasks(simulation, count, seconds=4 * LEASE_S):
    simulation.client(partial(send, simulation, *[simulation.application.add.s(1, 2, seconds)] * count))
    simulation.scheduler.run_for(2)
    assert len(simulation.application.runs) == count


@pytest.mark.long
def test_long_tasks_keep_their_claims_while_only_reads_succeed():
    with simulated() as simulation:
        simulation.start_workers(3)
        start_long_tasks(simulation, 4)
        simulation.server.writes_stalled_until = simulation.scheduler.monotonic() + 1.5 * LEASE_S
        simulation.require_rest()
        assert len(simulation.application.runs) == 4


@pytest.mark.long
def test_an_outcome_is_stored_after_an_outage():
    with simulated() as simulation:
        simulation.start_workers(2)
        start_long_tasks(simulation, 1, seconds=6)
        simulation.server.writes_stalled_until = simulation.scheduler.monotonic() + 1.5 * LEASE_S
        simulation.scheduler.run_for(1.5 * LEASE_S + 2)
        assert [row["state"] for row in simulation.rows()] == ["done"]
        simulation.require_rest()


@pytest.mark.long
def test_a_run_is_ended_when_its_worker_learns_that_it_has_lost_the_claim():
    with simulated() as simulation:
        workers = simulation.start_workers(2)
        start_long_tasks(simulation, 1)
        next(worker for worker in workers if worker.running).cut_off(1.5 * LEASE_S)
        simulation.require_rest()
        assert [run.ended for run in simulation.application.runs] == [False, True]


@pytest.mark.long
def test_a_warm_shutdown_stores_its_outcomes_and_releases_the_rest():
    with simulated() as simulation:
        simulation.client(partial(send, simulation, *[simulation.application.add.s(1, 2)] * 60))
        simulation.scheduler.run_for(1)
        leaving = simulation.add_worker()
        simulation.scheduler.run_for(0.2)
        assert leaving.dispatcher.held.waiting()
        leaving.shut_down()
        simulation.scheduler.run_for(1)
        assert leaving.process.is_dead
        assert {row["state"] for row in simulation.rows()} == {"done", "pending"}
        simulation.start_workers(1)
        simulation.require_rest()


def test_a_crashed_task_runs_again_before_newer_ones():
    with simulated() as simulation:
        (worker,) = simulation.start_workers(1, concurrency=1)
        start_long_tasks(simulation, 1, seconds=10)
        simulation.client(partial(send, simulation, simulation.application.add.s(1, 2)))
        simulation.scheduler.run_for(1)
        simulation.server.writes_stalled_until = simulation.scheduler.monotonic() + 0.2
        worker.crash(*worker.dispatcher.held.running())
        simulation.require_rest()
        first, second, _ = simulation.application.runs
        assert first.effect_id == second.effect_id


def test_a_drain_leaves_the_process_of_a_crashed_task_free():
    with simulated() as simulation:
        (worker,) = simulation.start_workers(1, concurrency=1)
        start_long_tasks(simulation, 1, seconds=10)
        rooms = []

        def drain():
            simulation.scheduler.sleep(0.1)
            rooms.append(worker.dispatcher.claimer.take_room(1))

        simulation.server.writes_stalled_until = simulation.scheduler.monotonic() + 0.2
        worker.crash(*worker.dispatcher.held.running())
        simulation.client(drain)
        simulation.require_rest()
        assert rooms == [0]


@pytest.mark.long
def test_a_worker_stops_claiming_while_its_outcomes_are_stored_too_slowly():
    limits = Limits(claim_batch=10, slice_time=timedelta(seconds=1))
    with simulated(limits=limits) as simulation:
        (worker,) = simulation.start_workers(1)
        writer = worker.dispatcher.held.writer
        write = writer.write
        writer.write = lambda finished, **options: (simulation.scheduler.sleep(5), write(finished, **options))
        simulation.client(partial(send, simulation, *[simulation.application.add.s(1, 2, 0.2)] * 80))
        simulation.scheduler.run_for(5)
        assert 10 <= len(simulation.application.runs) < 30
        writer.write = write
        simulation.require_rest()
