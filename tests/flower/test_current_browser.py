"""In Chromium, pages stay current, link to the cause of a wait, and show a workflow's questions."""

import re

import pytest
from playwright.sync_api import expect

from outbox_core import DurableTask
from tests.flower.browsing import confirm, row
from tests.flower.documents import OPERATOR
from tests.flower.everything import Everything
from tests.flower.kit_browser import documents, look_on_both, page, pytestmark  # noqa: F401 - fixtures and marks
from tests.flower.pages import LISTS

# ruff: noqa: F811


@pytest.fixture
def outbox(documents):
    return Everything(documents, "word").outbox


def test_the_pages_of_a_schedule_a_limit_and_the_pauses_follow_changes(page, outbox):
    page.goto("/outbox/schedule?name=word")
    outbox.pause_schedule("word", **OPERATOR)
    expect(page.locator("h1 .badge")).to_have_text("paused")
    page.goto("/outbox/limit?name=word")
    outbox.set_limit("word", rate_limit="77/m", **OPERATOR)
    expect(page.locator("dd").first).to_contain_text("77/m")
    page.goto("/outbox/pauses")
    outbox.pause_tasks(queue="mail", **OPERATOR)
    expect(row(page, "Pauses", "mail")).to_be_visible()
    for path in [*LISTS, "/task?id=failed", "/members?id=group"]:
        page.goto(f"/outbox{path}")
        expect(page.locator("#outbox")).to_have_attribute("data-refresh", "3")


def test_a_refresh_keeps_a_click_and_says_when_it_is_paused(page, documents):
    documents.translate.apply_async(["page"], task_id="one", countdown=60)
    page.goto("/outbox/tasks")
    page.get_by_role("searchbox").focus()
    expect(page.get_by_text("Updates are paused")).to_be_visible()
    page.get_by_role("link", name="docs.translate").hover()
    page.mouse.down()
    documents.translate.delay("another")
    for _ in range(2):
        page.wait_for_event("requestfinished")
    page.mouse.up()
    expect(page.locator("header .outbox-id")).to_have_text("one")


def test_a_paused_call_has_not_started(page, outbox):
    page.goto("/outbox/task?id=paused")
    expect(page.get_by_label("Reasons")).to_contain_text("Why it has not run")
    assert outbox.task("paused").task.started_at is None


@pytest.mark.usefixtures("outbox")
def test_a_waiting_call_links_to_its_limit_its_pause_and_the_holder_of_its_key(page, documents, app):
    page.goto("/outbox/task?id=limited")
    page.get_by_label("Reasons").get_by_role("link", name="Open the limit").click()
    expect(page.locator("h1")).to_have_text(re.compile("Limit word of key .*word"))
    for number in range(60):
        documents.outbox.pause_tasks(f"a{number}", **OPERATOR)
    page.goto("/outbox/task?id=paused")
    look_on_both(page, "paused-call")
    page.get_by_label("Reasons").get_by_role("link", name="Open the pause").click()
    expect(page.locator("tr.outbox-linked")).to_contain_text("paused.word")

    @app.task(name="ordered", base=DurableTask, bind=True, ordering_key=lambda: "key", shared=False)
    def ordered(task):
        task.step.wait_for("go")

    for task_id in ("holder", "blocked"):
        ordered.apply_async(task_id=task_id)
    documents.kit.drain_and_run_all()
    page.goto("/outbox/task?id=blocked")
    page.get_by_label("Reasons").get_by_role("link", name="Open the task").click()
    expect(page.locator("header .outbox-id")).to_have_text("holder")


def test_a_workflow_shows_its_questions_and_unread_signals_and_its_wait_can_be_ended(page, outbox, documents):
    outbox.signal("chat", "plain", 17)
    page.goto("/outbox/task?id=chat")
    questions = page.get_by_label("Questions").get_by_role("row")
    expect(questions).to_have_text(
        [
            re.compile("Reply"),
            re.compile(r'ignore-word"word"\s+read, no reply'),
            re.compile(r'unknown-word"word"\s+unread'),
            re.compile(r'answered"word"'),
            re.compile(r'refused"word"'),
        ]
    )
    expect(row(page, "Signals", "plain")).to_contain_text("17")
    look_on_both(page, "questions")
    documents.kit.drain_and_run_all()
    page.reload()
    page.get_by_role("link", name="End the wait").click()
    confirm(page, "1 woken.")
    documents.kit.drain_and_run_all()
    assert outbox.task("chat").task.state == "succeeded"


def test_a_workflow_of_50_000_steps_opens_on_its_latest_ones(page, documents):
    def code(step):
        for number in range(49_999):
            step.run("count", int, number)
        step.wait_for("go")

    documents.start(code)
    page.goto("/outbox/task?id=one")
    steps = page.get_by_label("Steps and tasks")
    expect(steps).to_contain_text("The first 48,000 steps are not shown.")
    expect(steps.get_by_text("count #49999")).to_be_visible()
