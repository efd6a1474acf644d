"""Generated programs keep the rules for workflows."""

import json
import logging
from contextlib import closing, contextmanager
from functools import partial

import pytest
from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.harness.company import steps_in_company
from tests.tiers import seeds
from tests.workflows import interpreter
from tests.workflows.driver import KitDriver
from tests.workflows.oracle import violations
from tests.workflows.programs import generate, with_retry_steps, with_step_options

pytestmark = pytest.mark.promise("T14", "T16", "T17", "T18")

PART_SIZE = 5
FAILED_BEFORE = [663, 2367]  # In both, a hold during a run applies to the next call.


@contextmanager
def judging(caplog, *, retry_steps=True, step_options=False, generate=generate):
    """Yield a function that runs programs in memory, and returns the broken rules by seed.

    Without `retry_steps`, the programs' handlers see errors that a retry cures, so the app allows such retries.
    """
    allow = () if retry_steps else ["handled-step-retried"]
    app = Celery("programs", broker="memory://", task_cls=DurableTask, set_as_current=False)
    current = {}
    interpreter.register(app, lambda _name: current["ledger"], **({} if retry_steps else {"retry_steps": False}))
    caplog.set_level(logging.CRITICAL, logger="celery")
    caplog.set_level(logging.WARNING, logger="outbox")

    def run(seed):
        program = with_retry_steps(generate(seed)) if retry_steps else generate(seed) | {"allows_retries": True}
        if step_options:
            program = with_step_options(program)
        caplog.clear()
        with OutboxTest(app=app, bots={}) as kit, steps_in_company():
            ledger = current["ledger"] = interpreter.Ledger(lambda: kit.now.timestamp())  # noqa: PLW0108 - the time changes
            driver = KitDriver(kit, app, program, ledger, lambda: caplog.messages)
            app.outbox.tasks.is_leaving = driver.is_leaving
            entries = driver.run()
        found = violations(program, entries, exact=True)
        if found:
            print(json.dumps(program), *entries, sep="\n")  # noqa: T201 - shown with the failure
        return found

    with closing(install(app, Settings(mongo_url="mongodb://127.0.0.1:1", hints=False), allow=allow)):
        yield lambda chosen: {seed: found for seed in chosen if (found := run(seed))}


@pytest.fixture
def judged(caplog):
    with judging(caplog, retry_steps=False) as judge:
        yield judge


@pytest.mark.parametrize("part", seeds(quick=1, long=31, soak=960))
def test_a_sample_of_programs_keeps_the_rules(judged, part):
    assert judged(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
@pytest.mark.parametrize("part", seeds(quick=1, long=23, soak=960))
def test_a_sample_of_programs_with_retry_steps_keeps_the_rules(caplog, part):
    """An operator may retry a task that has handled its error by naming the steps, but no automatic retry may."""
    with judging(caplog) as judge:
        assert judge(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
@pytest.mark.parametrize("part", seeds(quick=1, long=23, soak=960))
def test_a_sample_of_programs_with_step_options_keeps_the_rules(caplog, part):
    """Every other part has `retry_steps`."""
    with judging(caplog, retry_steps=bool(part % 2), step_options=True) as judge:
        assert judge(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
@pytest.mark.parametrize("part", seeds(quick=1, long=23, soak=960))
def test_a_sample_of_programs_with_started_calls_keeps_the_rules(caplog, part):
    """Every other part has `retry_steps`, and every third has step options."""
    starting = partial(generate, starts_calls=True)
    with judging(caplog, retry_steps=bool(part % 2), step_options=part % 3 == 2, generate=starting) as judge:
        assert judge(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}


def with_a_final_second_member(seed):
    """Return a program that is rarely generated: a member's final error follows an ordinary one.

    With the seed 0 it is the error of a step with its own options, and with 1 a timeout.
    """

    def node(name, **operation):
        operations = [{"name": f"p{seed}-{name}-operation", "handling": "none", **operation}]
        plain = {"async": False, "own_id": False, "ignores": False}
        return {"name": f"p{seed}-{name}", "retries": name == "root", "operations": operations, **plain}

    step = {"kind": "step", "fails": 9, "unstorable": False}
    wait = {"kind": "wait", "timeout": 1, "handling": "catch", "gives_up": True}
    final = wait if seed else {**step, "using": {"max_retries": 0}}
    members = [node("plain", **step), node("final", **final)]
    return {"seed": seed, "root": node("root", kind="call", canvas={"group": members}), "after": None, "actions": []}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
@pytest.mark.parametrize("seed", [0, 1])
def test_a_caller_repeats_no_member_if_the_error_of_any_is_final(caplog, seed):
    with judging(caplog, retry_steps=bool(seed), generate=with_a_final_second_member) as judge:
        assert judge([seed]) == {}


@pytest.mark.long
@pytest.mark.parametrize("seed", FAILED_BEFORE)
def test_a_program_that_has_failed_before_keeps_the_rules(judged, seed):
    assert judged([seed]) == {}
