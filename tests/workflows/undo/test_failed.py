"""A failed call that still has undos is cancelled by a revocation or its deadline, as by an operator."""

from concurrent.futures import Future

import pytest
from celery import group

from outbox_core import InvalidInputError
from outbox_core.engine.model.deadlines import DEADLINE_AT, DEADLINE_PASSED
from outbox_core.engine.model.effect import RESTORED
from outbox_core.engine.workflows.store.undos import Undoing
from outbox_core.tasks.revoking.failed import REVOKED_AFTER_FAILURE
from outbox_core.tasks.store.effects.changes import Changes
from outbox_core.worker.celery.control import _store_revocation
from tests.tasks.deadlines import HOUR, effects, pass_deadlines, sweep
from tests.workflows.releases import OPERATOR
from tests.workflows.undo.trips import Trips, raising, waiting

pytestmark = pytest.mark.promise("T32", "T33")

ROOM = [("room", "room-17")]


class KilledError(BaseException):
    pass


def too_large(*_):
    raise InvalidInputError("too large")


@pytest.fixture
def trips(flows):
    return Trips(flows)


def fail(trips, then=too_large, **options):
    trips.release(lambda step: (trips.book(step, "room"), then(step)))
    result = trips.task.apply_async(task_id="one", deadline="1h", **options)
    trips.flows.work()
    return result


def pass_deadline(app):
    pass_deadlines(app)
    sweep(app)


STOPS = {
    "revoke": lambda app: app.outbox.revoke("one"),
    "terminate": lambda app: app.outbox.revoke("one", terminate=True),
    "control command": lambda app: _store_revocation(app.outbox, ["one"], Future()),
    "deadline": pass_deadline,
}
each_stop = pytest.mark.parametrize("way", ["revoke", "deadline"])


@pytest.mark.parametrize("way", STOPS)
def test_it_is_undone_once_and_keeps_its_error(app, trips, way):
    result = fail(trips)
    assert (trips.state, trips.undone) == ("failed", [])
    for _ in range(2):
        STOPS[way](app)
        trips.settle()
    assert (trips.state, trips.undone, trips.unfinished(), sweep(app)) == ("cancelled", ROOM, [], 0)
    assert trips.row.document["history"][-1]["why"] == (DEADLINE_PASSED if way == "deadline" else REVOKED_AFTER_FAILURE)
    assert (result.state, "too large" in str(result.result)) == ("FAILURE", True)
    assert "too large" in app.outbox.task("one").task.error
    assert trips.change("retry").settled == 0


def test_a_revocation_finds_it_in_a_tenant_without_other_work(app, kit, timed):
    trips = Trips(timed)
    fail(trips, tenant="other")
    kit.run_for("1m")
    assert app.outbox.revoke("one", tenant="default") == []
    assert [(one.tenant_id, one.task_id, one.failed) for one in app.outbox.revoke("one")] == [("other", "one", True)]
    kit.run_for("1m")
    assert trips.undone == ROOM


@pytest.mark.parametrize("flows", ["mongo"], indirect=True)
def test_celerys_revoke_does_not_overwrite_the_failure_in_another_backend(app, trips, monkeypatch):
    result = fail(trips)
    stored = []
    monkeypatch.setattr(app.control, "_store_results", stored.extend)
    result.revoke()
    trips.settle()
    assert (trips.undone, stored) == (ROOM, [])


def test_the_kit_stops_its_clock_at_its_deadline(kit, timed):
    trips = Trips(timed)
    due = kit.now + HOUR
    fail(trips)
    kit.run_for("1d")
    assert (trips.row.document["done_at"], trips.undone) == (due, ROOM)


@each_stop
def test_the_tasks_that_it_has_called_are_undone_first(app, trips, way):
    child = trips.define("child", lambda step: (trips.book(step, "inner"), too_large()), has_steps=True)

    def call(step):
        try:
            step.call("child", child.s())
        except InvalidInputError:
            too_large()

    fail(trips, call)
    assert (trips.state, trips.undone) == ("failed", [])
    STOPS[way](app)
    trips.settle()
    assert trips.undone == [("inner", "inner-17"), *ROOM]


def test_revoking_a_caller_without_undos_reaches_it(app, trips):
    broken = trips.define("broken", lambda step: (trips.book(step, "room"), too_large()), has_steps=True)
    slow = trips.define("slow", waiting, has_steps=True)
    trips.start(lambda step: step.call("both", group(broken.s(), slow.s())))
    app.outbox.revoke("one")
    trips.settle()
    assert (trips.undone, trips.unfinished()) == (ROOM, [])


@pytest.mark.parametrize(
    "then",
    [lambda step: (step.drop_undo("room"), too_large()), raising(OSError())],
    ids=["without undos", "already undone"],
)
def test_other_failed_calls_stay_failed_and_are_not_swept(app, trips, then):
    fail(trips, then)
    assert DEADLINE_AT not in trips.row.document
    assert (app.outbox.revoke("one"), trips.state) == ([], "failed")


def test_a_restored_call_waits_for_an_operator_and_is_swept_once(app, trips):
    fail(trips)
    trips.edit({"$set": {"error_class": RESTORED}})
    pass_deadlines(app)
    assert (app.outbox.revoke("one"), sweep(app), sweep(app)) == ([], 1, 0)
    assert trips.state == "failed"


@each_stop
def test_a_crash_before_the_undo_is_stored_leaves_it_failed(app, trips, monkeypatch, way):
    fail(trips)
    with monkeypatch.context() as patch:
        patch.setattr(Undoing, "start", raising(KilledError()))
        with pytest.raises(KilledError):
            STOPS[way](app)
    assert (trips.state, trips.row.has_undo) == ("failed", True)
    STOPS[way](app)
    trips.settle()
    assert trips.undone == ROOM


@each_stop
@pytest.mark.parametrize("flows", ["mongo"], indirect=True)
def test_a_retry_that_commits_between_the_read_and_the_write_is_complete(app, trips, monkeypatch, way):
    fail(trips)
    discard = Changes.discard
    retries = []

    def retry_first(*args, **options):
        if not retries:
            retries.append(app.outbox.find_tasks("one").change("retry", **OPERATOR).settled)
        return discard(*args, **options)

    monkeypatch.setattr(Changes, "discard", retry_first)
    STOPS[way](app)
    assert (retries, trips.row.undone_by, effects(app).count_documents({})) == ([1], "", 1)
    trips.release(lambda step: trips.book(step, "room"))
    trips.settle()
    assert (trips.state, trips.undone) == (("cancelled", ROOM) if way == "revoke" else ("succeeded", []))


@pytest.mark.parametrize("action", ["cancel", "terminate"])
def test_a_filter_stops_it_and_leaves_other_failed_calls(app, trips, action):
    fail(trips, tags={"user": 42})
    trips.define("broken", too_large).apply_async(task_id="other", tags={"user": 42})
    trips.flows.work()
    query = app.outbox.find_tasks(tags={"user": 42})
    counted = query.change(action, **OPERATOR, dry_run=True)
    assert (counted.settled, len(counted.undos)) == (1, 1)
    assert app.outbox.find_tasks(tags={"user": 42}, state="waiting").change(action, **OPERATOR).seen == 0
    report = query.change(action, **OPERATOR)
    trips.settle()
    assert (report.settled, report.failed, trips.state, trips.undone) == (1, 0, "cancelled", ROOM)
    assert app.outbox.task("other").task.state == "failed"
