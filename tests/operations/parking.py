"""A task with a limit for each host, whose calls are run and parked in the test's own process, on either store."""

from types import SimpleNamespace

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.lines import ANY_TENANT
from outbox_core.engine.model.stored_queues import StoredQueue
from tests.harness.on_mongo import MongoHarness

WHO = {"by": "ann", "why": "test"}


class Crawler:
    def __init__(self, app, clock):
        self.app, self.outbox, self.clock = app, app.outbox, clock
        self.fetched = []

    def define(self, *others, task=None, name="job", **values):
        """Define the task. By default, each host may be fetched once in ten minutes."""
        self.hosts = Limit("hosts", **(values or {"rate_limit": "6/h"}), per_key=True)

        def fetch(host, *_args, **_kwargs):
            self.fetched.append(host)

        limits = [self.hosts.using(key=lambda host, *_args, **_kwargs: host), *others]
        self.fetch = self.app.task(name=name, limit=limits, **(task or {}))(fetch)
        return self.fetch

    def park(self, host="a", count=1, **options):
        """Use up a host's rate, and return further calls for it once they are parked."""
        self.fetch.apply_async([host], **options)
        self.work()
        results = [self.fetch.apply_async([host], **options) for _ in range(count)]
        self.work()
        assert all(StoredQueue.parse(self.row(result)["queue"]).is_parked for result in results)
        return results

    def work(self):
        """Run everything that can start."""
        while self._run_slices():
            pass

    def _run_slices(self):
        claimed = 0
        for queue, tenants in self.outbox.store.maintenance.due_queues(with_default=True).items():
            for tenant in [ANY_TENANT] if StoredQueue.parse(queue).is_parked else tenants:
                report = self.outbox.run_slice(tenant, queue=queue)
                claimed += report.claimed if report else 0
        return claimed

    def after(self, delta):
        self.clock.advance(delta)
        self.work()

    @property
    def database(self):
        return self.outbox.store.database

    def row(self, result):
        return self.database["trigger_effects"].find_one({"event_id": result.id})

    def change(self, action, result, **options):
        return self.outbox.find_tasks(result.id).change(action, **WHO, **options)


@pytest.fixture(params=["memory", pytest.param("mongo", marks=pytest.mark.long)])
def crawler(request, app):
    if request.param == "mongo":
        return Crawler(app, MongoHarness(app.outbox.store.database))
    kit = request.getfixturevalue("kit")
    return Crawler(app, SimpleNamespace(advance=kit.advance, step_server_clock_back=lambda by: kit._clock.advance(-by)))


@pytest.fixture
def mongo_crawler(app):
    return Crawler(app, MongoHarness(app.outbox.store.database))
