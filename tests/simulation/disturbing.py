"""Calls and faults for simulated workers, and the delays that result."""

from dataclasses import replace
from functools import partial

from outbox_core.common.limits import Limits
from tests.simulation.workers.application import TENANTS
from tests.simulation.workers.server import Chances
from tests.simulation.workers.simulation import simulated

ANNOUNCEMENTS = Chances(lost_announcement=0.2, late_announcement=0.2, doubled_announcement=0.2)
COMMANDS = replace(ANNOUNCEMENTS, slow_command=0.02, failed_command=0.02, lost_response=0.05)
LEASE_S = Limits().effect_lease.total_seconds()


def send_at_random(simulation, calls):
    application = simulation.application
    for _ in range(calls):
        application.send(simulation.random.choice(list(application.calls())), simulation.random.choice(TENANTS))
        simulation.scheduler.sleep(simulation.random.choice([0, 0, 0.05, 0.4]))


def disturb_at_random(simulation, faults):
    random = simulation.random
    for _ in range(faults):
        simulation.scheduler.run_for(random.uniform(0, 1.5))
        busy = [worker for worker in simulation.live_workers() if worker.dispatcher.held.running()]
        worker = random.choice(busy or simulation.live_workers())
        seconds = random.choice([2, 1.5 * LEASE_S])
        match random.choice(["kill", "shut down", "freeze", "cut off", "crash", "stall"]):
            case "kill":
                worker.kill()
                simulation.add_worker()
            case "shut down":
                worker.shut_down()
                simulation.add_worker()
            case "freeze":
                worker.freeze(seconds)
            case "cut off":
                worker.cut_off(seconds)
            case "crash":
                for job in worker.dispatcher.held.running()[:1]:
                    worker.crash(job)
            case "stall":
                simulation.server.writes_stalled_until = simulation.scheduler.monotonic() + seconds


def interleave(seed):
    with simulated(seed, COMMANDS) as simulation:
        simulation.start_workers(2 + seed % 3, drain_in_pool=seed % 4 == 3)
        simulation.client(partial(send_at_random, simulation, 20))
        disturb_at_random(simulation, faults=seed % 5)
        simulation.require_rest()
        assert simulation.application.runs
        return [(row["_id"], row["state"], row.get("claimed_by")) for row in simulation.server.versions]


def delays_s(simulation):
    """Return how long each claim came after its effect was due."""
    due = {}
    for row in simulation.server.versions:
        if row["state"] == "pending":
            due[row["_id"]] = row["not_before"]
        elif row["state"] == "claimed" and row["_id"] in due:
            yield (row["claimed_at"] - due.pop(row["_id"])).total_seconds()


def send(simulation, *signatures, expected=3):
    results = [signature.delay() for signature in signatures]
    simulation.application.expected += [(result, expected) for result in results]
