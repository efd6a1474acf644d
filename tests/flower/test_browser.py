"""An operator's path through `celery -A tasks flower`, in Chromium."""

import re

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.flower.browsing import CHROMIUM
from tests.flower.pages import PAGES
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_find_a_failure_read_its_traceback_and_replay_it(stack):  # noqa: F811
    (port,), problems = free_ports(1), []
    url = f"http://127.0.0.1:{port}/ops"

    def start_flower():
        options = ("--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", "--url-prefix=ops")
        process = stack.celery("flower", *options, name="flower")
        wait_until(lambda: port_is_open(port), 60)
        return process

    stack.subscribe("acme", "read-it", path=str(stack.folder / "template"))
    stack.worker(OUTBOX_MAX_EFFECT_ATTEMPTS="2")
    stack.beat()
    stack.fresh = True
    flower = start_flower()
    expect.set_options(timeout=60_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(http_credentials={"username": "ann", "password": "pw"})
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("request", lambda request: request.url.startswith(url) or problems.append(request.url))
        page.goto(f"{url}/")
        page.get_by_role("link", name="Outbox").click()
        expect(page.get_by_role("link", name="Failed 0")).to_be_visible()
        (event_id,) = stack.append("acme")
        expect(page.get_by_label("Recent failures")).to_contain_text("FileNotFoundError")
        flower.kill()
        expect(page.get_by_text("Flower is not responding")).to_be_visible()
        start_flower()

        page.get_by_role("link", name="Failed 1").click()
        page.get_by_role("link", name="read-it").click()
        expect(page.get_by_role("link", name=event_id)).to_be_visible()
        expect(page.locator("pre").last).to_contain_text("in read_it")
        (stack.folder / "template").write_text("restored")
        page.get_by_role("link", name="Retry").press("Enter")
        expect(page.get_by_label("Reason")).to_be_focused()
        page.keyboard.type("template restored\n")
        page.get_by_role("link", name="Continue").press("Enter")
        expect(page.locator("header .badge")).to_have_text("succeeded")
        expect(page.get_by_text(re.compile("retried by ann .*: template restored"))).to_be_visible()

        page.set_viewport_size({"width": 360, "height": 700})
        page.emulate_media(color_scheme="dark")
        for address in (page.url, *(f"{url}/outbox{path}" for path in PAGES)):
            page.goto(address)
            assert page.evaluate("document.documentElement.scrollWidth") == 360, address
            expect(page.locator("html")).to_have_attribute("data-bs-theme", "dark")
    assert problems == []
