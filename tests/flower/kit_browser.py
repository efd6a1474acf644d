"""Chromium on a Flower that serves the test kit's store."""

import os
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.testing import OutboxTest
from tests.flower.browsing import CHROMIUM
from tests.flower.documents import Documents
from tests.flower.pages import BASIC

DESKTOP = {"width": 1_200, "height": 700}
PHONES = [{"width": 390, "height": 844}, {"width": 360, "height": 640}]
pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed"),
    pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning"),
]


def look_on_both(page, name):
    for device, size in (("phone", PHONES[0]), ("desktop", DESKTOP)):
        page.set_viewport_size(size)
        look(page, f"{name}-{device}")


@pytest.fixture
def documents(app):
    with OutboxTest(app=app, bots={}, start=datetime.now(UTC)) as kit:
        yield Documents(app, kit)


@pytest.fixture
def page(documents, flower):  # noqa: ARG001 - Flower serves the kit's store
    url = str(flower(**BASIC).base_url)
    problems = []
    expect.set_options(timeout=15_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        login = {"username": "ann", "password": "pass:word"}
        opened = browser.new_page(base_url=url, http_credentials=login, viewport={"width": 1_200, "height": 700})
        opened.on("pageerror", lambda error: problems.append(str(error)))
        yield opened
    assert problems == []


def look(page, name):
    page.wait_for_load_state()
    assert page.evaluate("document.documentElement.scrollWidth") == page.viewport_size["width"]
    if folder := os.environ.get("OUTBOX_TEST_SCREENSHOTS"):
        page.evaluate("scrollTo({top: 0, behavior: 'instant'})")
        page.screenshot(path=f"{folder}/{name}.png", full_page=True, animations="disabled")
