import pytest
from click.testing import CliRunner

from outbox_core import Match, Outbox
from outbox_core.cli import outbox as commands
from tests.engine.conftest import world  # noqa: F401 - a fixture
from tests.tasks.conftest import app, cli, deploy, echo, flows, kit, timed, work  # noqa: F401 - fixtures


@pytest.fixture
def command(kit, monkeypatch):  # noqa: F811
    monkeypatch.setattr(Outbox, "from_settings", lambda: kit.outbox)
    monkeypatch.setattr(kit.outbox, "close", lambda: None)
    return lambda line: CliRunner().invoke(commands, line.split())


@pytest.fixture
def seen():
    return []


@pytest.fixture
def add_task(app, kit, seen):  # noqa: F811
    """Drain the events so far, and then deploy a subscriber."""

    def add(function=None, **options):
        kit.drain_and_run_all()
        kit.advance("1m")
        function = function or (lambda event: seen.append(event["data"]["n"]))
        app.task(name="index", on=Match(types=["job", "other"]), **options)(function)
        kit.outbox.declare_subscriptions()

    return add
