"""A positional secret of a call by name is masked wherever the task's parameters are known."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox as commands
from outbox_core.engine.model.workers import WorkerReport
from tests.checks.named import services

SECRET = "correct-horse"  # noqa: S105 - a test value


@pytest.fixture
def shop(app_settings):
    with services(app_settings) as start:
        shop = start()

        @shop.app.task(name="shop.login", shared=False)
        def login(user, password):
            raise ValueError(f"{user} cannot use {password}")

        yield shop


@pytest.fixture(params=["app", "report"])
def app(request, shop, monkeypatch):
    """An operator's app, which has the task or learns of it from a worker."""
    monkeypatch.setattr(type(shop.outbox), "close", lambda _: None)
    if request.param == "app":
        yield shop.app
    else:
        report = {"name": "w", "queues": [], "default_queue": "celery", "pool": "solo", "concurrency": 1, "running": 0}
        parameters = {"shop.login": ("user", "password")}
        shop.outbox.store.workers.record(WorkerReport(worker_id="w", tasks=[], parameters=parameters, **report))
        yield shop.web
    monkeypatch.undo()


def printed(app, *words):
    result = CliRunner().invoke(commands, words, obj=SimpleNamespace(app=app), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize("has_run", [False, True])
def test_commands_and_the_api_mask_it(shop, app, has_run):
    sent = shop.call("ann", SECRET, name="login")
    if has_run:
        shop.work()
    lines = [("tasks", "list"), ("tasks", "show", sent.id), ("effects", "show", sent.id)]
    if has_run:
        lines.append(("dead", "show", f"default|#task|{sent.id}"))
    for words in lines:
        for output in (printed(app, *words), printed(app, *words, "--json")):
            assert "ann" in output
            assert SECRET not in output, words
    assert [task.arguments for task in app.outbox.find_tasks(sent.id)] == ['user="ann", password="***"']
    assert list(app.outbox.find_tasks(search=SECRET)) == []
    assert [task.task_id for task in app.outbox.find_tasks(search="user=ann")] == [sent.id]


def test_a_schedule_masks_it(shop, app):
    shop.web.outbox.schedule_task("login", shop.web.signature("shop.login", ("ann", SECRET)), every="1h")
    listed = json.dumps(json.loads(printed(app, "schedules", "list", "--json")))
    assert "ann" in listed
    assert SECRET not in listed
