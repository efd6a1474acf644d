"""Generated entities keep the rules for signals, with racing senders, crashes, replacements and operators."""

import logging
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest
from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.harness.company import steps_in_company
from tests.tasks.signals.signal_driver import SignalDriver
from tests.tasks.signals.signal_oracle import violations
from tests.tasks.signals.signal_programs import generate, register
from tests.tiers import seeds
from tests.workflows.interpreter import Ledger

pytestmark = pytest.mark.promise("T13")

PART_SIZE = 3


@contextmanager
def judging(caplog):
    """Yield a function that runs programs in memory, and returns the broken rules by seed."""
    app = Celery("entities", broker="memory://", task_cls=DurableTask, set_as_current=False)
    current = SimpleNamespace()
    register(app, current)
    caplog.set_level(logging.CRITICAL, logger="celery")
    caplog.set_level(logging.WARNING, logger="outbox")

    def run(seed):
        caplog.clear()
        with OutboxTest(app=app, bots={}) as kit, steps_in_company():
            current.program = generate(seed)
            current.ledger = Ledger(lambda: kit.now.timestamp())  # noqa: PLW0108 - the time changes
            entries = SignalDriver(kit, app, current.program, current.ledger, lambda: caplog.messages).run()
        if found := violations(entries):
            print(current.program, *enumerate(entries), sep="\n")  # noqa: T201 - shown with the failure
        return found

    with closing(install(app, Settings(mongo_url="mongodb://127.0.0.1:1", hints=False))):
        yield lambda chosen: {seed: found for seed in chosen if (found := run(seed))}


@pytest.mark.parametrize("part", seeds(quick=1, long=59, soak=1_000))
def test_a_sample_of_entities_keeps_the_rules(caplog, part):
    with judging(caplog) as judge:
        assert judge(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}
