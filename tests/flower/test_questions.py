"""An operator's six questions in Chromium, each within two clicks of the tab's first page, on real workers."""

import re

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.flower.test_browser import CHROMIUM
from tests.flower.test_routes import LISTS
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(400),
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed"),
]


@pytest.fixture
def page(stack):  # noqa: F811
    """A browser on a deployment that has run the shop's 400 calls as far as they go."""
    (port,), problems = free_ports(1), []
    stack.app, stack.fresh = "tests.flower.shop", True
    stack.outbox.ensure_schema()
    broker = {"CELERY_BROKER_URL": stack.broker_url}
    stack.celery("worker", "-c4", "-Qcelery,mail", "-nshop@web-1", "--without-mingle", name="worker", **broker)
    stack.celery("flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", name="flower", **broker)
    stack.python("tests.flower.shop", name="fill", **broker)

    def settled():
        total = stack.outbox.task_summary().total
        return (total.waiting, total.running, total.suspended, total.failed, total.retrying) == (26, 2, 3, 12, 6)

    wait_until(lambda: settled() and port_is_open(port), 180)
    expect.set_options(timeout=60_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        login = {"username": "ann", "password": "pw"}
        opened = browser.new_page(base_url=f"http://127.0.0.1:{port}", http_credentials=login)
        opened.on("pageerror", lambda error: problems.append(str(error)))
        yield opened
    assert problems == []


def row(page, table, text):
    return page.get_by_label(table, exact=True).get_by_role("row").filter(has_text=text)


def search(page, text):
    page.get_by_role("searchbox").fill(text)
    page.keyboard.press("Enter")


def confirm(page, outcome):
    page.get_by_label("Reason").fill("asked by support")
    page.keyboard.press("Enter")
    expect(page.get_by_role("status")).to_have_text(outcome)


def which_task_is_failing_slow_or_backed_up(page):
    expect(page.get_by_label("By name").get_by_role("row").nth(1)).to_contain_text(
        re.compile(r"charge_card.*\d ms", re.DOTALL)
    )
    expect(row(page, "By name", "charge_card").get_by_role("link", name="11 failed")).to_be_visible()
    expect(row(page, "By name", "charge_card").locator("rect.failed").first).to_be_visible()
    expect(row(page, "By queue", "exports").get_by_role("link", name="26 waiting")).to_be_visible()
    page.get_by_label("By name").get_by_title("Sort by median run time").click()
    expect(page.get_by_label("By name").get_by_role("row").nth(1)).to_contain_text(re.compile("resize_image|fulfil"))


def what_is_running(page):
    expect(row(page, "Running now", "contoso")).to_contain_text(
        re.compile(r"shop@web-1.*\d (s|min).*row=\d+", re.DOTALL)
    )


def where_is_the_task_for_order_17(page):
    search(page, "17")
    row(page, "Tasks", "order=17,").get_by_role("link").click()
    expect(page.locator("header .badge")).to_have_text("succeeded")
    expect(page.get_by_label("Arguments and result")).to_contain_text("receipt 17 for c17@example.com")


def where_is_it_stuck(page):
    for task_id, place in (("chain-receipt", "charge_card"), ("gallery", "manual.pdf"), ("fulfil-901", "packed")):
        page.goto("/outbox")
        search(page, task_id)
        expect(page.locator(".outbox-stuck").last).to_contain_text(place)


def why_has_it_not_run(page):
    page.get_by_role("link", name="26 waiting").first.click()
    page.get_by_role("link", name="shop.export_ledger").first.click()
    expect(page.get_by_label("Reasons")).to_contain_text(re.compile("worker.*exports"))


def change_all_of_these(page):
    for name, count, action, outcome in (
        ("charge_card", "11 failed", "Retry", "11 retried."),
        ("send_reminder", "30 scheduled", "Run now", "30 made due."),
        ("export_ledger", "26 waiting", "Cancel", "26 cancelled."),
        ("import_catalog", "2 running", "Terminate", "2 terminated."),
    ):
        page.goto("/outbox")
        row(page, "By name", name).get_by_role("link", name=count).click()
        page.get_by_role("link", name=action, exact=True).click()
        expect(page.locator("dd strong")).to_have_text(count.split()[0])
        confirm(page, outcome)
    page.goto("/outbox/task?id=import-contoso")
    expect(page.locator("header .badge")).to_have_text("cancelled")


def everything_fits_a_phone(page):
    page.set_viewport_size({"width": 360, "height": 700})
    for path in (*LISTS, "/task?id=gallery", "/task?id=chain-charge", "/task?id=fulfil-901"):
        page.goto(f"/outbox{path}")
        assert page.evaluate("document.documentElement.scrollWidth") == 360, path


def test_the_six_questions(page):
    for question in (
        which_task_is_failing_slow_or_backed_up,
        what_is_running,
        where_is_the_task_for_order_17,
        where_is_it_stuck,
        why_has_it_not_run,
        change_all_of_these,
        everything_fits_a_phone,
    ):
        page.goto("/outbox")
        question(page)
