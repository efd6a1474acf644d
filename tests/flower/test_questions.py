"""An operator's six questions in Chromium, each within two clicks of the tab's first page, on real workers."""

import os
import re

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.flower.browsing import CHROMIUM, confirm, row
from tests.flower.pages import LISTS
from tests.tasks.deployment import free_ports
from tests.tasks.wording import EVENT_WORDS
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.long,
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


def search(page, text):
    page.get_by_role("searchbox").fill(text)
    page.keyboard.press("Enter")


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
    for task_id, place in (("chain-receipt", "charge_card"), ("gallery", "manual.pdf")):
        page.goto("/outbox")
        search(page, task_id)
        expect(page.locator(".outbox-stuck").last).to_contain_text(place)
    page.goto("/outbox/task?id=fulfil-901")
    expect(page.get_by_label("Reasons")).to_contain_text("packed")
    expect(page.locator("#outbox")).not_to_contain_text("stuck")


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


def test_the_pages_answer_six_common_questions_of_operators(page):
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


def open_the_example_of_a_timeout(page):
    example = row(page, "Errors", "TimeoutError").get_by_role("link", name="did not answer").first
    order = example.inner_text().split()[-1]  # Several orders fail at the same time.
    example.click()
    logged = re.compile(rf"charging order {order} with card_token='?\*\*\*")
    expect(page.get_by_label("Log", exact=True)).to_contain_text(logged)
    expect(page.locator("pre").last).to_contain_text(re.compile(r"last\):\s+File \S+shop.py"))


def test_errors_workflows_signals_and_pauses_can_be_operated(page, stack):  # noqa: F811
    def visit(tab):
        page.goto("/outbox")
        for name in {"Workers": ["Workers 1"]}.get(tab, [tab]):
            page.locator(".outbox").get_by_role("link", name=name, exact=True).click()

    def look(name):
        assert not EVENT_WORDS.findall(page.locator(".outbox").inner_text()), name
        if folder := os.environ.get("OUTBOX_TEST_SCREENSHOTS"):
            page.screenshot(path=f"{folder}/{name}.png", full_page=True)

    for tab in ("Overview", "Work", "Workflows", "Workers", "Schedules", "Errors"):
        visit(tab)
        expect(page.locator("table").first).to_be_visible()
        look(tab)
    expect(row(page, "Errors", "ConnectionError").get_by_role("link", name="6 retrying")).to_be_visible()
    open_the_example_of_a_timeout(page)
    look("failed-task")
    visit("Errors")
    row(page, "Errors", "ValueError").get_by_role("link", name="Retry").click()
    confirm(page, "1 retried.")

    visit("Workflows")
    expect(row(page, "Workflows", "reserve_stock")).to_contain_text(re.compile(r"failed\s+shop.charge_card"))
    row(page, "Workflows", "order=902").get_by_role("link").click()
    look("waiting-task")
    page.get_by_role("link", name="Send the signal").click()
    page.get_by_label("Value").fill('"<b>torn</b>"')
    look("signal")
    confirm(page, "The signal is stored.")
    page.get_by_role("link", name="Continue").click()
    expect(page.locator("header .badge")).to_have_text("failed")
    expect(page.get_by_label("Steps")).to_contain_text("<b>torn</b>")
    expect(page.get_by_label("Status")).to_contain_text("signalled by ann")
    page.get_by_role("link", name="Retry", exact=True).click()
    page.get_by_label("Continue").select_option("charge")
    look("from-step")
    confirm(page, "1 retried.")
    wait_until(lambda: len(list(stack.outbox.find_tasks(name="shop.charge_card", search="order=902"))) == 2)

    visit("Pauses")
    page.get_by_label("Task or pattern").fill("shop.send_reciept")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert").last).to_contain_text("did you mean shop.send_receipt")
    visit("Pauses")
    page.get_by_label("Task or pattern").fill("shop.send_*")
    page.get_by_label("Duration").fill("2h")
    page.keyboard.press("Enter")
    confirm(page, "Paused.")
    visit("Pauses")
    expect(row(page, "Pauses", "shop.send_*")).to_contain_text(re.compile("in (120 min|2 h)"))
    look("Pauses")
    row(page, "Pauses", "shop.send_*").get_by_role("link", name="Resume").click()
    confirm(page, "Resumed.")
