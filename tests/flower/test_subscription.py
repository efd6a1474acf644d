"""An operator follows a webhook's deliveries in Chromium."""

import re

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from outbox_core.subscriptions.endpoints import endpoint_key
from tests.flower.browsing import CHROMIUM
from tests.tasks.deployment import deployment, free_ports
from tests.waiting import wait_until
from tests.webhook.servers import VARIABLES, Endpoints

PATHS = {"warehouse": "s3cr3t?k=1", "billing": "s3cr3t?k=2"}


@pytest.fixture
def site(tmp_path, mongo_server):
    (port,) = free_ports(1)
    with Endpoints().running() as endpoints, deployment(tmp_path, mongo_server) as shop:
        shop.use_default_limits()
        shop.worker(OUTBOX_BOTS="outbox_core.webhook", **VARIABLES)
        shop.fresh = True
        shop.celery("flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", ready="Visit me")
        wait_until(lambda: port_is_open(port), 60)
        yield shop.app.outbox, endpoints, f"http://127.0.0.1:{port}"


@pytest.mark.long
@pytest.mark.promise("E73")
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_the_page_shows_deliveries_a_pause_and_a_hold_without_secrets(site, tmp_path):
    outbox, endpoints, url = site
    outbox.subscribe("*", "warehouse", "webhook", vars=endpoints.vars(PATHS["warehouse"]))
    outbox.subscribe("acme", "billing", "webhook", vars=endpoints.vars(PATHS["billing"]))
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(base_url=url, http_credentials={"username": "ann", "password": "pw"})
        page.goto("/outbox/subscriptions")
        for path in PATHS.values():
            expect(page.get_by_text(endpoint_key(endpoints.vars(path)["url"]))).to_be_visible()
        assert "s3cr3t" not in page.content()
        page.screenshot(path=tmp_path / "subscriptions.png")
        page.get_by_role("link", name="warehouse").click()
        newest = page.get_by_label("Recent deliveries").get_by_role("row").nth(1)
        for tenant, status in (("acme", 204), ("bolt", 400), ("acme", 410)):
            endpoints.answers[PATHS["warehouse"]] = (status, {})
            outbox.publish("order.paid", {}, tenant=tenant)
            expect(newest).to_contain_text(re.compile(rf"HTTP {status}\s*<?[\d.]+ m?s"))
        expect(page.locator(".alert-warning:visible")).to_contain_text("answered 410 Gone")
        page.goto("/outbox/subscriptions")
        expect(page.get_by_role("row", name="warehouse").locator(".badge")).to_have_text("paused")
        page.get_by_role("link", name="warehouse").click()

        endpoints.answers[PATHS["warehouse"]] = (429, {"Retry-After": "600"})
        page.get_by_role("link", name="Resume").click()
        page.get_by_label("Reason").fill("it is back")
        page.get_by_role("button", name="Resume").click()
        expect(page.locator(".alert-success")).to_be_visible()
        outbox.pause_subscription("bolt", "warehouse", by="ann", why="<b>migration</b>")
        page.goto("/outbox/subscription?id=warehouse")
        expect(newest).to_contain_text("HTTP 429")
        expect(page.locator(".alert-warning:visible")).to_contain_text(["<b>migration</b>", "held until"])
        assert "s3cr3t" not in page.content()
        page.screenshot(path=tmp_path / "subscription.png", full_page=True)
        page.set_viewport_size({"width": 360, "height": 700})
        assert page.evaluate("document.documentElement.scrollWidth") == 360
        assert page.goto("/outbox/subscription?id=missing").status == 404
        assert page.goto("/outbox/subscription?id=a|b").status == 400
