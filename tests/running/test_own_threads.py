"""A thread that a task starts reads that run's tenant and cancellation, and sending never blocks an event loop."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
from celery import chord
from celery.backends.rpc import RPCBackend

from outbox_core import ConfigurationError
from outbox_core.common.system import SystemClock
from outbox_core.engine.model.cancellation import StopCheck
from outbox_core.engine.run.running import acting_for
from tests.tasks import thread_ways


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(function, *args).result()


def test_a_thread_sees_the_tenant_and_the_time_limit_of_its_run(app, kit):
    @app.task(name="export", bind=True, soft_time_limit=5)
    def export(self):
        before = in_thread(lambda: (self.tenant, self.is_cancelled))
        kit.advance(6)
        return [*before, in_thread(lambda: self.is_cancelled)]

    result = export.apply_async(tenant="acme")
    kit.drain_and_run_all()
    assert result.get() == ["acme", False, True]
    assert in_thread(lambda: export.tenant) == "default"


def test_a_thread_is_refused_while_runs_of_two_tenants_overlap(app):
    @app.task(name="export", bind=True)
    def export(self, body):
        return body(self)

    def run(tenant, body):
        with acting_for(tenant):
            return StopCheck(SystemClock()).call(lambda: export(body))

    def second(task):
        with pytest.raises(ConfigurationError, match="cannot tell which run has started this thread"):
            thread_ways.in_thread(lambda: task.tenant)
        assert in_thread(lambda: task.tenant) == "other"
        return in_thread(copy_context().run, lambda: task.tenant)

    assert run("acme", lambda _: in_thread(run, "other", second)) == "other"


def test_an_awaited_call_declares_its_reply_queue_in_another_thread(app, kit, monkeypatch):
    threads = []
    monkeypatch.setattr(RPCBackend, "on_task_call", lambda *_: threads.append(threading.current_thread()))
    task = app.task(name="export", backend=RPCBackend(app))(lambda: None)
    asyncio.run(task.adelay())
    assert [thread is threading.current_thread() for thread in threads] == [False]
    assert len(kit.drain_and_run_all()) == 1


def with_context(function, *args, **options):
    return in_thread(copy_context().run, lambda: function(*args, **options))


def test_a_thread_with_the_context_has_the_request_and_the_state_of_its_run(app, kit):
    @app.task(name="export", bind=True)
    def export(self):
        with_context(self.update_state, state="HALF")
        with_context(lambda: self.output.write("line"))
        return [
            with_context(lambda: [self.request.id, app.current_task.name]),
            self.AsyncResult(self.request.id).state,
            with_context(lambda: self.step.run("count", lambda: 3)),
            with_context(parent.delay).id,
        ]

    parent = app.task(name="parent", bind=True)(lambda self: self.request.parent_id)
    result = export.delay()
    kit.drain_and_run_all()
    *seen, child_id = result.get()
    assert seen == [[result.id, "export"], "HALF", 3]
    assert app.AsyncResult(child_id).get() == result.id
    assert [item.value for item in app.outbox.output(result.id)] == ["line"]


def test_a_thread_with_the_context_can_retry_suspend_and_replace_its_task(app, kit, echo):
    @app.task(name="export", bind=True)
    def export(self):
        if not self.request.retries:
            with_context(self.retry, countdown=1)
        with_context(lambda: self.step.sleep("rest", 5))
        with_context(self.replace, echo.s(self.request.retries))

    result = (export.s() | echo.s("next")).delay()
    kit.run_to_the_end()
    assert result.get() == [[1], "next"]


def test_a_thread_with_the_context_can_add_to_a_chord_and_use_the_transaction(app, kit, echo):
    @app.task(name="export", bind=True, transactional=True)
    def export(self):
        with_context(self.add_to_chord, echo.s("added"))
        return with_context(lambda: self.transaction) is self.transaction

    result = chord([export.s(), echo.s()], echo.s()).delay()
    kit.run_to_the_end()
    assert result.get() == [[True, [], ["added"]]]
