"""Set up workers and an application on one database, let them come to rest, and judge what happened."""

import logging
import random
import threading
from contextlib import ExitStack, contextmanager
from importlib import import_module
from unittest.mock import patch
from uuid import UUID

from kombu.utils.uuid import uuid as task_id

from outbox_core.common.limits import Limits
from outbox_core.local import choose_bots
from outbox_core.local.memory.store import MemoryStore
from outbox_core.worker.celery.pool_process import outboxes
from tests.oracle import Evidence, Execution, Rest, Rule, judge, task_checks
from tests.oracle.flow_checks import peak_leases
from tests.simulation.workers.application import CONCURRENCY, TENANTS, Application
from tests.simulation.workers.broker import Broker
from tests.simulation.workers.server import EFFECTS, Chances, Server
from tests.simulation.workers.threads import Process, Scheduler
from tests.simulation.workers.worker import POOL, SimulatedOutbox, Worker

_READING_TIME = (
    "engine.store.audit",
    "engine.store.maintenance",
    "operations.health.store.deployment",
    "operations.health.store.storage",
    "operations.metrics.store.metrics",
    "engine.mongo.abandoned",
    *(f"engine.limits.store.{name}_mongo" for name in ("limiters", "survey")),
)
_THREADED = (
    "engine.run.loop",
    "worker.service",
    "engine.dispatch.claimer",
    "engine.settle.settler",
    "worker.upkeep.consumer_polls",
)
_REST_WITHIN_S = 400


class Entropy:
    def __init__(self, generator):
        self._generator = generator

    def token(self):
        return self._generator.randbytes(8).hex()

    def uuid(self):
        return UUID(bytes=self._generator.randbytes(16), version=4)

    def jitter(self):
        return self._generator.uniform(0.8, 1.2)


class Errors(logging.Handler):
    """Collects the tracebacks that the dispatcher's threads log and survive."""

    def __init__(self):
        super().__init__(logging.ERROR)
        self.lines = []

    def emit(self, record):
        if record.exc_info:
            self.lines.append(self.format(record))


class Simulation:
    """`harmed` names the workers that may lose their leases, and `crashed` the claims whose process was killed."""

    def __init__(self, seed, chances, limits):
        self.random = random.Random(seed)  # noqa: S311 - a seeded simulation
        self.limits = limits
        self.scheduler = Scheduler()
        self.entropy = Entropy(self.random)
        self.storage = MemoryStore(limits, clock=self.scheduler, entropy=self.entropy).storage
        self.server = Server(self.scheduler, self.storage, self.random, chances)
        self.broker = Broker(self.server)
        self.application = Application(self.scheduler, self.random)
        self.app = self.application.app
        self.bots = choose_bots({"notify": self.application.bot})
        self.outbox = SimulatedOutbox(self, "application")
        self.errors = Errors()
        self.workers = []
        self.harmed = set()
        self.crashed = set()
        self._clients = []

    def add_worker(self, concurrency=2, **options):
        self.workers.append(Worker(self, f"worker-{len(self.workers) + 1}", concurrency, **options))
        return self.workers[-1]

    def start_workers(self, count, concurrency=2, **options):
        """Start workers, and wait until they know of each other."""
        started = [self.add_worker(concurrency, **options) for _ in range(count)]
        self.scheduler.run_for(3)
        return started

    def live_workers(self):
        return [worker for worker in self.workers if not worker.process.is_dead]

    def client(self, act):
        """Run a function in a process of its own."""
        self._clients.append(self.scheduler.spawn(Process("client"), act))

    def rows(self):
        return list(self.storage.documents(EFFECTS).values())

    def run_to_rest(self):
        for _ in range(_REST_WITHIN_S):
            self.scheduler.run_for(1)
            if self._is_at_rest():
                return
        waiting = [(row["_id"], row["bot_id"], row["state"]) for row in self.rows() if row["state"] != "done"]
        raise AssertionError(f"not at rest after {_REST_WITHIN_S} s: {waiting} {self.errors.lines[:1]}")

    def _is_at_rest(self):
        held = [worker.dispatcher.held for worker in self.live_workers()]
        return (
            all(client.dead for client in self._clients)
            and all(row["state"] in {"done", "failed"} for row in self.rows())
            and not any(counter.get("undrained") for counter in self.storage.documents("event_sequences").values())
            and not any(one.unfinished or one.outcomes for one in held)
        )

    def violations(self):
        application = self.application
        history = task_checks.History(self.server.versions, application.runs, self.harmed, self.crashed)
        found = [*self.errors.lines, *task_checks.violations(history)]
        for result, expected in application.expected:
            if (result.state, result.result) != ("SUCCESS", expected):
                found.append(f"task {result.id} is {result.state} with {result.result!r}, not {expected!r}")
        if (peak := peak_leases(row for row in self.server.versions if row["bot_id"] == "limited")) > CONCURRENCY:
            found.append(f"{peak} limited tasks were claimed at once")
        payments = [row for row in self.rows() if row["bot_id"] == "pay"]
        receipts = [row for row in self.rows() if row["bot_id"] == "receipt"]
        if len(payments) != len(receipts):
            found.append(f"{len(payments)} transactions stored {len(receipts)} calls")
        found += self._subscriber_violations()
        for tenant in TENANTS:
            found += judge(self._without_tasks, self._evidence(tenant)).violations
        return found

    def _subscriber_violations(self):
        events = [one for one in self.storage.documents("board_events").values() if one.get("type") == "order.shipped"]
        calls = [row["_id"] for row in self.rows() if (row["bot_id"], row["kind"]) == ("subscriber", "task")]
        ended = {run.effect_id for run in self.application.runs if run.name == "subscriber" and run.ended}
        if len(events) != len(calls) or ended != set(calls):
            yield f"{len(events)} events made {len(calls)} calls of their subscriber, and {len(ended)} ran"

    def _without_tasks(self, collection):
        return [one for one in self.storage.documents(collection).values() if one.get("kind") != "task"]

    def _evidence(self, tenant):
        """`task_checks` has judged the repeats."""
        events = self.application.events[tenant]
        runs = [run for run in self.application.runs if run.name == "notify" and run.effect_id.startswith(tenant)]
        return Evidence(
            tenant=tenant,
            rules=(
                Rule(sub_id="paid", types=frozenset({"order.paid"}), repeats=len(runs)),
                Rule(sub_id="shipped", types=frozenset({"order.shipped"}), rests=frozenset({Rest("done", "enqueued")})),
            ),
            acknowledged=frozenset(event_id for event_id, answered in events.items() if answered),
            unclear=frozenset(events),
            executions=tuple(Execution(effect_id=run.effect_id, actor=run.worker, ended=run.ended) for run in runs),
        )

    def estimating_time(self):
        """Let processes estimate the server's time without a command in the block, as they do with MongoDB."""
        for name in _READING_TIME:  # One that is first imported in the block would keep this simulation's clock.
            import_module(f"outbox_core.{name}")
        return patch("outbox_core.engine.mongo.client.server_now", lambda _database: self.scheduler.now())

    def require_rest(self):
        self.run_to_rest()
        found = self.violations()
        assert not found, "\n".join(found)


@contextmanager
def simulated(seed=0, chances=None, limits=None):
    simulation = Simulation(seed, chances or Chances(), limits or Limits())
    scheduler = simulation.scheduler
    with ExitStack() as stack:
        scheduled = scheduler.threading(threading)
        replacements = {"threading": scheduled, "OutboxThread": scheduled.Thread}
        for name in _THREADED:
            module = import_module(f"outbox_core.{name}")
            used = {key: value for key, value in replacements.items() if hasattr(module, key)}
            stack.enter_context(patch.multiple(module, **used))
        stack.enter_context(patch("outbox_core.engine.mongo.transactions.time", scheduler))
        stack.callback(random.setstate, random.getstate())
        random.seed(seed)
        stack.enter_context(patch.object(task_id, "__defaults__", (simulation.entropy.uuid,)))
        stack.enter_context(patch.dict(outboxes, {POOL: simulation.outbox}))
        stack.enter_context(simulation.app.outbox.redirected(simulation.outbox))
        stack.enter_context(simulation.server.installed())
        stack.callback(scheduler.close)
        logger = logging.getLogger("outbox.dispatcher")
        logger.addHandler(simulation.errors)
        stack.callback(logger.removeHandler, simulation.errors)
        for tenant in TENANTS:
            simulation.outbox.subscribe(tenant, "paid", "notify", types=["order.paid"])
            simulation.outbox.subscribe(tenant, "shipped", "subscriber", types=["order.shipped"])
        yield simulation
