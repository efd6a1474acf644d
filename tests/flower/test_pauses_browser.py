"""In Chromium, everything that a pause keeps waiting names that pause."""

# ruff: noqa: F811 - the fixtures are imported

import pytest
from playwright.sync_api import expect

from outbox_core import DurableTask, Match
from tests.flower.browsing import row
from tests.flower.kit_browser import documents, look_on_both, page, pytestmark  # noqa: F401 - pytest uses them
from tests.flower.pages import MARKUP

LONG = "shop.billing.reconciliation.tasks.reconcile_outstanding_customer_invoices"
WHY = f"the ledger is down {MARKUP}"


def echo(event=None):
    return event


@pytest.mark.parametrize("scope", [{"name": "shop.c*"}, {"queue": "mail"}], ids=["pattern", "queue"])
def test_subscriptions_and_schedules_show_the_pause_of_their_task(page, app, documents, scope):
    outbox = documents.outbox
    app.conf.task_routes = {"shop.confirm": {"queue": "mail"}}
    for name in ("shop.confirm", "shop.ship"):
        options = {"base": DurableTask, "on": Match(types=["order.placed"]), "shared": False}
        task = app.task(name=name, **options)(echo)
        outbox.schedule_task(f"nightly-{name}", task.s({}), every="1d")
    outbox.declare_subscriptions()
    outbox.pause_tasks(**scope, by="ann", why=WHY)

    for path, table in (("subscriptions", "Subscriptions"), ("schedules", "Schedules of tasks")):
        page.goto(f"/outbox/{path}")
        look_on_both(page, f"{path}-by-{next(iter(scope))}")
        expect(row(page, table, "shop.ship").locator(".badge")).to_have_text("active")
        expect(row(page, table, "shop.confirm").locator(".badge")).to_contain_text("paused")
        expect(row(page, table, "shop.confirm")).to_contain_text(WHY)
        row(page, table, "shop.confirm").get_by_role("link").first.click()
        look_on_both(page, f"{path[:-1]}-by-{next(iter(scope))}")
        expect(page.locator("h1 .badge")).to_have_text("paused")
        expect(page.get_by_role("status")).to_contain_text(WHY)
        expect(page.get_by_role("link", name="Pause", exact=True)).to_be_visible()  # It has no pause of its own.

    outbox.resume_tasks(**scope, by="ann", why="it is back")
    page.reload()
    expect(page.locator("h1 .badge")).to_have_text("active")


def test_a_task_with_a_long_name_shows_the_pattern_that_pauses_it(page, app, documents):
    reconcile = app.task(name=LONG, base=DurableTask, shared=False)(echo)
    documents.outbox.pause_tasks("shop.*", by="ann", why=WHY)
    reconcile.apply_async(task_id="one")
    documents.kit.run_for("1m")
    page.goto("/outbox/task?id=one")
    look_on_both(page, "long-name")
    expect(page.get_by_label("Reasons")).to_contain_text(WHY)
    expect(page.get_by_label("Reasons")).not_to_contain_text("no pause holds it")
