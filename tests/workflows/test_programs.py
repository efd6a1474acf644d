"""Generated programs keep the rules for workflows. `OUTBOX_TEST_PROGRAMS=7,8` runs the programs of these seeds."""

import json
import logging
import os
from contextlib import closing

import pytest
from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.workflows import interpreter
from tests.workflows.driver import KitDriver
from tests.workflows.oracle import violations
from tests.workflows.programs import generate

pytestmark = pytest.mark.promise("T14", "T16", "T17", "T18")

QUICK = 80
PARTS = 20
PROGRAMS = 5_000


@pytest.fixture
def judged(caplog):
    """Return a function that runs programs in memory, and returns the broken rules by seed."""
    app = Celery("programs", broker="memory://", task_cls=DurableTask, set_as_current=False)
    current = {}
    interpreter.register(app, lambda _name: current["ledger"])
    caplog.set_level(logging.CRITICAL, logger="celery")
    caplog.set_level(logging.WARNING, logger="outbox")

    def run(seed):
        program = generate(seed)
        caplog.clear()
        with OutboxTest(app=app, bots={}) as kit:
            ledger = current["ledger"] = interpreter.Ledger(lambda: kit.now.timestamp())  # noqa: PLW0108 - the time changes
            driver = KitDriver(kit, app, program, ledger, lambda: caplog.messages)
            app.outbox.tasks.is_leaving = driver.is_leaving
            entries = driver.run()
        found = violations(program, entries, exact=True)
        if found and "OUTBOX_TEST_PROGRAMS" in os.environ:
            print(json.dumps(program), *entries, sep="\n")  # noqa: T201 - shown with the failure
        return found

    with closing(install(app, Settings(mongo_url="mongodb://127.0.0.1:1", hints=False))):
        yield lambda seeds: {seed: found for seed in seeds if (found := run(seed))}


def test_a_sample_of_programs_keeps_the_rules(judged):
    chosen = os.environ.get("OUTBOX_TEST_PROGRAMS")
    assert judged(map(int, chosen.split(",")) if chosen else range(QUICK)) == {}


def test_a_hold_during_a_run_applies_to_the_next_call(judged):
    assert judged([663, 2367]) == {}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", range(PARTS))
def test_many_programs_keep_the_rules(judged, part):
    assert judged(range(QUICK + part, QUICK + PROGRAMS, PARTS)) == {}
