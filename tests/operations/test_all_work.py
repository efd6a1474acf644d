"""Tasks, bots and projections in one list."""

import json
import re

import pytest
from kombu import serialization

from outbox_core import DefinitiveError, Match
from outbox_core.testing import OutboxTest

WHO = {"by": "ada", "why": "test"}


def names(outbox, **terms):
    return sorted(one.name for one in outbox.find_tasks(**terms))


def fail(*_):
    raise DefinitiveError("down")


@pytest.fixture
def kit(app):
    with OutboxTest(app=app, bots={"crm": fail}) as test:
        yield test


@pytest.fixture
def mixed(app, kit):
    app.task(name="mail", on=Match(types=["placed"]), shared=False)(fail)
    app.outbox.declare_subscriptions()
    for tenant in ("acme", "beta"):
        app.outbox.subscribe(tenant, "sync", "crm", types=["placed"])
        for order in (17, 170):
            app.outbox.publish("placed", tenant=tenant, event_id=f"e{order}", subject=str(order))
    kit.drain_and_run_all()
    return app.outbox


def test_filters_select_by_kind_subscription_and_event(mixed):
    assert names(mixed) == names(mixed, subscription="mail") == ["mail"] * 4
    assert names(mixed, kind="bot") == names(mixed, subscription="sync") == ["crm"] * 4
    assert names(mixed, event="e17", tenant="acme") == ["crm", "mail"]
    assert names(mixed, kind="bot", search="subject=17") == names(mixed, kind="bot", search="e170") == ["crm"] * 2
    assert names(mixed, event="absent") == []
    groups = mixed.find_tasks(kind="all").errors().groups
    assert [(one.name, one.failed) for one in groups] == [("crm", 4), ("mail", 4)]
    assert [mixed.task_summary(all_work=every).total.failed for every in (False, True)] == [4, 8]


def test_pages_have_each_kind_once(mixed):
    query = mixed.find_tasks(kind="all")
    pages = [query.page(limit=3)]
    while pages[-1].next_after:
        pages.append(query.page(limit=3, after=pages[-1].next_after))
    assert [one for page in pages for one in page.tasks] == list(query)
    assert len({one.effect_id for one in query}) == 8


@pytest.mark.long
def test_commands_leave_bots_alone_unless_asked(mixed, cli):
    said = cli("tasks", "retry", "--all", "--why=test", "-y")
    assert ("4 tasks retried" in said, "--kind all" in said) == (True, True)
    assert "2 tasks retried" in cli("tasks", "retry", "--event=e17", "--why=test", "-y")
    assert "only to tasks" in cli("tasks", "terminate", "--all", "--kind=bot", "--why=test", "-y", code=2)
    assert "or a filter" in cli("tasks", "erase", "--kind=all", "--why=test", "-y", code=2)
    assert names(mixed, kind="all", state="failed") == ["crm"] * 2
    assert "8 tasks moved" in cli("tasks", "move", "--queue=celery", "--to=new", "--why=test", "-y")


def test_errors_names_other_failed_work_instead_of_reporting_no_failure(mixed, cli):
    mixed.find_tasks(state="failed").change("cancel", **WHO)
    said = cli("tasks", "errors")
    assert "such as crm (failed); add --kind all" in said
    assert "no task has failed" not in said


def first_cell(table, heading):
    headings, first, *_ = (re.split(r" {2,}", line) for line in table.splitlines())
    return first[headings.index(heading)]


@pytest.mark.usefixtures("mixed")
def test_the_list_of_subscriptions_has_a_column_for_the_tenant(cli):
    table = cli("subscriptions", "list")
    assert first_cell(table, "from seq") == "-"
    assert first_cell(table, "tenant") == "all tenants"


def test_the_list_of_dead_letters_counts_retries_as_runs(app, work, cli):
    @app.task(name="flaky", autoretry_for=[KeyError], max_retries=2, default_retry_delay=0)
    def flaky():
        raise KeyError

    flaky.delay()
    for _ in range(3):
        work()
    assert first_cell(cli("dead", "list"), "runs") == "3"


def test_arguments_of_any_json_serializer_are_shown_and_found(app, kit):
    serialization.register("own", json.dumps, json.loads, "application/x-own", "utf-8")
    try:
        task = app.task(name="ship")(lambda **_: None)
        for serializer in ("own", "pickle"):
            task.apply_async(kwargs={"order": 17, "token": "hunter2"}, serializer=serializer)
    finally:
        serialization.unregister("own")
    assert [one.arguments for one in kit.outbox.find_tasks(search="order=17")] == ['order=17, token="***"']
    assert names(kit.outbox, search="hunter2") == []


def test_a_task_runs_again_once_and_without_its_chain(app, kit):
    runs = []
    task = app.task(name="note", bind=True)(
        lambda self, text: runs.append((text, self.tenant, self.request.get("shop")))
    )
    first = task.si("first").set(task_id="first", headers={"shop": "north"}, argsrepr="(hidden)", ordering_key="key")
    (first | task.si("second")).apply_async(tenant="acme")
    assert app.outbox.find_tasks("first").change("again", **WHO, new_id="again").seen == 0
    kit.drain_and_run_all()
    for _ in range(2):
        app.outbox.find_tasks("first").change("again", **WHO, new_id="again")
        kit.drain_and_run_all()
    assert runs[2:] == [("first", "acme", "north")]
    assert app.outbox.task("again").task.arguments == "hidden"
    assert app.outbox.effect("acme|#task|again")["ordering_key"] == "#task|key"


def test_a_workflows_time_covers_its_steps(app, kit):
    result = app.task(name="slow", bind=True)(lambda self: self.step.sleep("wait", 300)).delay()
    kit.run_to_the_end()
    assert app.outbox.task(result.id).status.endswith("in 5 min")
    first = app.tasks["slow"].si().set(task_id="first")
    (first | app.tasks["slow"].si()).delay()
    kit.run_to_the_end()
    assert [node.task.run_time.seconds for node in app.outbox.workflow("first").nodes if node.task] == [300, 300]


@pytest.mark.parametrize("action", ["retry", "cancel"])
def test_a_selected_task_that_fails_after_the_count_is_left_alone(app, kit, action):
    selected = app.outbox.find_tasks(app.task(name="fail", shared=False)(fail).apply_async(countdown=5).id)
    counted = selected.change(action, **WHO, dry_run=True)
    kit.run_to_the_end()
    assert [selected.change(action, **WHO, as_of=at).settled for at in (counted.until, None)] == [0, 1]


def test_cancelling_an_event_leaves_a_task_that_a_newer_event_needs(app, kit):
    app.task(name="index", on=Match(types=["edited"]), debounce=60, unique_key="all", shared=False)(lambda _event: None)
    for event_id in ("old", "new"):
        kit.publish("edited", event_id=event_id)
        kit.drain_and_run_all()
    assert names(app.outbox, event="old") == ["index"]
    assert app.outbox.find_tasks(event="old").change("cancel", **WHO).settled == 0
