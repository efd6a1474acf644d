"""An operator backfills a subscription in Chromium."""

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.flower.browsing import CHROMIUM
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until


@pytest.mark.long
@pytest.mark.promise("E67")
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_choose_a_range_see_its_size_and_backfill_it(stack, tmp_path):  # noqa: F811
    (port,) = free_ports(1)
    (stack.folder / "template").write_text("text")
    for _ in range(3):
        stack.append("acme")
    stack.subscribe("acme", "read-it", path=str(stack.folder / "template"))
    stack.worker()
    stack.fresh = True
    stack.celery("flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", name="flower")
    wait_until(lambda: port_is_open(port), 60)
    expect.set_options(timeout=60_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(http_credentials={"username": "ann", "password": "pw"})
        page.goto(f"http://127.0.0.1:{port}/outbox/subscriptions")
        page.get_by_role("link", name="Backfill").click()
        for since, error in (('"><b>', "'\"><b>' is not a valid time"), ("7", "has no unit")):
            page.get_by_label("Since").fill(since)
            page.get_by_role("button", name="Count the events").click()
            expect(page.locator(".alert-danger:visible")).to_contain_text(error)
            expect(page.get_by_label("Since")).to_have_value(since)
        page.screenshot(path=tmp_path / "backfill-range.png")

        page.get_by_label("Since").fill("7d")
        page.keyboard.press("Enter")
        expect(page.locator("dd strong")).to_have_text("3")
        preview_url = page.url
        page.get_by_label("Reason").fill("a new reader")
        page.screenshot(path=tmp_path / "backfill-preview.png")
        page.get_by_role("button", name="Backfill").click()
        expect(page.locator(".alert-success")).to_contain_text("3 events given")
        wait_until(lambda: stack.outbox.store.database["runs"].count_documents({"error": None}) == 3, 60)
        page.get_by_role("link", name="Continue").click()
        expect(page.locator("td .badge")).to_have_count(3)

        page.set_viewport_size({"width": 360, "height": 700})
        page.goto(preview_url)
        expect(page.get_by_text("This range has no new event")).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") == 360

        page.get_by_role("link", name="Change the range").click()
        page.get_by_label("Since").fill("7d")
        page.get_by_label("Also repeat").check()
        page.keyboard.press("Enter")
        expect(page.locator("dd strong")).to_have_text("3")
        page.get_by_label("Reason").fill("a fixed reader")
        page.screenshot(path=tmp_path / "backfill-again.png", full_page=True)
        page.get_by_role("button", name="Backfill").click()
        expect(page.locator(".alert-success")).to_contain_text("3 of them again")
        wait_until(lambda: stack.outbox.store.database["runs"].count_documents({"error": None}) == 6, 60)
        page.get_by_role("link", name="Continue").click()
        page.locator("td a[href*='%23']").first.click()
        expect(page.locator("body")).to_contain_text("succeeded")
        page.screenshot(path=tmp_path / "backfill-repeated-run.png", full_page=True)
    records = stack.outbox.store.database["run_audit"].find()
    assert sorted((one["by"], one["why"]) for one in records) == [("ann", "a fixed reader"), ("ann", "a new reader")]
