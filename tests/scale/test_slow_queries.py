"""A slow query is reported as one, and a long scan says how far it has read."""

import threading
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from pymongo.errors import ExecutionTimeout, NetworkTimeout

from outbox_core import TransientError
from outbox_core.cli import outbox as commands
from outbox_core.common.scanning import note_scanned
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.mongo.errors import as_outbox_error
from outbox_core.operations.tasks.query import TaskQuery
from tests.cluster.failpoints import blocked, failing, refused
from tests.flower.conftest import app, flower  # noqa: F401 - pytest uses them
from tests.flower.pages import BASIC, loaded, post
from tests.waiting import wait_until

TIME_LIMIT = refused(50)


def on_effects(database, fault):
    data = {**fault, "namespace": f"{database.name}.trigger_effects"}
    return failing(database.client, ["find"], data, times=None)


@pytest.mark.parametrize("cause", [ExecutionTimeout("exceeded time limit", 50), NetworkTimeout("timed out")])
def test_a_timeout_keeps_its_class_and_names_the_setting(cause):
    error = as_outbox_error(cause)
    assert type(error) is TransientError
    assert "did not finish in time" in str(error)
    assert "OUTBOX_OP_TIMEOUT" in str(error)


def test_a_command_reports_a_timeout(named_database):
    with on_effects(named_database, TIME_LIMIT):
        result = CliRunner().invoke(commands, ["tasks", "list"])
    assert result.exit_code == 3
    assert "did not finish in time" in result.stderr


@pytest.mark.parametrize("fault", [TIME_LIMIT, blocked(1_500)], ids=["in the server", "in the page"])
def test_flower_reports_a_timeout_and_does_not_repeat_the_query(flower, mongo_harness, monkeypatch, fault):  # noqa: F811
    monkeypatch.setattr("outbox_core.flower.base._TIMEOUT_S", 60 if fault is TIME_LIMIT else 0.5)
    monkeypatch.setattr("outbox_core.flower.base._PROBE_S", 60)
    with on_effects(mongo_harness.database, fault):
        page = flower().get("/outbox/tasks").text
    assert "The query took too long" in page
    assert "unavailable" not in page
    assert 'data-refresh="0"' in page


def test_flower_shows_how_far_a_preview_and_an_action_have_read(flower, monkeypatch):  # noqa: F811
    may_end = threading.Event()

    def long_change(*_, **__):
        note_scanned(20_000, "tasks", datetime(2030, 1, 31, tzinfo=UTC))
        may_end.wait(60)
        return SettleReport(until=datetime.now(UTC))

    monkeypatch.setattr(TaskQuery, "change", long_change)
    client = flower(**BASIC)
    started = post(client, {"do": "cancel-tasks", "name": "job", "why": "test", "as_of": "1s"})
    urls = ["/outbox/action?do=cancel-tasks&name=job", started.headers["location"]]
    line = "read 20,000 tasks so far, and reached 2030-01-31T00:00:00Z"
    try:
        wait_until(lambda: all(line in client.get(url).text for url in urls))
    finally:
        may_end.set()
    assert not any(line in loaded(client, url) for url in urls)
