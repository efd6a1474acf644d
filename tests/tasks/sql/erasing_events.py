"""Subscribers that receive a marker in an event."""

import pytest

from outbox_core import DefinitiveError, Match
from outbox_core.common.handlers import Registry
from outbox_core.engine.model.flow import Flow
from outbox_core.subscriptions.bots import Bot
from outbox_core.tasks.sql.relay import Relay
from tests.tasks.sql.erasing import YES, Site

ERASED, KEPT = "erased-marker", "kept-marker"
JOINED = Match(types=["joined"])


class EventSite(Site):
    def __init__(self, app, admin):
        super().__init__(app, admin)
        self.echo, self.fail = self.tasks["echo"], self.tasks["fail"]
        self.bots = {}

    def task(self, name, function, **options):
        function.__name__ = name
        task = self.app.task(name=name, shared=False, **options)(function)
        self.outbox.declare_subscriptions()
        return task

    def subscriber(self, function, **options):
        return self.task("subscriber", function, on=JOINED, bind=True, **options)

    def bot(self, function, **flow):
        self.bots["bot"] = Bot(bot_id="bot", function=function, flow=Flow(**flow))
        self.outbox.subscribe("default", "bot", "bot", types=["joined"])

    def publish(self, *markers, **options):
        for marker in markers:
            self.outbox.publish("joined", {"email": marker}, subject=marker, **options)

    def work(self):
        outbox = self.outbox
        for _ in range(10):
            Relay(outbox.postgres.calls, outbox.store, outbox.runtime).move()
            outbox.drain_tenant("default")
            outbox.tenant("default").effects.unblock()
            for queue, tenants in {"": outbox.tenants(), **outbox.store.maintenance.due_queues()}.items():
                for tenant in tenants:
                    outbox.run_slice(tenant, queue=queue)
        outbox.flush_meters()

    def erase(self, code=0):
        return self.cli("events", "erase", "--subject", ERASED, *YES, code=code)

    def kept(self):
        """Return the other event's records, except those that all work shares and the outbox's own tasks."""
        records = self.holding(KEPT)
        records.pop("activity", None)
        return [one for some in records.values() for one in some if "'bot_id': 'outbox." not in one]


@pytest.fixture
def site(app, admin, monkeypatch):
    site = EventSite(app, admin)
    monkeypatch.setattr(Registry, "get", lambda _registry, name: site.bots.get(name))
    return site


def refuse(value):
    raise DefinitiveError(str(value))
