"""Changes by a filter, while members of a wide group wait in a call of `outbox.store_calls`."""

import json

import pytest
from celery import chord
from click.testing import CliRunner

from outbox_core import Outbox
from outbox_core.cli import outbox as commands
from outbox_core.engine.model import chunks
from outbox_core.engine.model.effect import STORE_CALLS
from outbox_core.tasks.canvas import batches
from tests.tasks.canvas.shop import OPERATOR


@pytest.fixture
def outbox(timed, monkeypatch):
    """Three members are stored, and two are not."""
    monkeypatch.setattr(batches, "BATCH", 3)
    monkeypatch.setattr(chunks, "MOVED_BYTES", 100)
    chord([timed.value.si(number).set(countdown=3600) for number in range(5)], timed.total.s()).delay()
    return timed.app.outbox


@pytest.mark.long_variants
@pytest.mark.parametrize("state", ["pending", "failed"])
@pytest.mark.parametrize("action", ["cancel", "terminate", "run", "move"])
def test_a_change_reports_them_as_failures(outbox, action, state):
    (holder,) = outbox.find_tasks(name=STORE_CALLS)
    outbox.store.database["trigger_effects"].update_one({"bot_id": STORE_CALLS}, {"$set": {"state": state}})
    report = outbox.find_tasks(name="value", queue="celery").change(action, to="other", **OPERATOR)
    assert (report.settled, report.failed, list(report.failures)) == (3, 2, [holder.effect_id])


def test_a_signal_reports_them_as_failures(outbox):
    report = outbox.find_tasks(name="value").signal("go", **OPERATOR)
    assert (report.settled, report.failed) == (3, 2)


@pytest.mark.parametrize(
    "terms", [{"name": "total"}, {"queue": "other"}, {"state": "failed"}, {"kind": "bot"}], ids=str
)
def test_a_change_of_other_tasks_is_complete(outbox, terms):
    report = outbox.find_tasks(**terms).change("cancel", **OPERATOR)
    assert (report.failed, report.warnings) == (0, ())


def test_members_that_are_stored_after_the_count_are_cancelled(outbox, kit, timed):
    query = outbox.find_tasks(name="value")
    counted = query.change("cancel", dry_run=True, **OPERATOR)
    kit.advance(1)
    kit.run_for("1m")
    report = query.change("cancel", as_of=counted.until, **OPERATOR)
    kit.run_for("2h")
    assert (report.settled, report.failed, timed.ran("value")) == (5, 0, [])


def test_the_command_fails_until_their_call_is_cancelled(outbox, kit, timed, monkeypatch):
    monkeypatch.setattr(Outbox, "from_settings", lambda: outbox)
    monkeypatch.setattr(outbox, "close", lambda: None)

    def cancel(selection):
        return CliRunner().invoke(commands, ["tasks", "cancel", selection, "--why=test", "--yes", "--json"])

    result = cancel("--name=value")
    (holder_id,) = json.loads(result.stdout)["failures"]
    assert [result.exit_code, cancel(holder_id).exit_code, cancel("--name=value").exit_code] == [1, 0, 0]
    kit.run_for("2h")
    assert (timed.ran("value"), timed.unfinished()) == ([], {})


def test_members_that_are_stored_after_the_count_are_run_but_later_calls_are_not(outbox, kit, timed):
    query = outbox.find_tasks(name="value")
    counted = query.change("run", dry_run=True, **OPERATOR)
    kit.advance(1)
    timed.value.apply_async([5], countdown=3600)
    kit.run_for("1m")
    report = query.change("run", as_of=counted.until, rate=1, **OPERATOR)
    kit.run_for("1m")
    assert (report.settled, report.taken, report.failed) == (5, 0, 0)
    assert sorted(timed.ran("value")) == [0, 1, 2, 3, 4]
