"""A Celery app with the outbox, run in the test's own process."""

import json
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.backends.cache import DummyClient
from click.testing import CliRunner

from outbox_core import DurableTask
from outbox_core.cli import outbox as commands
from outbox_core.operations.tasks.data import Retention
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed
from tests.tasks.deployment import deployment, published
from tests.tasks.flows import Flows

_WITHOUT_SCHEMA = {"test_sender_imports.py", "test_unique.py", "test_upgrading.py"}
"""The files in which `deploy` gives a new database, because they test what happens before the schema is complete."""


def _named(function):
    """Celery cannot make a task of a function called <lambda>."""
    function.__name__ = "function"
    return function


@pytest.fixture
def app(app_settings):
    app = Celery("test", broker="memory://", backend="cache+memory://", task_cls=DurableTask, set_as_current=False)
    register = partial(app.task, shared=False)
    app.task = lambda **options: lambda function: register(**options)(_named(function))
    with installed(app, app_settings):
        published(app)  # The in-memory broker and result backend are shared by the whole process.
        DummyClient().cache.clear()
        yield app


@pytest.fixture
def deploy(request, tmp_path, mongo_server, prepared_databases):
    """Prepare a broker, an empty database and an application for real workers."""

    def prepare(server=mongo_server, **options):
        is_reused = server is mongo_server and request.path.name not in _WITHOUT_SCHEMA
        prepared = prepared_databases if is_reused else None
        return stack.enter_context(deployment(tmp_path, server, prepared=prepared, **options))

    with ExitStack() as stack:
        yield prepare


@pytest.fixture
def kit(app):
    with OutboxTest(app=app, bots={}) as test:
        yield test


@pytest.fixture
def echo(app):
    return app.task(name="echo")(lambda *args, **kwargs: [*args, *kwargs.values()])


@pytest.fixture
def work(app):
    """Run a tenant's due tasks on MongoDB."""

    def run(tenant="default"):
        while app.outbox.run_slice(tenant).claimed:
            pass

    return run


@pytest.fixture(params=["memory", "mongo"])
def flows(request, app):
    if request.param == "memory":
        request.getfixturevalue("kit")
    return Flows(app)


@pytest.fixture
def timed(app, kit):  # noqa: ARG001 - it redirects the app
    """`flows` on the test kit's clock."""
    return Flows(app)


@pytest.fixture
def cli(app):
    """Run a command as `celery -A APP outbox` does."""

    def run(*words, code=0):
        result = CliRunner().invoke(commands, words, obj=SimpleNamespace(app=app), catch_exceptions=False)
        assert code in {None, result.exit_code}, result.output
        return json.loads(result.stdout) if "--json" in words else result.output

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(app.outbox), "close", lambda _: None)
        yield run


@pytest.fixture
def later(app, kit):
    """Let time pass with a worker's checks, and return the documents of the application's tasks by name."""

    def wait(duration, keep_failed=None):
        kit.run_for(duration)
        retention = Retention(app.outbox.store, app.outbox.runtime, keep_failed)
        while not retention.step():
            pass
        kit.run_for("2m")
        rows = kit.outbox.twin.storage.documents("trigger_effects").values()
        return {row["bot_id"]: row for row in rows if row["kind"] == "task" and "outbox." not in row["bot_id"]}

    return wait
