"""The tree of a workflow, a held task and the width of a phone, in Chromium."""

# ruff: noqa: F811 - the fixtures are imported

import re
import threading

import pytest
from playwright.sync_api import expect

from tests.flower.browsing import confirm, row
from tests.flower.kit_browser import documents, look, page, pytestmark  # noqa: F401 - pytest uses them

MAX_TREE_HEIGHT = 800
OFF_SCREEN = """selector => [...document.querySelectorAll(selector)].filter((element) => {
  const box = element.getBoundingClientRect();
  const card = (element.closest(".outbox-card") ?? document.documentElement).getBoundingClientRect();
  return !box.width || box.left < 0 || box.right > Math.min(card.right, innerWidth);
}).map((element) => element.textContent)"""
MANUAL_RELOADS = """{
  const realTimeout = setTimeout;
  let pauses = 0;
  window.reloads = [];
  window.setTimeout = (resume, delay) => {
    if (delay !== 1000) return realTimeout(resume, delay);
    reloads.push(resume);
    document.documentElement.dataset.pauses = ++pauses;
  };
}"""


def tree_height(page):
    return page.evaluate("document.querySelector('[aria-label=Workflow]').offsetHeight")


def test_300_waiting_children_are_counted(page, documents):
    documents.start(documents.translating(300, countdown=3_600))
    page.goto("/outbox/task?id=one")
    look(page, "tree-waiting")
    assert tree_height(page) < MAX_TREE_HEIGHT
    expect(row(page, "Workflow", "300 scheduled")).to_contain_text("translate")
    expect(row(page, "Workflow", "cover").last).to_contain_text("docs.translate")


def test_the_failed_children_among_300_are_shown_and_the_others_can_be_reached(page, documents):
    documents.broken = {17, 120, 250}
    documents.start(documents.translating(300))
    documents.broken.remove(17)
    documents.change("one", "retry")
    page.goto("/outbox/task?id=one")
    look(page, "tree-failed")
    assert tree_height(page) < MAX_TREE_HEIGHT
    expect(page.get_by_label("Progress")).to_have_text("300 of 300 tasks have finished, and 2 of them failed")
    expect(row(page, "Workflow", "page=250")).to_contain_text("page 250 is unreadable")
    expect(row(page, "Workflow", "retried by ann")).to_contain_text("the service is back")
    page.get_by_role("link", name="2 failed").click()
    expect(row(page, "Members", "unreadable")).to_have_count(2)
    page.get_by_role("link", name="All 300").click()
    look(page, "members")
    page.get_by_role("link", name="Next page").click()
    row(page, "Members", "page-77").get_by_role("link").click()
    expect(row(page, "Workflow", "(this one)")).to_contain_text("page=77")


def test_a_reload_for_a_slow_count_keeps_the_value_of_a_signal(page, documents, monkeypatch):
    documents.skip_review()
    finish = threading.Event()
    monkeypatch.setattr("outbox_core.flower.base.uses_events", lambda _: finish.wait())
    monkeypatch.setattr("outbox_core.flower.base._MENU_WAIT_S", 0)
    page.add_init_script(MANUAL_RELOADS)
    try:
        page.goto("/outbox/action?do=signal&id=one&signal=review")
        page.get_by_label("Value").fill("true")
        page.get_by_label("Value").blur()
        page.evaluate("reloads.pop()()")
        expect(page.locator("html")).to_have_attribute("data-pauses", "2")
    finally:
        finish.set()
    assert page.get_by_label("Value").input_value() == "true"


def test_an_operator_accepts_the_changes_of_a_held_task(page, documents):
    documents.skip_review()
    page.goto("/outbox/task?id=one")
    look(page, "held")
    reasons = re.compile("step 'pay'.*wait 'review'.*tried again.*in a step.*patched.*roll back.*accept", re.DOTALL)
    expect(page.get_by_label("Reasons")).to_contain_text(reasons)
    page.get_by_role("link", name="Accept changes").click()
    look(page, "accept")
    confirm(page, "1 continued with their changes.")
    documents.kit.drain_and_run_all()
    page.get_by_role("link", name="Continue").click()
    look(page, "accepted")
    expect(page.locator("header .badge")).to_have_text("succeeded")
    expect(row(page, "Workflow", "its changes accepted by ann")).to_contain_text("asked by support")
    expect(row(page, "Workflow", "ask run")).to_contain_text("not required")


@pytest.mark.parametrize("width", [360, 390])
def test_a_phone_shows_the_counts_and_buttons(page, documents, width):
    documents.broken = {3, "a page with a long description, " * 3}
    documents.start(documents.translating(30))
    for broken in documents.broken:
        documents.translate.apply_async((broken,), queue="a-queue-with-a-rather-long-name-for-a-phone")
    documents.kit.drain_and_run_all()
    page.set_viewport_size({"width": width, "height": 700})
    for name, path, text, selector in (
        ("errors", "/errors", "Retry", ".outbox-card :is(a, .btn, [data-label])"),
        ("overview", "", "docs.translate", ".outbox-card :is(td a, [data-label]), .outbox-totals a, #outbox .btn"),
        ("tree", "/task?id=one", "29 succeeded", ".outbox-workflow :is(a, .badge, i), #outbox .btn"),
    ):
        page.goto(f"/outbox{path}")
        expect(page.locator("#outbox")).to_contain_text(text)
        look(page, f"phone-{name}-{width}")
        assert page.locator(selector).count() > 5
        assert page.evaluate(OFF_SCREEN, selector) == [], name
