"""Fixtures that several files of this folder share."""

from types import SimpleNamespace

import pytest
from celery import Celery
from click.testing import CliRunner

from outbox_core import DurableTask, install
from outbox_core.cli import outbox as commands
from outbox_core.testing import OutboxTest


@pytest.fixture
def shop(monkeypatch):
    app = Celery("shop", broker="memory://", task_cls=DurableTask, set_as_current=False)
    outbox = install(app)
    failures = [ConnectionError()]

    @app.task(name="write", bind=True, shared=False)
    def write(self, *values, **_secrets):
        for value in values:
            self.output.write(value)

    @app.task(name="parent", bind=True, shared=False)
    def parent(self, password):
        self.step.call("child", write.s(password, "child-secret", api_key="child-secret"))

    @app.task(name="draft", bind=True, shared=False, autoretry_for=(ConnectionError,), default_retry_delay=1)
    def draft(self):
        def attempt():
            self.output.write("wrong" if failures else "right")
            if failures:
                raise failures.pop()

        self.output.write("start")
        self.step.run("text", attempt)
        self.step.wait_for("go")

    def run(*words, code=0):
        result = CliRunner().invoke(commands, ["tasks", "output", *words], obj=SimpleNamespace(app=app))
        assert result.exit_code == code, result.output
        return result

    def call(name, *args, **options):
        app.tasks[name].apply_async(args, task_id="call", **options)
        kit.run_for("1m")

    with OutboxTest(app=app, bots={}) as kit, monkeypatch.context() as patch:
        patch.setattr(type(outbox), "close", lambda _: None)
        yield SimpleNamespace(run=run, call=call, tasks=app.tasks)
