"""A subscribed task's backlog, and running its tasks again, in Chromium on two workers."""

from playwright.sync_api import expect

from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.flower.browsing import confirm, row
from tests.flower.workers_browser import click, look, page, pytestmark  # noqa: F401 - pytest uses them
from tests.waiting import wait_until


def run_succeeded_tasks_again(page, outbox):  # noqa: F811
    for outcome in ("6 called again.", "0 called again, 6 already called again for this reason."):
        page.goto("/outbox/tasks?subscription=shop.fulfil&state=succeeded")
        look(page, "succeeded")
        click(page, "Run again")
        expect(page.get_by_role("heading", name="Run tasks again")).to_be_visible()
        look(page, "again")
        confirm(page, outcome)
        wait_until(lambda: len(list(outbox.find_tasks(name="shop.fulfil", state="succeeded"))) == 12, 60)
    page.goto("/outbox/tasks?name=shop.charge")
    page.get_by_role("checkbox", name="shop.charge").first.check()
    page.get_by_role("button", name="Run again").click()
    confirm(page, "1 called again.")


def cancel_a_waiting_event(page, outbox):  # noqa: F811
    outbox.pause_tasks("shop.fulfil", by="ann", why="test")
    for name in ("<b>ann</b>", "bob"):
        outbox.publish("order.placed", {"order": 4, "customer": name}, tenant="acme", subject=4)
    wait_until(lambda: len(list(outbox.find_tasks(state="paused"))) == 2, 60)
    page.goto("/outbox/subscriptions")
    expect(row(page, "Subscriptions", "globex").get_by_role("link", name="3 failed")).to_be_visible()
    look(page, "subscriptions")
    row(page, "Subscriptions", "shop.fulfil").get_by_role("link", name="2 waiting").click()
    look(page, "backlog")
    row(page, "Tasks", "<b>ann</b>").get_by_role("link").click()
    expect(page.get_by_label("Reasons")).to_contain_text("task shop.fulfil was paused")
    look(page, "match")
    click(page, "Cancel")
    expect(page.locator(".outbox dl")).to_contain_text(
        'shop.fulfil(event={"type": "order.placed", "subject": "4", "data"'
    )
    confirm(page, "1 cancelled.")


def test_an_operator_runs_a_subscriber_again_and_cancels_a_waiting_event(page, stack):  # noqa: F811
    assert stack.outbox.task_summary(all_work=True).total.succeeded == 12  # Making a call does not count as a run.
    run_succeeded_tasks_again(page, stack.outbox)
    cancel_a_waiting_event(page, stack.outbox)
