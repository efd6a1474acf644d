"""An old event stays while the tasks that it has led to may still run."""

from datetime import timedelta

import pytest

from outbox_core import Match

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
        app.outbox.store.maintenance.retention.prune_events("default", timedelta(minutes=-1), 10)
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
    assert "some tasks still have this data" in cli("events", *erase)
    cli("tasks", *erase)
    assert "this data" not in cli("events", *erase)


def test_a_call_is_found_by_the_id_of_its_deleted_event(app, prune):
    assert "succeeds" not in prune()
    assert [task.name for task in app.outbox.find_tasks(event="succeeds")] == ["succeeds"]
    assert list(app.outbox.find_tasks(event="succeeds", tenant="other")) == []
