"""The pages of limits in Chromium, on a real worker."""

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from tests.flower.test_browser import CHROMIUM
from tests.flower.test_questions import confirm, row
from tests.flower.test_schedules import MARKUP, look
from tests.tasks.conftest import deploy  # noqa: F401 - a fixture
from tests.tasks.deployment import free_ports
from tests.tasks.limited import ledger, prepared
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")]


def test_an_operator_releases_changes_holds_and_resets_a_limit(deploy):  # noqa: F811
    shop = prepared(deploy())
    outbox = shop.app.outbox
    (port,) = free_ports(1)
    outbox.hold_limit("customers", "1h", "acme", by="bob", why=MARKUP)
    shop.worker()
    shop.celery(
        "flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", ready=lambda: port_is_open(port)
    )
    for _ in range(3):
        shop.api_a.apply_async(tenant="acme")
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(http_credentials={"username": "ann", "password": "pw"})
        page.goto(f"http://127.0.0.1:{port}/outbox/limits")
        expect(row(page, "Limits", "customers")).to_contain_text("1 tenant held")
        expect(row(page, "Limits", "customers").get_by_role("cell").last).to_have_text("3")
        look(page, "limits")
        page.get_by_role("link", name="customers").click()
        expect(row(page, "Tenants", "acme")).to_contain_text(MARKUP)
        look(page, "limit")
        details = page.url
        for action, field, value, said in [
            ("Release", None, "", "Released."),
            ("Change", "Rate", "5/m", "Changed."),
            ("Hold", "Duration", "10m", "Held."),
            ("Reset", None, "", "Reset."),
        ]:
            page.goto(details)
            page.get_by_role("link", name=action, exact=True).click()
            if field:
                page.get_by_label(field).fill(value)
                look(page, f"limit-{field}")
            confirm(page, said)
        page.goto(f"http://127.0.0.1:{port}/outbox/action?do=set-limit&name=customers")
        page.get_by_label("Rate").fill("fast")
        page.get_by_label("Reason").fill("a mistake")
        page.keyboard.press("Enter")
        expect(page.get_by_text("'fast' is not a rate")).to_be_visible()
    wait_until(lambda: len(ledger(shop, "end")) == 3)
    assert outbox.limit("customers").state == "active"
    assert [one.by for one in outbox.tenant("default").audit.rows(subject="customers")] == ["ann"] * 4
