"""A thread that a tenant's task starts without its context has the default tenant."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from threading import Thread

import pytest

from outbox_core import StrictModeError
from outbox_core.testing import OutboxTest
from tests.tasks.kit_apps import installed_app

SENDS = {
    "event": lambda app, **options: app.outbox.publish("export.done", **options),
    "unique call": lambda app, **options: app.tasks["shop.index"].apply_async(**options),
    "call with an id": lambda app, **options: app.tasks["shop.mail"].apply_async(task_id="mail-17", **options),
}


@pytest.fixture
def app():
    with installed_app() as app:

        @app.task(name="shop.index", unique_key="all")
        def index(): ...

        @app.task(name="shop.mail")
        def mail(): ...

        yield app


def run_for(app, tenants, body):
    """Run `body` in a task of each tenant, and return the result of the last one."""

    @app.task(name="shop.export")
    def export():
        body()

    with OutboxTest(app=app) as kit:
        for tenant in tenants:
            result = export.apply_async(tenant=tenant)
            kit.drain_and_run_all()
        return result.get(propagate=False)


def in_thread(function, *args, **kwargs):
    with ThreadPoolExecutor() as pool:
        pool.submit(function, *args, **kwargs).result()


each_send = pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)


@each_send
def test_tenant_not_inherited_fires_in_a_thread_without_the_context(app, send):
    error = run_for(app, ["acme", "globex"], lambda: in_thread(send, app))
    assert isinstance(error, StrictModeError)
    assert "[tenant-not-inherited:" in str(error)


@each_send
def test_tenant_not_inherited_passes_with_the_context_or_a_tenant(app, send):
    def body():
        in_thread(copy_context().run, send, app)
        in_thread(send, app, tenant="initech")

    assert run_for(app, ["acme", "globex"], body) is None


@each_send
def test_tenant_not_inherited_passes_in_the_default_tenant(app, send):
    assert run_for(app, ["default"] * 2, lambda: in_thread(send, app)) is None


def test_tenant_not_inherited_passes_for_a_plain_call_and_a_daemon_thread(app):
    published = []

    def body():
        in_thread(app.tasks["shop.mail"].delay)
        heartbeat = Thread(target=lambda: published.append(app.outbox.publish("worker.alive")), daemon=True)
        heartbeat.start()
        heartbeat.join()

    assert run_for(app, ["acme"], body) is None
    assert len(published) == 1
