"""Tasks, bots and events in one view, in Chromium at 1,024 px, on two workers."""

# ruff: noqa: F811 - the fixtures are imported

import re

from playwright.sync_api import expect

from outbox_core.engine.store.audit import MongoAuditLog
from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.flower.browsing import confirm, row
from tests.flower.workers_browser import click, look, page, pytestmark  # noqa: F401 - pytest uses them


def follow_an_event(page):
    click(page, "Events")
    look(page, "events")
    click(page, "order-2")
    expect(row(page, "Subscriptions", "sync")).to_contain_text(re.compile("matched.*failed.*<b>403</b>", re.DOTALL))
    expect(row(page, "Subscriptions", "rush")).to_contain_text(re.compile("one-shot.*needs source", re.DOTALL))
    look(page, "event")
    row(page, "Subscriptions", "succeeded").get_by_role("link").click()
    expect(row(page, "Workflow", "cool-off")).to_contain_text("2.0 s")
    expect(page.get_by_label("Status")).to_contain_text(
        re.compile(r"Event\s*order-2.*Total time\s*[\d.]+ s", re.DOTALL)
    )
    look(page, "workflow")


def run_a_task_again(page):
    row(page, "Workflow", "shop.charge").get_by_role("link").click()
    click(page, "Run again")
    confirm(page, "The new call is stored.")
    click(page, "Continue")
    expect(page.locator("header .badge")).to_have_text("succeeded")
    click(page, "other runs")
    expect(row(page, "Tasks", "order=2")).to_have_count(2)
    expect(page.get_by_label("Running time", exact=True).locator("rect").first).to_be_visible()
    look(page, "times")


def change_selected_rows(page):
    for rows, action, outcome in (
        (["crm order-1", "crm order-2"], "Retry", "2 retried."),
        (["export-1"], "Run now", "1 made due."),
        (["export-2", "crm order-3"], "Cancel", "2 cancelled."),
        (["export-1"], "Terminate", "1 terminated."),
    ):
        click(page, "Work")
        for name in rows:
            page.get_by_role("checkbox", name=name).check()
        expect(page.get_by_text("For all of these")).to_be_hidden()
        look(page, "list")
        page.get_by_role("button", name=action).click()
        confirm(page, outcome)


def test_an_operator_follows_and_changes_one_tenants_work(page, stack):
    page.goto("/outbox")
    expect(page.get_by_role("link", name="Failed 6")).to_be_visible()
    look(page, "overview")
    page.get_by_label("Tenant filter").fill("acme")
    page.keyboard.press("Enter")
    expect(page.get_by_role("link", name="Failed 3")).to_be_visible()
    click(page, "Errors")
    expect(row(page, "Errors", "crm").get_by_role("link", name="3 failed")).to_be_visible()
    look(page, "errors")
    for step in (follow_an_event, run_a_task_again, change_selected_rows):
        step(page)
        expect(page.get_by_label("Tenant filter")).to_have_value("acme")
    assert [len(stack.outbox.tenant(one).part(MongoAuditLog).rows()) for one in ("acme", "globex")] == [7, 0]
