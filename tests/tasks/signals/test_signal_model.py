"""Generated entities keep the rules for signals, with racing senders, crashes, replacements and operators."""

import logging
from contextlib import closing, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from outbox_core.wiring import open_postgres
from tests.harness.company import steps_in_company
from tests.observers.postgres.deployment import postgres_server
from tests.tasks.signals.signal_driver import SignalDriver
from tests.tasks.signals.signal_oracle import violations
from tests.tasks.signals.signal_programs import generate, register
from tests.tasks.signals.signal_rows import ServerTable, Table
from tests.tiers import seeds
from tests.workflows.interpreter import Ledger

pytestmark = pytest.mark.promise("T13")

PART_SIZE = 3


@contextmanager
def judging(caplog, table=Table):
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
            driver = SignalDriver(kit, app, current.program, current.ledger, lambda: caplog.messages, table=table)
            entries = driver.run()
        if found := violations(entries):
            print(current.program, *enumerate(entries), sep="\n")  # noqa: T201 - shown with the failure
        return found

    with closing(install(app, Settings(mongo_url="mongodb://127.0.0.1:1", hints=False))):
        yield lambda chosen: {seed: found for seed in chosen if (found := run(seed))}


@pytest.mark.parametrize("part", seeds(quick=1, long=59, soak=1_000))
def test_a_sample_of_entities_keeps_the_rules(caplog, part):
    with judging(caplog) as judge:
        assert judge(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}


@pytest.mark.long
def test_the_rules_hold_with_the_rows_on_a_postgresql_server(caplog):
    chosen = [seed for seed in range(20) if generate(seed)["has_sql"]]
    with postgres_server() as server:
        postgres = open_postgres(Settings(postgres_url=server.url))
        with closing(postgres.database), judging(caplog, partial(ServerTable, postgres.calls)) as judge:
            postgres.maintenance.ensure_schema()
            assert judge(chosen) == {}
