"""Chromium on a Flower that watches two real workers."""

import os

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from tests.flower.browsing import CHROMIUM
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed"),
]


@pytest.fixture
def page(stack):
    (port,) = free_ports(1)
    stack.app, stack.fresh = "tests.flower.events_shop", True
    stack.outbox.ensure_schema()
    broker = {"CELERY_BROKER_URL": stack.broker_url}
    for name in ("one", "two"):
        stack.celery("worker", "-c2", f"-nshop@{name}", "--without-mingle", name=name, **broker)
    stack.celery("flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", name="flower", **broker)
    stack.python(stack.app, name="fill", **broker)
    wait_until(lambda: stack.outbox.task_summary().total.succeeded == 12 and port_is_open(port), 120)
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        login, size = {"username": "ann", "password": "pw"}, {"width": 1024, "height": 600}
        yield browser.new_page(base_url=f"http://127.0.0.1:{port}", http_credentials=login, viewport=size)


def click(page, name):
    page.locator(".outbox").get_by_role("link", name=name, exact=True).first.click()


def look(page, name):
    page.wait_for_load_state()
    menu = page.get_by_role("navigation", name="Outbox").get_by_role("link").all()
    assert (len(menu), len({link.bounding_box()["y"] for link in menu})) == (8, 1)
    assert page.evaluate("document.documentElement.scrollWidth") == 1024
    if folder := os.environ.get("OUTBOX_TEST_SCREENSHOTS"):
        for theme in ("dark", "light"):
            page.evaluate("theme => document.documentElement.dataset.bsTheme = theme", theme)
            page.screenshot(path=f"{folder}/{name}-{theme}.png", full_page=True, animations="disabled")
