"""In Chromium, a cancellation or termination stops the work that its form has counted, or is not green."""

import re

import pytest
from playwright.sync_api import expect

from outbox_core.flower.jobs import ActionRun
from tests.flower.browsing import confirm
from tests.flower.documents import OPERATOR
from tests.flower.kit_browser import documents, look, page, pytestmark  # noqa: F401 - fixtures and marks
from tests.operations.moving_work import MovingWork

# ruff: noqa: F811


@pytest.fixture
def work(app, documents):
    return MovingWork(app, documents.kit)


def expect_colour(page, name):
    expect(page.get_by_role("status")).to_have_class(re.compile(f"alert-{name}"))


@pytest.mark.parametrize(
    ("query", "outcome"),
    [
        ("do=cancel-tasks&tag=user=42", "cancelled"),
        ("do=terminate-tasks&name=shop.first", "terminated"),
        ("do=cancel-tasks&name=shop.first&step=month&since=900d", "cancelled"),
    ],
)
def test_the_counted_work_stops_although_it_has_moved_on(page, work, query, outcome):
    work.start("replace", "replace by another task", "chain")
    page.goto(f"/outbox/action?{query}")
    page.reload()  # This shows the same count.
    expect(page.get_by_label("Reason")).to_be_visible()
    work.move_on()
    confirm(page, f"3 {outcome}.")
    expect_colour(page, "success")
    look(page, f"moved-on-{outcome}")
    assert work.rest() == ["refund", "refund"]


def test_a_workflow_is_cancelled_inside_a_step(page, work):
    def cancel():
        page.goto("/outbox/task?id=one")
        look(page, "running")
        page.get_by_role("link", name="Cancel", exact=True).click()
        look(page, "cancel-running")
        confirm(page, "1 cancelled.")
        expect_colour(page, "success")

    work.in_step = cancel
    work.canvas("replace").apply_async(task_id="one")
    assert work.rest() == ["charge after 10", "refund"]
    assert work.outbox.task("one").task.state == "cancelled"


@pytest.mark.parametrize("query", ["do=cancel-tasks&name=shop.first", "do=run-tasks&state=suspended"])
def test_an_action_that_finds_less_than_it_counted_is_not_green(page, work, query):
    for seconds in (10, 60):
        work.first.delay(seconds=seconds)
    work.start()
    page.goto(f"/outbox/action?{query}")
    expect(page.get_by_label("Reason")).to_be_visible()
    work.move_on()
    confirm(page, re.compile("^1 "))
    expect_colour(page, "warning")
    expect(page.get_by_text("1 of the 2 counted had ended or changed since the count.")).to_be_visible()
    look(page, "shortfall")


def test_an_action_that_changes_nothing_is_not_green(page, work):
    work.first.apply_async(task_id="one")
    work.start()
    page.goto("/outbox/action?do=cancel-tasks&id=one")
    expect(page.get_by_label("Reason")).to_be_visible()
    work.outbox.find_tasks("one").change("cancel", **OPERATOR)
    confirm(page, "0 cancelled. Unchanged: the task is cancelled.")
    expect_colour(page, "warning")


def test_an_action_that_was_stopped_is_not_green(page, work, monkeypatch):
    monkeypatch.setattr(ActionRun, "stopping", lambda job: bool(job.report.settled))
    for _ in range(3):
        work.first.delay()
    work.start()
    page.goto("/outbox/action?do=cancel-tasks&name=shop.first")
    page.get_by_label("At most per second").fill("1")
    confirm(page, "Stopped: 1 cancelled.")
    expect_colour(page, "warning")
