"""Generated programs keep the rules for undos, however they are stopped."""

import json
import logging
from collections import Counter
from contextlib import closing

import pytest
from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.tasks.steps.interpreter import Ledger
from tests.tasks.undo import interpreter
from tests.tasks.undo.driver import UndoDriver
from tests.tasks.undo.oracle import coverage, violations
from tests.tasks.undo.programs import with_undos
from tests.tiers import seeds

pytestmark = [pytest.mark.promise("T32"), pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]

PART_SIZE = 5
SEEDS_WITH_SEVERAL_UNDOS = [27]


def run(program):
    """Run a program in memory, and return its ledger."""
    app = Celery("programs", broker="memory://", task_cls=DurableTask, set_as_current=False)
    ledger = Ledger(lambda: kit.now.timestamp())  # noqa: PLW0108 - the time changes
    interpreter.register(app, lambda _name: ledger, is_unique=program["root"]["is_unique"])
    settings = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
    with closing(install(app, settings)), OutboxTest(app=app, bots={}, real_clock=False) as kit:
        return UndoDriver(kit, app, program, ledger, list).run()


def judged(chosen):
    """Return the broken rules by seed. `pytest -s` shows what the programs have exercised."""
    broken = {}
    counts = Counter()
    for seed in chosen:
        program = with_undos(seed)
        entries = run(program)
        counts += coverage(program, entries)
        if found := violations(program, entries):
            broken[seed] = found
            print(json.dumps(program), *enumerate(entries), sep="\n")  # noqa: T201 - shown with the failure
    print(dict(sorted(counts.items())))  # noqa: T201 - as above
    return broken


@pytest.mark.long
@pytest.mark.parametrize("part", seeds(quick=1, long=39, soak=960))
def test_a_sample_of_programs_keeps_the_rules(caplog, part):
    caplog.set_level(logging.CRITICAL, logger="celery")
    assert judged(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}


@pytest.mark.parametrize("seed", SEEDS_WITH_SEVERAL_UNDOS)
def test_a_call_with_several_undos_keeps_the_rules(seed):
    assert judged([seed]) == {}
