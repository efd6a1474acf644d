"""Fixtures for all tests of the Outbox tab."""

from contextlib import ExitStack, closing

import pytest
from celery import Celery

from outbox_core import DefinitiveError, DurableTask, Match, install
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.flower.documents import Documents
from tests.flower.pages import BASIC, MARKUP, serving
from tests.simulation.play import run_whole


@pytest.fixture(autouse=True)
def _generous_page_timeout(monkeypatch):
    """Keep a slow machine from being reported as an unavailable database, or from getting a shorter menu."""
    monkeypatch.setattr("outbox_core.flower.base._TIMEOUT_S", 60)
    monkeypatch.setattr("outbox_core.flower.base._MENU_WAIT_S", 60)


@pytest.fixture
def app(mongo_server, mongo_harness):
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    with closing(install(app, Settings(mongo_url=mongo_server.url, mongo_db=mongo_harness.database.name, hints=False))):
        yield app


@pytest.fixture
def flower(app):
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(serving(app, **options))


@pytest.fixture
def fail(app, mongo_harness):
    """Make dead letters whose text has markup and secrets."""

    def bot(*_, **__):
        raise DefinitiveError(f"{MARKUP} redis://user:hunter2@host")

    def make(tenant, count=1):
        arguments = {"url": "https://example.com/hunter2", "note": MARKUP}
        app.outbox.subscribe(tenant, "s", "mail", vars=arguments, types=[MARKUP])
        app.outbox.append_many(tenant, [{"type": MARKUP, "data": {"user": {"password": "hunter2"}, MARKUP: 1}}] * count)
        app.outbox.drain_tenant(tenant)
        run_whole(app.outbox.tenant(tenant), mongo_harness.runtime({"mail": bot}))

    return make


@pytest.fixture
def kit(app):
    with OutboxTest(app=app, bots={}) as test:
        yield test


@pytest.fixture
def failed_call(app, kit):
    @app.task(name="confirm", base=DurableTask, on=Match(types=["order.placed"]), shared=False)
    def confirm(event):
        raise KeyError(event["type"])

    app.outbox.declare_subscriptions()
    data = {"order": 17, "note": "long " * 100, "city": "Oslo"}
    app.outbox.publish("order.placed", data, subject="order-17", event_id="placed")
    app.outbox.publish("order.plcaed", {}, event_id="misspelt")
    kit.drain_and_run_all()
    (call,) = app.outbox.find_tasks(state="failed")
    return call


@pytest.fixture
def documents(app, kit):
    return Documents(app, kit)


@pytest.fixture
def client(documents, flower):  # noqa: ARG001 - Flower serves the kit's store
    return flower(**BASIC)
