"""An old event stays while the tasks that it has led to may still run."""

from datetime import timedelta

import pytest

from outbox_core import DefinitiveError, Match, TransientError
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.operations.tasks.query import TaskQuery

pytestmark = pytest.mark.promise("O15", "E63")


@pytest.fixture
def prune(app, work, mongo_harness):
    """Publish an event for each of three subscribers. Return a function that prunes, and lists the remaining events."""
    later = app.task(name="later")(lambda event: event)
    app.task(name="succeeds", on=Match(types=["succeeds"]))(lambda event: event)
    app.task(name="fails", on=Match(types=["fails"]))(lambda event: event["missing"])
    app.task(name="calls", on=Match(types=["calls"]))(lambda event: later.apply_async((event,), countdown=600).id)
    app.outbox.declare_subscriptions()
    for name in ("succeeds", "fails", "calls"):
        app.outbox.publish(name, {"email": "ada@example.com"}, event_id=name)
    app.outbox.drain_tenant("default")
    work()

    def run():
        app.outbox.store.part(MongoRetention).prune_events("default", timedelta(minutes=-1), 10)
        return {event["event_id"] for event in mongo_harness.raw("board_events")}

    return run


def test_an_event_stays_until_its_failed_and_waiting_tasks_are_cancelled(prune, cli):
    assert prune() == {"fails", "calls"}
    cli("tasks", "cancel", "--name=later", "--why=test", "--yes")
    assert prune() == {"fails"}
    cli("tasks", "cancel", "--name=fails", "--state=failed", "--why=test", "--yes")
    assert prune() == set()


def test_erasing_an_old_event_reaches_its_failed_call(app, prune, cli):
    prune()
    assert len(list(app.outbox.find_tasks(name="fails", search="ada@example.com"))) == 1
    cli("events", "erase", "--type=fails", "--why=test", "--yes")
    assert list(app.outbox.find_tasks(name="fails", search="ada@example.com")) == []


def test_an_erasure_reports_the_tasks_whose_events_were_deleted(prune, cli):
    cli("tasks", "cancel", "--name=later", "--why=test", "--yes")
    prune()
    erase = ("erase", "--search=email=ada@example.com", "--why=test", "--yes")
    output = cli("events", *erase)
    assert "some tasks still have this data" in output
    assert "`outbox tasks erase`" in output
    cli("tasks", *erase)
    assert "this data" not in cli("events", *erase)


def erase_by_search(app, tenant=None, **options):
    return app.outbox.find_events(search="email=ada@example.com", tenant=tenant).erase(by="ann", why="test", **options)


def test_a_dry_run_warns_about_tasks_only_if_it_finds_no_event_to_erase(app, prune):
    prune()
    counts = erase_by_search(app, dry_run=True)
    assert (counts.settled, counts.warnings) == (1, ())
    report = erase_by_search(app)
    assert report.settled == 1
    assert "some tasks still have this data" in report.warnings[0]
    assert erase_by_search(app, dry_run=True).warnings == report.warnings


@pytest.mark.usefixtures("prune")
def test_an_erasure_does_not_warn_about_the_tasks_that_it_has_erased(app, cli):
    cli("tasks", "cancel", "--name=later", "--why=test", "--yes")
    report = erase_by_search(app)
    assert (report.settled, report.warnings) == (3, ())


def test_an_erasure_does_not_warn_about_other_tenants_or_without_a_search(app, prune):
    prune()
    assert erase_by_search(app, tenant="other").warnings == ()
    assert app.outbox.find_events(type="fails").erase(by="ann", why="test").warnings == ()


@pytest.mark.usefixtures("prune")
def test_a_stopped_erasure_warns_about_tasks(app):
    report = erase_by_search(app, stopping=lambda: True)
    assert not report.ended
    assert "some tasks still have this data" in report.warnings[0]


@pytest.mark.usefixtures("prune")
def test_an_erasure_warns_if_its_search_for_tasks_stops_early(app, monkeypatch):
    monkeypatch.setattr("outbox_core.operations.tasks.query.SEARCH_S", 0)
    monkeypatch.setattr("outbox_core.operations.tasks.reading.FIRST_READ_SIZE", 1)
    report = app.outbox.find_events(search="absent").erase(by="ann", why="test")
    assert "some tasks may still have this data" in report.warnings[0]


@pytest.mark.parametrize("error", [TransientError, DefinitiveError])
@pytest.mark.usefixtures("prune")
def test_a_failed_search_for_tasks_does_not_hide_the_report(cli, monkeypatch, error):
    def page(*_, **__):
        raise error("no answer from mongodb://user:hunter2@host")

    cli("tasks", "cancel", "--name=later", "--why=test", "--yes")
    monkeypatch.setattr(TaskQuery, "page", page)
    output = cli("events", "erase", "--search=email=ada@example.com", "--why=test", "--yes")
    assert "3 events erased" in output
    assert "warning: could not check whether any task still has this data (no answer from" in output
    assert "hunter2" not in output


def test_the_json_report_lists_the_tasks_that_still_have_the_data(prune, cli):
    cli("tasks", "cancel", "--name=later", "--why=test", "--yes")
    cli("tasks", "cancel", "--name=fails", "--state=failed", "--why=test", "--yes")
    prune()
    document = cli("events", "erase", "--search=email=ada@example.com", "--why=test", "--yes", "--json")
    counts = {"changed": 0, "unchanged": 0, "failed": 0}
    assert document.pop("complete") is False
    assert document.pop("remains")["tasks"]
    assert document == {"action": "erase", "dry_run": False, **counts, "failures": {}, "ended": True}


def test_a_call_is_found_by_the_id_of_its_deleted_event(app, prune):
    assert "succeeds" not in prune()
    assert [task.name for task in app.outbox.find_tasks(event="succeeds")] == ["succeeds"]
    assert list(app.outbox.find_tasks(event="succeeds", tenant="other")) == []
