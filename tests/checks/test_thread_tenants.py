"""A thread that a tenant's task starts without its context has no tenant."""

from contextlib import suppress
from contextvars import copy_context
from functools import partial
from threading import Event, Thread

import gevent.pool
import pytest

from outbox_core import ConfigurationError, StrictModeError
from outbox_core.testing import OutboxTest
from tests.tasks.kit_apps import installed_app
from tests.tasks.thread_ways import Consumer, in_thread

SENDS = {
    "event": lambda app, **options: app.outbox.publish("export.done", **options),
    "call": lambda app, **options: app.tasks["shop.mail"].apply_async(**options),
    "chain": lambda app, **options: (app.tasks["shop.mail"].si() | app.tasks["shop.mail"].si()).apply_async(**options),
    "revoke": lambda app, **options: app.outbox.revoke("mail-17", **options),
}


@pytest.fixture
def app():
    with installed_app() as app:

        @app.task(name="shop.mail")
        def mail(): ...

        yield app


def run_for(app, tenants, body):
    """Run `body` in a task of each tenant, and return the result of the last one."""

    @app.task(name="shop.export", bind=True)
    def export(self):
        return body(self)

    with OutboxTest(app=app) as kit:
        for tenant in tenants:
            result = export.apply_async(tenant=tenant)
            kit.drain_and_run_all()
        return result.get(propagate=False)


each_send = pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)


@each_send
def test_tenant_not_inherited_fires_in_a_thread_and_fails_the_task_that_ignores_its_error(app, send):
    def body(_task):
        with suppress(StrictModeError):
            in_thread(partial(send, app))

    error = run_for(app, ["acme"], body)
    assert isinstance(error, StrictModeError)
    assert "[tenant-not-inherited" in str(error)


@each_send
def test_tenant_not_inherited_passes_with_the_context_or_a_tenant(app, send):
    def body(task):
        in_thread(partial(copy_context().run, send, app))
        in_thread(lambda: send(app, tenant=task.tenant))

    assert run_for(app, ["acme", "globex"], body) is None


@each_send
def test_tenant_not_inherited_passes_in_the_default_tenant(app, send):
    def body(_task):
        in_thread(partial(send, app))

    assert run_for(app, ["acme", "default"], body) is None


def test_tenant_not_inherited_fires_in_a_thread_that_has_used_a_pool_of_greenlets(app):
    def send():
        gevent.pool.Pool(1).map(abs, [0])
        app.tasks["shop.mail"].delay()

    assert isinstance(run_for(app, ["acme"], lambda _: in_thread(send)), StrictModeError)


def test_tenant_not_inherited_passes_in_a_daemon_thread_of_the_application(app):
    heartbeat = Consumer(daemon=True).start()
    try:
        assert run_for(app, ["acme"], lambda _: bool(heartbeat(partial(app.outbox.publish, "worker.alive")))) is True
    finally:
        heartbeat.close()


@pytest.mark.parametrize(("tenants", "is_refused"), [(["default"] * 2, False), (["default", "acme"], True)])
def test_a_thread_that_outlives_its_run_is_refused_once_it_has_met_a_named_tenant(app, tenants, is_refused):
    consumer = Consumer(daemon=True)
    try:
        result = run_for(app, tenants, lambda _: consumer(app.tasks["shop.mail"].delay).id)
    finally:
        consumer.close()
    assert isinstance(result, StrictModeError) == is_refused


def test_a_thread_that_outlives_its_run_does_not_read_the_tenant_of_the_next(app):
    is_next, errors, threads = Event(), [], []

    def late(task):
        is_next.wait(30)
        with pytest.raises(ConfigurationError, match="cannot tell which run") as raised:
            _ = task.tenant
        errors.append(raised.value)

    def body(task):
        if not threads:
            threads.append(Thread(target=late, args=[task]))
            return threads[0].start()
        is_next.set()
        return threads[0].join()

    run_for(app, ["acme", "globex"], body)
    assert len(errors) == 1
