"""Generated workflows keep their paths through rolling deploys and rollbacks."""

import logging
from collections import Counter
from contextlib import closing

import pytest
from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.tiers import seeds
from tests.workflows.release_driver import ReleaseDriver
from tests.workflows.release_interpreter import register
from tests.workflows.release_plans import generate, has_calls, with_started_calls
from tests.workflows.small_pages import pages_for

pytestmark = [pytest.mark.promise("T30"), pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]

PART_SIZE = 6


class Model:
    def __init__(self, app, monkeypatch, *, allows_return):
        self.allows_return = allows_return
        self.app = app
        self.monkeypatch = monkeypatch
        self.driver = None
        self.counts = Counter()
        register(app, lambda: self.driver)

    def violations(self, chosen, *, starts_calls=False):
        """Return the broken rules by seed."""
        plans = (generate(seed, allows_return=self.allows_return) for seed in chosen)
        if starts_calls:
            plans = map(with_started_calls, filter(has_calls, plans))
        return {plan.seed: found for plan in plans if (found := self._run(plan))}

    def _run(self, plan):
        with OutboxTest(app=self.app, bots={}) as kit, self.monkeypatch.context() as patch, pages_for(plan.seed):
            driver = self.driver = ReleaseDriver(kit, self.app, plan)
            patch.setattr("outbox_core.workflows.branch_order._PATIENCE_S", 0.05)
            patch.setattr(self.app.outbox.tasks, "is_leaving", driver.is_leaving)
            patch.setattr(kit.outbox.runtime.checks, "on_failure", driver.report)
            driver.run()
        self.counts += driver.oracle.counts
        if driver.oracle.violations:
            print(plan, *driver.ledger, sep="\n")  # noqa: T201 - shown with the failure
        return driver.oracle.violations


@pytest.fixture
def model(caplog, monkeypatch, allow):
    app = Celery("releases", broker="memory://", task_cls=DurableTask, set_as_current=False)
    caplog.set_level(logging.CRITICAL, logger="celery")
    caplog.set_level(logging.CRITICAL, logger="outbox")
    with closing(install(app, Settings(mongo_url="mongodb://127.0.0.1:1", hints=False), allow=allow)):
        yield Model(app, monkeypatch, allows_return=bool(allow))


@pytest.mark.long
@pytest.mark.parametrize("allow", [(), ("step-not-reached",)], ids=["default", "allowing returns"])
@pytest.mark.parametrize("part", seeds(quick=1, long=16, soak=500))
def test_a_sample_of_deploys_keeps_every_call_on_its_path(model, part):
    assert model.violations(range(part * PART_SIZE, (part + 1) * PART_SIZE)) == {}


@pytest.mark.long
@pytest.mark.parametrize("allow", [(), ("step-not-reached",)], ids=["default", "allowing returns"])
@pytest.mark.parametrize("part", seeds(quick=1, long=8, soak=500))
def test_a_sample_of_deploys_with_started_calls_keeps_every_call_on_its_path(model, part):
    assert model.violations(range(part * 2 * PART_SIZE, (part + 1) * 2 * PART_SIZE), starts_calls=True) == {}
