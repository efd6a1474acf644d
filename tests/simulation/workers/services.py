"""Services whose simulated workers run different releases of their subscribers."""

from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import NamedTuple

from celery import Celery

from outbox_core import DurableTask, Match, install
from outbox_core.engine.run.pool import Duties
from outbox_core.settings import Settings
from tests.simulation.workers.simulation import simulated
from tests.simulation.workers.worker import SimulatedOutbox, Worker

OPTIONS = {
    "plain": {},
    "ordered": {"ordering_key": lambda event: event["subject"]},
    "limited": {"concurrency": 2},
    "pickled": {"serializer": "pickle"},
}
"""A subscriber has the options that its name ends with."""

DEBOUNCED = {"debounce": 12, "unique_key": lambda event: event["subject"]}


class Run(NamedTuple):
    event_id: str
    task: str
    worker: "ServiceWorker"
    at: float


class Release:
    """One worker's code. It stands in for the simulation, whose application it replaces."""

    def __init__(self, site, service, queue, subscribers, *, added=(), broker="memory://"):
        self._site = site
        self.service = service
        self.queue = queue
        self.subscribers = subscribers
        """The types in each task's `on`. A task without any has no `on`."""
        self.added = added
        """The names of the tasks that this and earlier releases have added for `site.calls`."""
        self.app = self._new_app(broker)
        self.sender = self._new_app(broker)
        """The app of a process that has imported no task."""
        for name, types in subscribers.items():
            self._define(name, types)
        if site.calls:
            site.calls.define(self)
        self.outbox = SimulatedOutbox(self, "pool")
        for app in (self.app, self.sender):
            site.cleanup.enter_context(app.outbox.redirected(self.outbox))

    def _new_app(self, broker):
        app = Celery(self.service, broker=broker, task_cls=DurableTask, set_as_current=False)
        app.conf.update(task_default_queue=self.queue, accept_content=["json", "pickle"])
        install(app, Settings.model_construct(), periodic=self._site.calls is not None)
        return app

    def __getattr__(self, name):
        return getattr(self._site.simulation, name)

    def _define(self, name, types):
        on = Match(types=sorted(types)) if types else None
        options = {**OPTIONS, "debounced": DEBOUNCED}.get(name.rpartition("_")[2], {})

        @self.app.task(name=name, bind=True, shared=False, on=on, **options)
        def subscriber(task, event, **_kwargs):
            self._site.runs.append(Run(event["event_id"], name, self.worker, self._site.now))
            self._site.on_run(name)
            if "retry_in" in event["data"] and len(self._site.runs_of(event["event_id"])) == 1:
                raise task.retry(countdown=event["data"]["retry_in"], **event["data"].get("retry_with", {}))
            self.scheduler.sleep(event["data"].get("seconds", 0.02))


class ServiceWorker(Worker):
    def __init__(self, release, name):
        self.release = release
        release.worker = self
        self.entries = release.app.outbox_installation.entries
        super().__init__(release, name, entries=self.entries if self.entries.is_periodic else None)

    def duties(self):
        return Duties(["", self.release.queue], drains=True)

    def describe(self, worker_id):
        release = self.release
        queues = () if self.stopping else (release.queue,)
        return replace(
            super().describe(worker_id),
            app=self.entries.app,
            default_queue=release.app.conf.task_default_queue,
            queues=queues,
            tasks=tuple(release.app.outbox.tasks.keys()),
            periodic=self.entries.is_periodic,
            schedules=self.entries.tokens,
        )


class Site:
    """The workers of all services, and what they have run."""

    def __init__(self, simulation, cleanup):
        self.simulation = simulation
        self.outbox = simulation.outbox
        self.run_for = simulation.scheduler.run_for
        self.runs = []
        self.on_run = lambda _task: None
        """Called with a subscriber's name, inside each of its runs."""
        self.calls = None
        """A `Calls`, if the releases are to have its tasks."""
        self.cleanup = cleanup

    @property
    def now(self):
        return self.simulation.scheduler.monotonic()

    def start(self, subscribers, service="shop", queue="celery", prepare=lambda _release: None, **options):
        """Start a worker. Like a real one, it declares its subscriptions before its threads start."""
        release = Release(self, service, queue, subscribers, **options)
        prepare(release)
        self.run_for(0.01)
        release.outbox.declare_subscriptions()
        worker = ServiceWorker(release, f"{service}-{len(self.simulation.workers)}")
        self.simulation.workers.append(worker)
        self.run_for(1)
        return worker

    def stop(self, worker):
        worker.shut_down()
        while not worker.process.is_dead:
            self.run_for(0.2)

    def publish(self, event_type, tenant="acme", subject="order", **data):
        return self.outbox.publish(event_type, data, tenant=tenant, subject=subject)

    def runs_of(self, event_id):
        return [run for run in self.runs if run.event_id == event_id]

    def tasks_of(self, event_id):
        return sorted(run.task for run in self.runs_of(event_id))


@contextmanager
def simulated_site(seed=0):
    with simulated(seed) as simulation, ExitStack() as cleanup:
        yield Site(simulation, cleanup)
        assert simulation.errors.lines == []
