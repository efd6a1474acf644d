"""The pages of limits in Chromium, on a real worker."""

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core import Limit
from outbox_core.dev.servers import port_is_open
from outbox_core.engine.store.audit import MongoAuditLog
from tests.flower.browsing import CHROMIUM, confirm, look, row
from tests.flower.pages import MARKUP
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
    assert [one.by for one in outbox.tenant("default").part(MongoAuditLog).rows(subject="customers")] == ["ann"] * 4


KEYED = """
from outbox_core import Limit
plan = Limit("plan", rate_limit="1/s", per_key=True)

@app.task(name="report", ignore_result=True, limit=plan.using(key=lambda key, cost: key, cost=lambda key, cost: cost))
def report(key, cost):
    pass
"""


def look_on_both(page, name):
    for size, width in (("phone", 390), ("desktop", 1_280)):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        look(page, f"{name}-{size}")


@pytest.mark.usefixtures("own_limits")
def test_an_operator_finds_a_busy_key_forgives_its_debt_and_pages_through_overrides(deploy):  # noqa: F811
    shop = prepared(deploy())
    outbox = shop.app.outbox
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(KEYED)
    plan = Limit("plan", rate_limit="1/s", per_key=True)
    use = plan.using(key=lambda key, _cost: key, cost=lambda _key, cost: cost)

    @shop.app.task(name="report", shared=False, ignore_result=True, limit=use)
    def report(key, cost): ...

    (port,) = free_ports(1)
    report.delay(MARKUP, 90_000)
    for key in [MARKUP, *["ann@example.com", None, "long" * 70] * 3]:
        report.delay(key, 500)
    shop.worker()
    shop.celery(
        "flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", ready=lambda: port_is_open(port)
    )
    wait_until(lambda: outbox.limit("plan").waiting == 7)
    outbox.hold_limit("plan", "1h", key="held", by="bob", why="abuse")
    outbox.set_limit("plan", key="gold", rate_limit="5/s", by="bob", why="a larger plan")
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(http_credentials={"username": "ann", "password": "pw"})
        details = f"http://127.0.0.1:{port}/outbox/limit?name=plan"
        page.goto(details)
        expect(row(page, "Busiest keys", "ann@example.com").get_by_role("cell").nth(2)).to_have_text("2")
        look_on_both(page, "keys")
        row(page, "Busiest keys", MARKUP).get_by_role("link").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text(MARKUP)
        expect(page.get_by_text("beyond the burst")).to_contain_text("89,")
        look_on_both(page, "key")
        page.get_by_role("link", name="Reset", exact=True).click()
        look_on_both(page, "key-reset")
        confirm(page, "Reset.")
        wait_until(lambda: outbox.limit("plan", key=MARKUP).waiting == 0)
        page.goto(details)
        page.get_by_role("textbox", name="Key").fill(' new & "quoted" ')
        page.keyboard.press("Enter")
        page.get_by_role("link", name="Change", exact=True).click()
        page.get_by_label("Rate").fill("7/s")
        confirm(page, "Changed.")
        assert {one.key: one.rate_limit for one in outbox.limit("plan").keys}[' new & "quoted" '] == "7/s"
        for number in range(100):
            outbox.set_limit("plan", key=number, rate_limit="5/s", by="bob", why="a larger plan")
        page.goto(details)
        page.get_by_role("link", name="More overrides").click()
        expect(row(page, "Keys", "per key")).to_have_count(2)
        look_on_both(page, "keys-more")
