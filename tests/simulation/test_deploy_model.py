"""Two services deploy generated releases while they publish events and call tasks."""

import os
import random
from itertools import combinations, count, pairwise
from typing import NamedTuple

import pytest

from outbox_core.operations.explain.model import DrainStatus
from tests.simulation.workers.calls import KINDS, Calls
from tests.simulation.workers.services import OPTIONS, Release, simulated_site

pytestmark = pytest.mark.promise("E54")

TYPES = ("placed", "paid", "shipped", "returned", "rated")
TENANTS = ("acme", "bolt", "core")
CHANGES = ("add", "remove", "unsubscribe", "widen", "narrow", "split", "move", "rename")


class Published(NamedTuple):
    event_id: str
    type: str
    tenant: str
    owed_to: frozenset[str]
    """The services whose releases before and after the current deploy both subscribe to it."""
    unchanged: frozenset[str]
    """The tasks that subscribe to it in both releases."""
    is_drained: bool = False


class Service:
    def __init__(self, name, queue):
        self.name = name
        self.queue = queue
        self.before = {}
        self.after = {}
        self.workers = []
        self.added = ()
        self.unsubscribed_later = set()
        """The ids of the events after which a release without any subscriber of their type has started."""


class Model:
    changes = CHANGES

    def __init__(self, site, seed):
        self.site = site
        self.random = random.Random(seed)  # noqa: S311 - a seeded test
        self.services = [Service("shop", "celery"), Service("billing", self.random.choice(["billing", "celery"]))]
        self.events = []
        self.history = []
        self.releases = []
        """The service's name and the subscribers of each release."""
        self._numbers = count()

    # Releases

    def changed(self, service, change):
        """Return the service's subscribers after a change."""
        choice = self.random.choice
        tasks = dict(service.after)
        new_name = f"{service.name}.task{next(self._numbers)}_{choice(list(OPTIONS))}"
        subscribed = [name for name, types in tasks.items() if types]
        if change == "add" or not subscribed:
            return {**tasks, new_name: frozenset(self.random.sample(TYPES, 2))}
        name = choice(subscribed)
        one_type = frozenset([choice(sorted(tasks[name]))])
        match change:
            case "remove":
                del tasks[name]
            case "unsubscribe":
                tasks[name] = frozenset()
            case "widen":
                tasks[name] |= {choice(TYPES)}
            case "narrow":
                tasks[name] -= one_type
            case "split":
                tasks[name] -= one_type
                tasks[new_name] = one_type
            case "move":
                tasks[name] -= one_type
                tasks[choice(list(tasks))] |= one_type
            case "rename":
                tasks[new_name] = tasks.pop(name)
        return tasks

    # Deploys

    def first_start(self):
        for service in self.services:
            for _ in range(2):
                service.after = self.changed(service, "add")
            self.publish()
            self.start(service, service.after)
            service.before = service.after

    def deploy(self):
        service = self.random.choice(self.services)
        change = self.random.choice(self.changes)
        replace_workers = self.random.choice([self.rolling, self.stop_and_start, self.stop_everything])
        is_rolled_back = self.random.random() < 0.3
        service.after = self.changed(service, change)
        self.history.append((round(self.site.now), change, replace_workers.__name__, is_rolled_back, service.after))
        replace_workers(service)
        if is_rolled_back:
            service.before, service.after = service.after, service.before
            replace_workers(service)
        service.before = service.after
        self.publish()
        self.site.run_for(self.random.choice([1, 12, 75]))

    def rolling(self, service):
        for old in list(service.workers):
            self.start(service, service.after)
            self.stop(service, old)

    def stop_and_start(self, service):
        for old in list(service.workers):
            self.stop(service, old)
        for _ in range(self.random.randint(1, 2)):
            self.start(service, service.after)

    def stop_everything(self, _service):
        for service in self.services:
            for old in list(service.workers):
                self.stop(service, old)
        for service in self.random.sample(self.services, 2):
            self.start(service, service.after)

    def start(self, service, subscribers):
        self.releases.append((service.name, subscribers))
        service.unsubscribed_later.update(
            one.event_id for one in self.events if not subscribers_of(subscribers, one.type)
        )
        self.events = [self.as_drained_by(service, subscribers, event) for event in self.events]
        service.workers.append(self.site.start(subscribers, service.name, service.queue, added=service.added))
        self.publish()

    def as_drained_by(self, service, subscribers, event):
        """An event that has waited undrained through a deploy is not owed to what that deploy has unsubscribed."""
        if (
            event.is_drained
            or self.site.outbox.explain(event.tenant, event=event.event_id).stands is DrainStatus.DRAINED
        ):
            return event._replace(is_drained=True)
        staying = subscribers_of(subscribers, event.type)
        gone = {task for task in event.unchanged if task.startswith(service.name)} - staying
        owed_to = event.owed_to if staying else event.owed_to - {service.name}
        return event._replace(owed_to=owed_to, unchanged=event.unchanged - gone)

    def stop(self, service, worker):
        service.workers.remove(worker)
        if self.random.random() < 0.15:
            self.history.append((round(self.site.now), "killed", worker.name))
            worker.kill()
        else:
            self.site.stop(worker)
        self.publish()

    def publish(self):
        for event_type in self.random.sample(TYPES, 3):
            owed_to = set()
            unchanged = set()
            for service in self.services:
                before = subscribers_of(service.before, event_type)
                after = subscribers_of(service.after, event_type)
                unchanged |= before & after
                if before and after:
                    owed_to.add(service.name)
            tenant = self.random.choice(TENANTS)
            event_id = self.site.publish(event_type, tenant)
            self.events.append(Published(event_id, event_type, tenant, frozenset(owed_to), frozenset(unchanged)))
        self.site.run_for(self.random.choice([0.01, 0.5, 3]))

    # The rules

    def misreported(self):
        """Yield each event for which the list does not say what it has started, or that it has started nothing."""
        listed = {row.event_id: row for row in self.site.outbox.find_events()}
        for event in self.events:
            row = listed[event.event_id]
            names = {work.name for work in self.work_of(event)} | set(self.site.tasks_of(event.event_id))
            if len(row.started) != len(names) or (row.status == "no subscription matched") == bool(names):
                yield f"{event} has started {names}, but is listed as {row.status!r}"

    def violations(self):
        for event in self.events:
            runs = self.site.runs_of(event.event_id)
            for service in self.services:
                has_run = any(run.worker.release.service == service.name for run in runs)
                if service.name in event.owed_to and not has_run and not self.is_given_up(service, event):
                    yield f"{service.name} has not run {event}"
            completed = [run.task for run in runs if run.worker.name not in self.site.simulation.harmed]
            if len(completed) != len(set(completed)):
                yield f"a task has run twice for {event}"
            for task in event.unchanged.difference(run.task for run in runs):
                # A killed worker's task keeps its events for a while, and a further deploy can move those.
                has_moved = any(self.is_succession({task, run.task}, event.type) for run in runs)
                if not has_moved and not any(work.name == task for work in self.work_of(event)):
                    yield f"{task} has missed {event}"

    def is_succession(self, pair, event_type):
        """Return whether a deploy has moved a type between two tasks, and no release has given it to both."""
        for service in self.services:
            subscribed = [pair & subscribers_of(one, event_type) for name, one in self.releases if name == service.name]
            is_moved = any(before and after and before != after for before, after in pairwise(subscribed))
            if is_moved and pair not in subscribed:
                return True
        return False

    def work_of(self, event):
        return list(self.site.outbox.find_tasks(event=event.event_id, tenant=event.tenant))

    def is_given_up(self, service, event):
        """A later release has deleted the event's last subscriber before it ran. Its work must then be listed."""
        waits = any(work.name.startswith(service.name) and not work.finished_at for work in self.work_of(event))
        return waits and event.event_id in service.unsubscribed_later


class ModelWithCalls(Model):
    """The services have separate queues and one common task name. Each release also adds a task."""

    changes = (*CHANGES, *("split", "move", "rename") * 3)

    def __init__(self, site, seed):
        super().__init__(site, seed)
        self.services = [Service("shop", self.random.choice(["shop", "celery"])), Service("billing", "billing")]
        self.calls = site.calls = Calls(site)
        self.senders = {}

    def changed(self, service, change):
        """The application is deployed first, so it calls the added task before any worker has that."""
        service.added += (f"{service.name}.added{len(service.added)}",)
        self.senders[service.name] = Release(self.site, service.name, service.queue, {}, added=service.added)
        return super().changed(service, change)

    def first_start(self):
        super().first_start()
        for sender in self.senders.values():
            self.calls.schedule(sender)

    def publish(self):
        have_started = all(service.before for service in self.services)
        for sender in self.senders.values() if have_started else ():
            for kind in self.random.sample(KINDS, 4):
                self.calls.send(sender, kind, self.random.choice(TENANTS))
        super().publish()

    def violations(self):
        yield from super().violations()
        yield from self.calls.violations()
        for event in self.events:
            runs = self.site.runs_of(event.event_id)
            completed = {run.task for run in runs if run.worker.name not in self.site.simulation.harmed}
            for pair in combinations(sorted(completed), 2):
                if self.is_succession(set(pair), event.type):
                    yield f"{event} has run in both a task and its successor: {pair}"


def subscribers_of(release, event_type):
    return {name for name, types in release.items() if event_type in types}


def seeds():
    if soak_seed := os.environ.get("OUTBOX_TEST_SOAK_SEED"):
        return [int(soak_seed) + number for number in range(40)]
    return [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (*range(1, 12), 109, 116))]


@pytest.mark.long
@pytest.mark.varied
@pytest.mark.parametrize("seed", seeds())
def test_an_event_that_both_releases_subscribe_to_runs(seed):
    with simulated_site(seed) as site:
        model = Model(site, seed)
        model.first_start()
        for _ in range(4):
            model.deploy()
        site.run_for(120)
        violations = [*model.violations(), *model.misreported()]
        assert not violations, "\n".join(map(str, [*violations, *model.history]))
        assert len(site.runs) > 10


@pytest.mark.varied
@pytest.mark.long
@pytest.mark.promise("T28", "E74")
@pytest.mark.parametrize("seed", seeds())
def test_work_runs_once_on_time_and_in_its_own_service(seed):
    with simulated_site(seed) as site:
        model = ModelWithCalls(site, seed)
        model.first_start()
        for _ in range(3):
            model.deploy()
        site.run_for(120)
        violations = list(model.violations())
        assert not violations, "\n".join(map(str, [*violations, *model.history]))
        assert {call.kind for call, _worker in site.calls.runs} >= {"entry", "schedule", "part"}
