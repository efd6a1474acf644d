"""Cancelling and terminating by tag while tasks run, and erasing what release 0.6.0 has left."""

import pytest

from outbox_core.engine.model.causes import UNDOING
from outbox_core.operations.tasks import terminating
from tests.harness.workers import report as worker_report
from tests.operations.rows import DAY, DONE, OPERATOR, USER, given, ids, inherited, outbox_on, row


@pytest.fixture
def effects(mongo_harness):
    """The collection of tasks, with a running task of each of two users."""
    now = mongo_harness.now()
    running = {"state": "claimed", "claim_id": "c", "claimed_by": "w", "claimed_at": now, "not_before": now + DAY}
    collection = mongo_harness.database["trigger_effects"]
    collection.insert_one(row(now, "export", **given(user="42"), **running))
    collection.insert_one(row(now, "other", **given(user="7"), **running))
    return collection


@pytest.fixture
def find(mongo_harness):
    return outbox_on(mongo_harness).find_tasks


@pytest.mark.usefixtures("effects")
@pytest.mark.parametrize("dry_run", [True, False])
def test_a_cancellation_warns_of_running_tasks_without_steps(find, dry_run):
    assert find(tags=USER, state="scheduled").change("cancel", **OPERATOR, dry_run=dry_run).warnings == ()
    report = find(tags=USER).change("cancel", **OPERATOR, dry_run=dry_run)
    (warning,) = report.warnings
    assert ("run to their end" in warning, "outbox tasks terminate" in warning, report.settled) == (True, True, 1)


@pytest.mark.usefixtures("effects")
@pytest.mark.parametrize(("pool", "warnings"), [("threads", 1), ("prefork", 0)])
def test_a_termination_warns_of_a_pool_that_cannot_interrupt(mongo_harness, find, pool, warnings):
    mongo_harness.store.workers.record(worker_report(worker_id="w", pool=pool))
    assert len(find("export").change("terminate", **OPERATOR).warnings) == warnings


def test_a_termination_also_stops_the_call_of_a_run_that_has_succeeded(mongo_harness, effects, find):
    def succeed(report):
        running = {"event_id": "export", "state": "claimed"}
        if report.settled and effects.update_one(running, {"$set": DONE}).matched_count:
            later = mongo_harness.now() + 2 * DAY
            effects.insert_one(row(later, "next", **inherited(user="42")))
            effects.insert_one(row(later, "undo", **inherited(user="42"), trace={UNDOING: "1"}))

    report = find(tags=USER).change("terminate", **OPERATOR, progress=succeed)
    assert (report.settled, report.taken, report.failed, report.warnings) == (1, 1, 0, ())
    assert ids(find(state="cancelled")) == ["next"]


@pytest.mark.usefixtures("effects")
def test_a_termination_fails_for_a_run_that_does_not_stop(find, monkeypatch):
    monkeypatch.setattr(terminating, "may_have_workers", lambda _store: True)
    monkeypatch.setattr(terminating, "STOP_WAIT_S", 0.2)
    report = find(tags=USER).change("terminate", **OPERATOR)
    assert (report.settled, report.failed, list(report.failures.values())) == (0, 1, ["shop.ship is still unfinished"])
    assert "run the same command again" in report.warnings[0]


@pytest.mark.parametrize("action", ["cancel", "terminate"])
@pytest.mark.parametrize(("is_stopped", "failed"), [(False, 1), (True, 0)])
def test_a_process_without_the_workers_postgres_reports_that(mongo_harness, find, action, is_stopped, failed):
    mongo_harness.store.workers.record(worker_report("shop", postgres="db:5432/shop", stopped=is_stopped))
    report = find(tags=USER).change(action, **OPERATOR)
    (warning,) = report.warnings
    assert ("set OUTBOX_POSTGRES_URL" in warning, report.failed) == (True, failed)


@pytest.mark.parametrize("action", ["cancel", "terminate"])
@pytest.mark.parametrize(("tags", "failed"), [({"team": "a"}, 2), ({"team": "a", **USER}, 1), ({"team": "b"}, 0)])
def test_a_call_by_name_that_lacks_the_tags_of_its_task_is_a_failure(mongo_harness, find, action, tags, failed):
    now = mongo_harness.now()
    calls = [row(now, "a", named_position=1), row(now, "b", named_position=2, **given(user="42")), row(now, "older")]
    mongo_harness.database["trigger_effects"].insert_many(calls)
    mongo_harness.store.workers.record(worker_report("shop", tags={"shop.ship": ["team=a", "^team=a"]}))
    assert find(tags=tags).change(action, **OPERATOR).failed == failed


def test_a_task_that_release_0_6_has_erased_loses_its_tags_and_output(mongo_harness, find):
    database = mongo_harness.database
    task = row(mongo_harness.now(), "export", **given(user="42"), **DONE, erased=True)
    database["trigger_effects"].insert_one(task)
    database["task_output"].insert_one({"_id": f"{task['_id']}|1", "tenant_id": "default", "items": ["secret"]})
    assert find(tags=USER).change("erase", **OPERATOR).settled == 1
    assert (ids(find(tags=USER)), database["task_output"].count_documents({})) == ([], 0)


def test_erasing_again_removes_the_output_of_an_untagged_task_that_release_0_6_has_erased(mongo_harness, find):
    database = mongo_harness.database
    task = row(mongo_harness.now(), "export", **DONE, erased=True, members=[["chord", "export"]])
    database["trigger_effects"].insert_one(task)
    pages = {
        f"{task['_id']}|1|1": {"task_id": task["event_id"], "items": ["secret"]},
        "default|#task|caller|1|1": {"task_id": task["event_id"], "items": ["secret"]},
        "default|#task|caller|1|2": {"task_id": "caller", "items": ["kept"]},
    }
    database["task_output"].insert_many({"_id": key, "tenant_id": "default", **page} for key, page in pages.items())
    find(task["event_id"]).change("erase", **OPERATOR)
    assert [page["items"] for page in database["task_output"].find().sort("_id")] == [[], ["kept"]]
