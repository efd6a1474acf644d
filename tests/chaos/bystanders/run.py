"""One chaos run in which the faults of applications are the only faults, and all settings have their defaults."""

import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass, field
from importlib import import_module

import pytest

from outbox_core.dev import EmbeddedMongo, EmbeddedRedis
from tests.acceptance.stack import SHORT, running_stack
from tests.chaos.bystanders.deployment import BystanderDeployment
from tests.chaos.bystanders.ending import end_and_judge
from tests.chaos.bystanders.faults import Faults
from tests.chaos.bystanders.trickle import start_bystanders
from tests.chaos.lanes import throw_plan
from tests.chaos.plan import make_plan
from tests.chaos.run import Run
from tests.oracle.bystander_checks import Findings

_APP = "tests.chaos.bystanders.application"


@dataclass
class BystanderLedger:
    run: Run
    thrown: Counter = field(default_factory=Counter)
    findings: Findings = field(default_factory=Findings)
    troubles: list = field(default_factory=list)
    """What kept a fault or a process from its work."""
    elapsed_s: float = 0.0

    @property
    def violations(self):
        return [*self.troubles, *self.findings.violations]


def run_bystanders(run):
    """MongoDB has one member and no proxies, so that the test's own servers take little of the machine."""
    begun = time.monotonic()
    ledger = BystanderLedger(run)
    with (
        EmbeddedMongo(run.folder / "mongo") as mongo,
        EmbeddedRedis(run.folder / "broker") as broker,
        pytest.MonkeyPatch.context() as patch,
        running_stack(run.folder, patch, mongo_url=mongo.url, broker_url=broker.url, database="chaos") as stack,
    ):
        for name in (*SHORT, "OUTBOX_BOTS", "OUTBOX_BROKER_URL"):
            patch.delenv(name)
        patch.setenv("CHAOS_BROKER_URL", broker.url)
        stack.app = _APP
        environment = import_module(_APP).environment  # It reads the variables, which are set only now.
        with closing(environment.outbox), environment.database.client:
            _drive(ledger, environment, BystanderDeployment(stack, environment, run.workers))
    ledger.elapsed_s = time.monotonic() - begun
    return ledger


def _drive(ledger, environment, deployment):
    environment.outbox.declare_subscriptions()
    deployment.start()
    try:
        senders = start_bystanders(environment)
        _throw_all(ledger, Faults(environment, deployment), environment.outbox.settings.limits.effect_lease)
        ledger.findings = end_and_judge(environment, senders)
    finally:
        environment.begin_ending()
        deployment.stop_watch()
    ledger.troubles += [*environment.errors, *deployment.ended_by_themselves]


def _throw_all(ledger, faults, lease):
    run = ledger.run
    begun = time.monotonic()

    def say(text):
        run.say(f"{time.monotonic() - begun:7.1f} s  {text}")

    def throw(fault):
        say(f"{fault.kind} begins")
        try:
            faults.inject(fault.kind, fault.lasts.total_seconds())
        except Exception as error:  # noqa: BLE001 - it is reported as a finding, and the other faults go on
            ledger.troubles.append(f"fault: {fault.kind} raised {type(error).__name__}: {error}")
        say(f"{fault.kind} ended")

    plan = make_plan(run.seed, run.duration, lease, run.kinds, run.workers)
    ledger.thrown = throw_plan(plan, run.duration, throw)
