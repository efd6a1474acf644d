"""The links from the overview's alarms to the work that they are about."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from outbox_core.engine.model.outcomes import PassedOver
from outbox_core.engine.run.running import report_unknown
from outbox_core.engine.telemetry.meters import Alarm, Target, TargetKind
from outbox_core.operations.tasks.held import changed_workflows
from tests.flower.documents import OPERATOR, Documents
from tests.flower.kit_browser import look_on_both, page, pytestmark  # noqa: F401 - pytest uses them
from tests.flower.pages import MARKUP, links, loaded
from tests.waiting import wait_until

# ruff: noqa: F811 - the imported fixtures


@pytest.fixture
def documents(app):
    """The test kit keeps no alarms, so these tasks are stored in MongoDB."""
    return Documents(app, None)


def test_a_failed_check_links_to_its_call_and_to_all_calls(page, documents):
    def code(step):
        step.run("late", int)
        step.add_undo("late", documents.translate.s())

    runtime = documents.outbox.runtime
    runtime.checks.on_failure = runtime.meters.failed_check  # As in a worker.
    documents.release(code)
    documents.process.apply_async(task_id="order:17/a", tenant="acme")
    documents.outbox.run_slice("acme")
    documents.outbox.flush_meters()
    page.goto("/outbox")
    expect(page.locator(".alert-danger")).to_contain_text("undo-after-step")
    look_on_both(page, "alarm")
    page.get_by_role("link", name="Show the task").click()
    expect(page.locator("header .outbox-id")).to_have_text("order:17/a")
    page.go_back()
    page.get_by_role("link", name="All calls of docs.process").click()
    expect(page.locator("[data-key] .outbox-id")).to_have_text(["order:17/a"])


@pytest.mark.parametrize("checks", [["workflow-changed"], ["workflow-changed", "step-not-reached"]], ids=len)
def test_the_alarm_of_a_hold_ends_with_the_last_held_call(page, documents, checks):
    outbox = documents.outbox
    outbox.runtime.checks.on_failure = outbox.runtime.meters.failed_check  # As in a worker.

    def returning_early(step):
        step.run("ask", documents.work, "ask")

    def run(code, *task_ids):
        documents.release(code)
        outbox.find_tasks(*task_ids).change("run", **OPERATOR)
        outbox.run_slice("default")
        outbox.flush_meters()

    documents.release(documents.reviewing)
    for task_id in ("first", "second"):
        documents.process.apply_async(task_id=task_id)
    outbox.run_slice("default")
    run(returning_early if "step-not-reached" in checks else documents.paying, "first", "second")
    page.goto("/outbox")
    expect(page.locator(".alert-danger")).to_have_count(len(checks))
    expect(page.locator(".alert-danger", has_text="is held").get_by_role("link", name="Show the task")).to_be_visible()
    look_on_both(page, "held")

    (example,) = {alarm.target.id for alarm in outbox.overview().conditions}
    outbox.find_tasks(example).change("cancel", **OPERATOR)
    assert outbox.overview().alarms == {"failed_check": len(checks)}
    assert changed_workflows(outbox.store, outbox.task_summary()) == ["docs.process"]

    outbox.runtime.meters.alarm(Alarm.FAILED_CHECK, "undo-after-step:docs.process", "another check")
    run(documents.reviewing, "first", "second")
    assert outbox.overview().alarms == {"failed_check": 1}
    assert changed_workflows(outbox.store, outbox.task_summary()) == []
    wait_until(lambda: page.reload() and page.locator(".alert-danger").count() == 1)
    expect(page.locator(".alert-danger")).to_contain_text("another check")
    look_on_both(page, "rolled-back")


def test_other_alarms_link_to_their_work(client, documents):
    runtime = documents.outbox.runtime
    now = documents.outbox.store.maintenance.now()
    call = SimpleNamespace(
        label="a call", call=object(), task_id="a/1", tenant_id="acme", created_at=now - timedelta(hours=1)
    )
    report_unknown(runtime, call, PassedOver("this worker has no durable task 'docs.gone'"), now)
    runtime.meters.alarm(Alarm.UNCONSUMED_QUEUE, "mail", MARKUP)
    runtime.meters.alarm(Alarm.DEAD_EVENT, "acme", "it broke")
    documents.outbox.flush_meters()
    overview = loaded(client, "/outbox")
    assert links(overview, "Show the task") == ["/outbox/task?id=a%2F1"]
    assert links(overview, "Show the tasks") == ["/outbox/tasks?queue=mail&state=waiting"]
    assert links(overview, "Show the events") == ["/outbox/dead?kind=event&tenant=acme"]
    assert MARKUP not in overview


@pytest.mark.parametrize(
    ("target", "caption", "url"),
    [
        (Target(TargetKind.TASK, "a 1", "acme"), "Show the task", "/outbox/task?id=a+1&tenant=acme"),
        (Target(TargetKind.EFFECT, "acme|1|mail"), "Show the work", "/outbox/effect?id=acme%7C1%7Cmail"),
        (Target(TargetKind.TASK_NAME, "outbox.send"), "Show the tasks", "/outbox/tasks?name=outbox.send"),
        (Target(TargetKind.EVENT, "7", "acme"), "Show the event", "/outbox/event?tenant=acme&id=7"),
        (Target(TargetKind.EXAMPLE, "7"), "Find the example", "/outbox/tasks?search=7"),
    ],
)
def test_a_link_does_not_depend_on_the_alarms_text(client, documents, target, caption, url):
    documents.outbox.runtime.meters.alarm(Alarm.UNDELIVERED, "broker", "in other words", target)
    documents.outbox.flush_meters()
    assert links(loaded(client, "/outbox"), caption) == [url]
