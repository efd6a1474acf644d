"""Define tasks on simulated workers, run them and pause them."""

from collections import Counter

import pytest

from outbox_core import Batch
from tests.simulation.workers.threads import Process

OPERATOR = {"by": "ann", "why": "test"}
OPTIONS = {
    "plain": {},
    "paused": {},
    "rate": {"rate_limit": "1000/s"},
    "narrow": {"concurrency": 2},
    "each": {"concurrency": 1, "per_tenant": True},
    "keyed": {"ordering_key": lambda: "key"},
    "batch": {"batch": Batch(size=2, wait=0)},
}


def define(simulation, name, seconds=0.1, **options):
    def work(_calls=None):
        with simulation.application.noted(seconds=0):
            simulation.scheduler.sleep(seconds)

    return simulation.app.task(work, name=name, shared=False, **(options or OPTIONS[name]))


def run_until(simulation, condition, seconds=30):
    for _ in range(10 * seconds):
        simulation.scheduler.run_for(0.1)
        if condition():
            return
    pytest.fail(f"not reached: {Counter((row['bot_id'], row['state']) for row in simulation.rows())}")


def change_pause(site, change, name):
    if name:
        site.simulation.scheduler.spawn(Process("operator"), lambda: change(name, by="ann", why="a test"))
        site.run_for(5)
