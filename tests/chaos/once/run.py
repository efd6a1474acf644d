"""One chaos run for `run_once`, on its own MongoDB, PostgreSQL and broker."""

import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from datetime import timedelta
from importlib import import_module
from itertools import count

import psycopg
import pytest

from outbox_core.dev import EmbeddedMongo, EmbeddedRedis
from outbox_core.dev.supervisor import wait_for
from tests.acceptance.stack import running_stack
from tests.chaos.lanes import throw_plan
from tests.chaos.once.checks import judge
from tests.chaos.once.deployment import OnceDeployment
from tests.chaos.plan import make_plan
from tests.chaos.run import Run
from tests.observers.postgres.deployment import postgres_server

_APP = "tests.chaos.once.application"
_TENANTS = ("acme", "beta", "gamma")
_MAX_ATTEMPTS = 50
"""The faults can interrupt one task five times in a row, after which it would fail by default."""

_SENDS_EVERY_S = 0.2
_ENDS_WITHIN = timedelta(minutes=2)


@dataclass
class OnceLedger:
    run: Run
    thrown: Counter = field(default_factory=Counter)
    figures: Counter = field(default_factory=Counter)
    violations: list = field(default_factory=list)
    elapsed_s: float = 0.0


def run_payments(run):
    begun = time.monotonic()
    ledger = OnceLedger(run)
    with (
        EmbeddedMongo(run.folder / "mongo") as mongo,
        EmbeddedRedis(run.folder / "broker") as broker,
        postgres_server() as postgres,
        psycopg.connect(postgres.url, autocommit=True) as connection,
        pytest.MonkeyPatch.context() as patch,
        running_stack(
            run.folder,
            patch,
            mongo_url=mongo.url,
            broker_url=broker.url,
            database="chaos",
            OUTBOX_POSTGRES_URL=postgres.url,
            CHAOS_BROKER_URL=broker.url,
            OUTBOX_MAX_EFFECT_ATTEMPTS=str(_MAX_ATTEMPTS),
        ) as stack,
    ):
        for name in ("OUTBOX_BOTS", "OUTBOX_BROKER_URL"):
            patch.delenv(name)
        connection.execute("CREATE TABLE bookings (payment text, token text)")
        stack.app = _APP
        application = import_module(_APP)  # It reads the variables, which are set only now.
        with closing(application.outbox):
            _drive(ledger, application.pay, OnceDeployment(stack, run.workers), connection)
    ledger.elapsed_s = time.monotonic() - begun
    return ledger


def _drive(ledger, pay, deployment, connection):
    deployment.start()
    try:
        sent = _send_during_faults(ledger, pay, deployment)
        if not wait_for(lambda: _has_ended(deployment.stack, connection), _ENDS_WITHIN):
            ledger.violations.append(f"ending: tasks were unfinished {_ENDS_WITHIN.seconds} s after the last fault")
    finally:
        deployment.stop_watch()
    results = {payment: result.result for payment, result in sent.items()}
    rows = connection.execute("SELECT payment, token FROM bookings").fetchall()
    ledger.figures, violations = judge(results, rows, deployment.history.entries())
    ledger.violations += [*violations, *deployment.ended_by_themselves]


def _send_during_faults(ledger, pay, deployment):
    """Return the `AsyncResult` of each payment."""
    stop = threading.Event()
    with ThreadPoolExecutor(1) as executor:
        sending = executor.submit(_send, pay, stop)
        try:
            _throw_all(ledger, deployment)
        finally:
            stop.set()
        return sending.result()


def _send(pay, stop):
    sent = {}
    orders = count()
    while not stop.wait(_SENDS_EVERY_S):
        order = next(orders)
        for tenant in _TENANTS:
            sent[f"{tenant}/{order}"] = pay.apply_async((order,), tenant=tenant)
    return sent


def _throw_all(ledger, deployment):
    run = ledger.run
    begun = time.monotonic()

    def throw(fault):
        try:
            entry = deployment.inject(fault)
        except Exception as error:  # noqa: BLE001 - it is reported as a finding, and the other faults go on
            ledger.violations.append(f"fault: {fault.kind} raised {type(error).__name__}: {error}")
        else:
            run.say(f"{time.monotonic() - begun:7.1f} s  {fault.kind}: {fault.lane}, {entry.payment} ({entry.phase})")

    lease = deployment.stack.outbox.settings.limits.effect_lease
    plan = make_plan(run.seed, run.duration, lease, run.kinds, run.workers)
    ledger.thrown = throw_plan(plan, run.duration, throw)


def _has_ended(stack, connection):
    """MongoDB is read twice, because a call moves there from PostgreSQL after its caller has ended."""
    if _has_tasks(stack) or connection.execute("SELECT 1 FROM outbox.calls").fetchone():
        return False
    return not _has_tasks(stack)


def _has_tasks(stack):
    return any(stack.states(tenant).keys() & {"pending", "claimed"} for tenant in _TENANTS)
