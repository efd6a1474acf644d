"""The bystanders and faults of `tests/chaos/bystanders/`, on simulated workers and with smaller amounts of work."""

import math
from functools import partial

from outbox_core.common.limits import Limits
from outbox_core.local.memory.driver import Database
from tests.chaos.bystanders.ending import end_and_judge
from tests.chaos.bystanders.environment import Environment, Sizes
from tests.chaos.bystanders.faults import Faults
from tests.chaos.bystanders.transactions import hold_transactions
from tests.chaos.bystanders.trickle import start_bystanders
from tests.oracle import task_checks
from tests.oracle.bystander_checks import History
from tests.simulation.workers.server import TRANSACTION_LIFETIME_S
from tests.simulation.workers.sessions import Client
from tests.simulation.workers.simulation import simulated
from tests.simulation.workers.threads import Process, Thread

SIZES = Sizes(
    pace_s=8.0,
    chains_into_key=15,
    large_results=12,
    result_bytes=100_000,
    large_arguments=4,
    argument_bytes=400_000,
    fan_out=150,
)
LIMITS = Limits(claim_batch=10)
"""The size of a claim is scaled down with the work. All times have their defaults."""

_MAX_TRANSACTION_BYTES = 350_000
_WORKERS = 3
_POOL = 6


class SimulatedEnvironment(Environment):
    """It also stands in for the deployment that starts the senders."""

    def __init__(self, simulation):
        super().__init__(simulation.app, SIZES)
        self._simulation = simulation
        self._scheduler = simulation.scheduler
        self._history = History()
        self._is_ending = False

    @property
    def database(self):
        return Database(Client(self._simulation.storage))

    def now(self):
        return self._scheduler.monotonic()

    def sleep(self, seconds):
        self._scheduler.sleep(seconds)

    def record(self, entry):
        self._history.add(entry)

    def history(self):
        return self._history

    def begin_ending(self):
        self._is_ending = True

    def is_ending(self):
        return self._is_ending

    def start_thread(self, function):
        thread = Thread(self._scheduler, function)
        thread.start()
        return thread

    def crash(self):
        process = self._scheduler.process
        worker = next(worker for worker in self._simulation.workers if worker.process is process.root)
        worker.crash(process.work)
        self.sleep(0)  # A process that has been killed gets no further turn.

    def start_sender(self, sender):
        return SimulatedSender(self._scheduler, partial(hold_transactions, self, sender))


class SimulatedSender:
    def __init__(self, scheduler, send):
        self._scheduler = scheduler
        self._process = Process("sender")
        self._thread = scheduler.spawn(self._process, send)
        self._aborted_at = None

    def kill(self):
        self._process.killed = True
        self._aborted_at = self._scheduler.monotonic() + TRANSACTION_LIFETIME_S

    def freeze(self, seconds):
        self._process.frozen_until = self._scheduler.monotonic() + seconds

    def has_ended(self):
        if self._process.killed:
            return self._scheduler.monotonic() > self._aborted_at
        return self._thread.dead


def simulate_faults(seed, faults):
    """Inject all the faults at about the same time, each for its least time in a chaos run, and return the findings."""
    with simulated(seed, limits=LIMITS) as simulation:
        simulation.server.locks.max_transaction_bytes = _MAX_TRANSACTION_BYTES
        environment = SimulatedEnvironment(simulation)
        simulation.start_workers(_WORKERS, _POOL)
        results = []
        simulation.client(lambda: results.append(_drive(environment, faults, simulation.random)))
        while not results:
            simulation.scheduler.run_for(1)
        (findings,) = results
        findings.violations += [*simulation.errors.lines, *_wrong_claims(simulation)]
        return findings


def _drive(environment, kinds, random):
    faults = Faults(environment, environment)
    timeouts = []

    def inject(kind):
        environment.sleep(random.uniform(0, SIZES.pace_s))
        try:
            faults.inject(kind.name, kind.least_s)
        except TimeoutError as error:
            timeouts.append(f"fault: {kind.name} raised {error!r}")

    bystanders = start_bystanders(environment)
    threads = [environment.start_thread(partial(inject, kind)) for kind in kinds]
    for thread in threads:
        thread.join(math.inf)
    findings = end_and_judge(environment, bystanders)
    findings.violations += timeouts
    return findings


def _wrong_claims(simulation):
    history = task_checks.History(simulation.server.versions, [], simulation.harmed, simulation.crashed)
    return [*task_checks.claims_do_not_overlap(history), *task_checks.only_a_fault_uses_an_attempt(history)]
