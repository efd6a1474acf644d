"""Announcements and schedules among several simulated workers. A poll takes a second, so a quicker start needs them."""

from datetime import timedelta
from functools import partial
from itertools import pairwise

import pytest

from tests.simulation.disturbing import COMMANDS, delays_s, send
from tests.simulation.workers.application import TENANTS
from tests.simulation.workers.server import Chances
from tests.simulation.workers.simulation import simulated
from tests.tiers import seeds

SEEDS = seeds(quick=1, long=3, soak=0)


@pytest.mark.long_variants
@pytest.mark.promise("E51", "T13")
@pytest.mark.parametrize(("chances", "bound_s"), [(Chances(), 0.05), (Chances(lost_announcement=1), 1.3)])
def test_a_signal_wakes_its_task_at_once_or_with_the_next_poll(chances, bound_s):
    with simulated(chances=chances) as simulation:
        simulation.start_workers(3)
        for tenant in TENANTS * 3:
            simulation.client(partial(simulation.application.send, "signal", tenant))
            simulation.scheduler.run_for(0.7)
        simulation.require_rest()
        assert len(delays := list(delays_s(simulation))) == 12
        assert max(delays) < bound_s


@pytest.mark.long
@pytest.mark.promise("E51")
@pytest.mark.parametrize("seed", SEEDS)
def test_a_burst_that_exceeds_one_workers_processes_is_passed_to_the_others(seed):
    with simulated(seed) as simulation:
        workers = simulation.start_workers(4, concurrency=1)
        for _ in range(8):
            simulation.client(partial(send, simulation, *[simulation.application.add.s(1, 2, 3)] * 4))
            simulation.scheduler.run_for(0.5)
            assert [len(worker.running) for worker in workers] == [1, 1, 1, 1]
            simulation.scheduler.run_for(5.2)
        simulation.require_rest()


@pytest.mark.long
@pytest.mark.promise("T21")
@pytest.mark.parametrize("seed", SEEDS)
def test_each_occurrence_has_one_call_although_commands_fail_and_a_worker_leaves(seed):
    with simulated(seed, COMMANDS) as simulation:
        outbox = simulation.app.outbox
        first, *_ = simulation.start_workers(3)
        outbox.schedule_task("often", simulation.application.periodic.s(), every="2s")
        simulation.scheduler.run_for(9)
        first.shut_down()
        simulation.scheduler.run_for(12)
        simulation.client(partial(unschedule, simulation))
        simulation.require_rest()
        times = sorted(simulation.application.occurrences.values())
        assert len(times) >= 9
        assert {later - earlier for earlier, later in pairwise(times)} == {timedelta(seconds=2)}


def unschedule(simulation):
    simulation.server.chances = Chances()
    simulation.app.outbox.unschedule_task("often")
