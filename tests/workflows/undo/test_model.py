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
from tests.tiers import seeds
from tests.workflows.interpreter import Ledger
from tests.workflows.small_pages import pages_for
from tests.workflows.undo import interpreter
from tests.workflows.undo.driver import UndoDriver
from tests.workflows.undo.oracle import coverage, violations
from tests.workflows.undo.programs import with_own_undos, with_undos

pytestmark = [pytest.mark.promise("T32"), pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]

PART_SIZE = 5
SEEDS_WITH_SEVERAL_UNDOS = [27]
SEEDS_WITH_A_FAILED_MEMBER = [41, 90]  # An operator retries it after the undo of its caller, which had its outcome.


def run(program):
    """Run a program in memory, and return its ledger."""
    app = Celery("programs", broker="memory://", task_cls=DurableTask, set_as_current=False)
    ledger = Ledger(lambda: kit.now.timestamp())  # noqa: PLW0108 - the time changes
    interpreter.register(app, lambda _name: ledger, is_unique=program["root"]["is_unique"])
    settings = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
    with (
        closing(install(app, settings)),
        OutboxTest(app=app, bots={}, real_clock=False) as kit,
        pages_for(program["seed"]),
    ):
        return UndoDriver(kit, app, program, ledger, list).run()


def judged(chosen, *, own_undos=False, starts_calls=False):
    """Return the broken rules by seed. `pytest -s` shows what the programs have exercised."""
    broken = {}
    counts = Counter()
    for seed in chosen:
        program = with_undos(seed, starts_calls=starts_calls)
        if own_undos:
            program = with_own_undos(program)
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


@pytest.mark.long
@pytest.mark.parametrize("part", seeds(quick=1, long=19, soak=960))
def test_a_sample_of_programs_with_undos_from_their_senders_keeps_the_rules(caplog, part):
    caplog.set_level(logging.CRITICAL, logger="celery")
    assert judged(range(part * PART_SIZE, (part + 1) * PART_SIZE), own_undos=True) == {}


@pytest.mark.long
@pytest.mark.parametrize("part", seeds(quick=1, long=19, soak=960))
def test_a_sample_of_programs_with_started_calls_keeps_the_rules(caplog, part):
    """Every other part has undos from the senders."""
    caplog.set_level(logging.CRITICAL, logger="celery")
    assert judged(range(part * PART_SIZE, (part + 1) * PART_SIZE), own_undos=bool(part % 2), starts_calls=True) == {}


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS_WITH_A_FAILED_MEMBER)
def test_a_failed_member_is_undone_with_a_caller_that_did_not_propagate_its_error(seed):
    assert judged([seed], own_undos=True) == {}


@pytest.mark.parametrize("seed", SEEDS_WITH_SEVERAL_UNDOS)
def test_a_call_with_several_undos_keeps_the_rules(seed):
    assert judged([seed]) == {}
