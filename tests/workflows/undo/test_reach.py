"""What a stop reaches: called tasks, `is_cancelled`, the signal `task_revoked`, and with `without_undo` no undo."""

import json

import pytest
from celery import signals

from outbox_core import InvalidInputError
from outbox_core.engine.run.revoked_runs import RevokedRuns
from outbox_core.running import revocation_watch
from outbox_core.tasks.revoking import reporting as cancelled
from outbox_core.tasks.revoking import stopping
from tests.waiting import wait_until
from tests.workflows.releases import OPERATOR
from tests.workflows.undo.trips import Trips, raising, waiting


@pytest.fixture
def trips(flows, monkeypatch):
    monkeypatch.setattr(revocation_watch, "revoked_runs", RevokedRuns())  # Another test may have started a worker.
    return Trips(flows)


@pytest.fixture
def revoked():
    """The requests for which `task_revoked` was sent. Its receiver raises each time."""
    requests = []

    def receiver(request, **_):
        requests.append(request)
        raise OSError

    signals.task_revoked.connect(receiver)
    yield requests
    signals.task_revoked.disconnect(receiver)


def rows(trips, name):
    return list(trips.outbox.store.database["trigger_effects"].find({"bot_id": name}))


def start_family(trips):
    """Start a task that waits for a child, which waits for a grandchild. Each has an undo."""

    def code(name, then):
        def run(step):
            trips.book(step, name)
            return then(step)

        return run

    grandchild = trips.define("grandchild", code("grandchild", waiting), has_steps=True)
    child = trips.define("child", code("child", lambda step: step.call("next", grandchild.s())), has_steps=True)
    trips.start(code("parent", lambda step: step.call("next", child.s())))


def hold_grandchild(trips):
    """Make it look as if a worker were running the grandchild."""
    running = {"state": "claimed", "claim_id": "running"}
    trips.outbox.store.database["trigger_effects"].update_one({"bot_id": "grandchild"}, {"$set": running})


def crash_after_first_write(monkeypatch):
    """Leave the called tasks to the stored `outbox.revoke`, and to reach one level at a time."""
    revoke = stopping._revoke
    monkeypatch.setattr("outbox_core.operations.tasks.changes.revoke_tasks", lambda *_, **_how: None)
    monkeypatch.setattr(stopping, "_revoke", lambda *args, **how: revoke(*args, **how)[:0])


@pytest.mark.long_variants
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("way", ["terminate", "revoke and terminate", "cancel", "revoke"])
def test_only_a_termination_terminates_the_called_tasks(trips, monkeypatch, way, crashes):
    start_family(trips)
    hold_grandchild(trips)
    if crashes:
        crash_after_first_write(monkeypatch)
    if way.startswith("revoke"):
        trips.outbox.revoke("one", terminate="terminate" in way)
    else:
        trips.change(way)
    trips.flows.work()
    (grandchild,) = rows(trips, "grandchild")
    assert grandchild["revoked"]
    assert grandchild.get("terminated_claim") == ("running" if "terminate" in way else None)


def test_a_termination_after_a_cancellation_still_reaches_the_called_tasks(trips):
    start_family(trips)
    hold_grandchild(trips)
    trips.change("cancel")
    assert trips.outbox.revoke("one", terminate=True) == []
    assert rows(trips, "grandchild")[0]["terminated_claim"] == "running"


def test_the_previous_release_can_run_the_stored_calls(trips):
    start_family(trips)
    trips.outbox.find_tasks("one").change("terminate", **OPERATOR)
    (ids,) = [json.loads(row["message"])["args"] for row in rows(trips, "outbox.revoke")]
    assert stopping.valid_task_ids(ids) == [rows(trips, "child")[0]["event_id"]]
    (tasks,) = [json.loads(row["message"])["args"] for row in rows(trips, "outbox.store_revoked")]
    assert [len(task) for task in tasks] == [3]


@pytest.mark.long_variants
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("way", ["cancel", "terminate"])
def test_without_undo_skips_the_undos_of_called_tasks_too(trips, monkeypatch, cli, way, crashes):
    start_family(trips)
    if crashes:
        crash_after_first_write(monkeypatch)
    cli("tasks", way, "one", "--why", "by hand", "--without-undo")
    trips.settle()
    assert (trips.state, trips.undone, trips.unfinished()) == ("cancelled", [], [])
    assert "without undo" in cli("explain", "--tenant", "default", "task", "one")


@pytest.mark.long_variants
@pytest.mark.parametrize("flag", [[], ["--without-undo"]])
@pytest.mark.parametrize("way", ["cancel", "discard by id", "discard by filter"])
def test_a_failed_task_is_cancelled_with_or_without_its_undo_and_no_signal(trips, cli, revoked, way, flag):
    trips.start(lambda step: [trips.book(step, "room", on_failure=False), step.run("pay", raising(OSError()))])
    words = {
        "cancel": ["tasks", "cancel", "one"],
        "discard by id": ["dead", "discard", trips.row.effect_id],
        "discard by filter": ["dead", "discard", "--all"],
    }
    cli(*words[way], "--why", "by hand", *flag)
    trips.settle()
    assert (trips.undone, revoked) == ([] if flag else [("room", "room-17")], [])


def test_without_undo_is_refused_for_other_actions(trips):
    trips.start(waiting)
    with pytest.raises(InvalidInputError, match="without_undo"):
        trips.change("retry", without_undo=True)


@pytest.mark.long_variants
@pytest.mark.parametrize("way", ["cancel", "terminate"])
def test_a_stop_sends_the_signal_once_for_each_task(trips, revoked, way):
    start_family(trips)
    trips.change(way)
    trips.settle()
    assert sorted(request.task for request in revoked) == ["child", "grandchild", "process"]


@pytest.mark.parametrize(("longest_run_s", "calls"), [(600, 1), (0, 4)])
def test_cancelled_tasks_share_a_call_that_sends_their_requests(trips, revoked, monkeypatch, longest_run_s, calls):
    monkeypatch.setattr(cancelled, "_LONGEST_RUN_S", longest_run_s)
    task = trips.define("later", lambda _number: None)
    results = [task.apply_async((n,), countdown=600, ignore_result=n == 1, headers={"shop": "a"}) for n in range(4)]
    trips.outbox.store.database["trigger_effects"].update_one({"event_id": results[3].id}, {"$set": {"message": "{"}})
    trips.outbox.find_tasks(name="later").change("cancel", **OPERATOR)
    trips.settle()
    expected = [*((results[n].id, [n], "a") for n in range(3)), (results[3].id, None, None)]
    assert sorted((request.id, request.args, request.get("shop")) for request in revoked) == sorted(expected)
    assert len(rows(trips, "outbox.store_revoked")) == calls


def until_cancelled(trips, task):
    assert not task.is_cancelled
    trips.outbox.revoke("one")
    wait_until(lambda: task.is_cancelled)
    return "500 tokens"


@pytest.mark.parametrize("has_undo", [False, True])
def test_the_value_of_a_called_task_that_has_seen_its_revocation_reaches_the_undo(trips, revoked, has_undo):
    def generate(step):
        if has_undo:
            trips.book(step, "slot")
        return until_cancelled(trips, model)

    def agent(step):
        step.add_undo("model", trips.undo.s("bill"))
        step.call("model", model.s())

    model = trips.define("model", generate, has_steps=True)
    trips.start(agent)
    trips.settle()
    assert trips.undone == [*([("slot", "slot-17")] if has_undo else []), ("bill", "500 tokens")]
    assert (rows(trips, "model")[0]["outcome"], trips.unfinished()) == ("revoked", [])
    assert sorted(request.task for request in revoked) == ["model", "process"]


@pytest.mark.parametrize("in_step", [False, True])
def test_a_task_that_has_seen_its_revocation_counts_as_revoked(trips, revoked, in_step):
    def code(step):
        step.add_undo("model", trips.undo.s("bill"))
        return (
            step.run("model", lambda: until_cancelled(trips, trips.task))
            if in_step
            else until_cancelled(trips, trips.task)
        )

    trips.release(code)
    result = trips.task.apply_async(task_id="one", link=trips.undo.s("link"))
    trips.settle()
    assert (trips.state, result.state, len(revoked)) == ("cancelled", "REVOKED", 1)
    assert trips.undone == [("bill", "500 tokens" if in_step else None)]


def test_an_undo_that_waits_for_a_running_task_is_not_counted_as_an_error(trips):
    start_family(trips)
    hold_grandchild(trips)
    trips.change("cancel")
    assert {row["state"] for row in rows(trips, "outbox.undo") if row.get("last_error")} == {"pending"}
    assert trips.outbox.task_summary().total.errors == 0


def test_the_list_of_errors_says_that_an_undone_task_cannot_be_retried(trips, cli):
    trips.start(lambda step: (trips.book(step, "hotel"), 1 / 0))
    assert "It was undone, so it can be cancelled but not retried." in cli("tasks", "errors")
