"""An erasure does not say that it is complete while a copy that is hard to find may remain."""

# ruff: noqa: F811 - the fixtures are imported

import json
from datetime import UTC, datetime
from unittest import mock

import pytest
from celery import Task, chord, group

from outbox_core import Batch
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import CRASHED, RECLAIM, RETRY
from outbox_core.engine.store.transitions_codec import edge_update
from tests.harness.workers import report as worker_report
from tests.tasks.sql.erasing import WHO, YES, erase, ids_in, returns
from tests.tasks.sql.erasing_events import ERASED, KEPT, refuse, site  # noqa: F401 - pytest uses them

pytestmark = pytest.mark.promise("T25")


@pytest.fixture
def plain(app):
    return app.task(name="plain", base=Task, shared=False)(returns)


def search(site, **options):
    return site.outbox.find_tasks(search=ERASED).change("erase", **WHO, **options).remains


def test_a_second_batch_is_recorded_before_its_index_is_built(site):
    batch = Batch(size=2, wait=60)
    second = site.task("second", lambda calls: site.echo.delay([call.args for call in calls]) and None, batch=batch)
    site.subscriber(lambda _, calls: [second.delay(call.args) for call in calls] and None, batch=batch)
    database = site.outbox.store.database
    database["board_events"].drop_index("by_batch")
    try:
        site.publish(ERASED, KEPT)
        site.work()
    finally:
        partial = {"batches": {"$exists": True}}
        database["board_events"].create_index("batches", name="by_batch", partialFilterExpression=partial)
    database["trigger_effects"].delete_many({"bot_id": {"$ne": "echo"}})
    assert "trigger_effects" in site.holding(ERASED)
    site.erase()
    assert site.holding(ERASED) == {}


def test_a_batch_that_may_not_update_its_events_makes_no_call(site, mongo_harness):
    server = mongo_harness.database.client.admin
    events = site.outbox.store.database["board_events"].full_name
    unauthorized = {"failCommands": ["update"], "namespace": events, "errorCode": 13}

    def forward(_task, calls):
        server.command("configureFailPoint", "failCommand", mode="alwaysOn", data=unauthorized)
        try:
            site.echo.delay([call.args for call in calls])
        finally:
            server.command("configureFailPoint", "failCommand", mode="off")

    site.subscriber(forward, batch=Batch(size=2, wait=60))
    site.publish(ERASED, KEPT)
    site.work()
    effects = mongo_harness.database["trigger_effects"]
    assert effects.count_documents({"bot_id": "subscriber", "kind": "task", "claims": {"$gt": 0}}) == 2
    effects.delete_many({"bot_id": {"$ne": "echo"}})
    site.erase()
    assert ERASED not in str(list(effects.find()))


@pytest.mark.parametrize("flow", [{}, {"batch": Batch(size=1)}])
def test_the_ordinary_calls_of_a_bot_are_noted(site, plain, flow):
    site.bot(lambda _run, **_: plain.delay(ERASED) and None, **flow)
    site.publish(ERASED)
    site.work()
    assert "bot has called ordinary tasks" in site.erase()
    assert "bot has called ordinary tasks" in site.cli("erase-tenant", "default", *YES)


@pytest.mark.parametrize(("edge", "error_class"), [(RECLAIM, ""), (RETRY, CRASHED)])
def test_a_crashed_run_may_have_called_ordinary_tasks(site, edge, error_class):
    site.echo.apply_async([ERASED], task_id="ada")
    crash = edge_update(edge, TransitionValues(error_class=error_class))
    due = {"$set": {"not_before": datetime(2020, 1, 1, tzinfo=UTC)}}
    site.outbox.store.database["trigger_effects"].update_one({"event_id": "ada"}, [*crash, due])
    site.work()
    for _ in range(2):
        (note,) = erase(site, "ada").remains.notes
        assert note.startswith("echo was interrupted, and may have called ordinary tasks")


def test_a_search_lists_results_errors_steps_and_signals(site):
    texts = [ERASED, KEPT]
    functions = {
        "result": lambda _, number: texts[number],
        "error": lambda _, number: refuse(texts[number]),
        "step": lambda task, number: task.step.run("read", lambda: texts[number]) and None,
        "signal": lambda task, _number: task.step.wait_for("go") and None,
    }
    for name, function in functions.items():
        task = site.task(name, function, bind=True)
        task.apply_async([0], task_id=name)
        task.apply_async([1], task_id=f"other-{name}")
    site.outbox.signal("signal", "go", ERASED)
    site.outbox.signal("other-signal", "go", KEPT)
    site.task("large", lambda: ERASED * 30_000).apply_async(task_id="large")
    site.work()
    for dry_run in (True, False):
        assert ids_in(search(site, dry_run=dry_run).unsearchable_ids) == {*functions, "large"}
    with mock.patch("outbox_core.operations.tasks.query.SEARCH_S", 60):
        after_events = site.outbox.find_events(search=ERASED).erase(**WHO).remains
    assert ids_in(after_events.unsearchable_ids) == {*functions, "large"}
    erase(site, *functions, "large")
    assert (site.holding(ERASED), bool(search(site))) == ({}, False)


def test_a_search_lists_a_result_that_is_not_json(site):
    site.app.conf.update(result_serializer="pickle", result_accept_content=["pickle"])
    site.task("read", lambda: ERASED).apply_async(task_id="ada")
    site.work()
    assert ids_in(search(site).unsearchable_ids) == {"ada"}


def test_a_search_lists_a_body_that_only_its_chord_has(site, plain):
    for text in (ERASED, KEPT):
        body = group([site.echo.si(text) for _ in range(8)], app=site.app)
        chord([plain.s(1), site.echo.s(2)], body, app=site.app).delay()
    site.work()
    assert "chords" in site.holding(ERASED)
    (reason,) = search(site).unsearchable_ids.values()
    assert "a chord whose body may have the data" in reason
    after_events = site.outbox.find_events(search=ERASED).erase(**WHO).remains
    assert list(after_events.unsearchable_ids.values()) == [reason]


def test_a_search_says_that_it_cannot_read_the_workers_result_backend(site):
    site.outbox.store.workers.record(worker_report("without"))
    found = site.outbox.find_tasks(search=ERASED)
    assert not found.change("erase", **WHO).warnings
    site.outbox.store.workers.record(worker_report("with", backends=["digest"]))
    (warning,) = found.change("erase", **WHO).warnings
    assert warning.startswith("the result backend was not searched")
    for kind in ("tasks", "events"):
        assert site.cli(kind, "erase", "--search", ERASED, "--dry-run").count(warning) == 1


def test_a_tenants_work_for_other_tenants_is_listed(site):
    def share(name):
        site.echo.apply_async([ERASED], task_id=name, tenant="other")
        site.outbox.publish("shared", {"email": ERASED}, event_id=name, tenant="other")

    site.task("share", share).delay("of-task")
    site.bot(lambda _run, **_: share("of-bot"))
    site.publish(ERASED)
    site.echo.apply_async([KEPT], tenant="other")
    site.work()
    for options in (["--dry-run"], YES):
        report = json.loads(site.cli("erase-tenant", "default", "--json", *options))
        assert not report["complete"]
        assert ids_in(report["remains"]["tasks"]) == ids_in(report["remains"]["events"]) == {"of-task", "of-bot"}
