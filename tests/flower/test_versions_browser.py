"""In Chromium, an operator finds the calls that need old code, and continues those that a change has stopped."""

import pytest
from playwright.sync_api import expect

from tests.flower.browsing import confirm, row
from tests.flower.documents import OPERATOR
from tests.flower.kit_browser import documents, look_on_both, page, pytestmark  # noqa: F401 - fixtures and marks
from tests.flower.pages import MARKUP
from tests.operations.rows import ids

# ruff: noqa: F811


def start(documents, code, *task_ids):
    documents.release(code)
    for task_id in task_ids:
        documents.process.apply_async(task_id=task_id)
    documents.kit.drain_and_run_all()


def test_the_counts_lead_to_their_calls(page, documents):
    start(documents, lambda step: step.wait_for("review"), "old")
    start(documents, lambda step: (step.patched(MARKUP), step.wait_for("review")), "new")
    page.goto("/outbox/workflows")
    page.get_by_role("link", name="Versions").click()
    look_on_both(page, "versions")
    expect(row(page, "Versions", "docs.process").get_by_role("link")).to_have_text("2")
    expect(row(page, "Patches", MARKUP).get_by_role("link")).to_have_text(["1", "0", "1"])
    row(page, "Patches", MARKUP).get_by_role("link").last.click()
    expect(page.locator("td .outbox-id")).to_have_text(["old"])
    expect(page.get_by_label("Patch")).to_have_value(f"{MARKUP}=unasked")
    look_on_both(page, "unasked")
    page.get_by_label("Version").fill("2")
    page.keyboard.press("Enter")
    expect(page.get_by_text("No tasks match")).to_be_visible()
    assert [page.goto(f"/outbox/tasks?{bad}").status for bad in ("version=0", "version=x", "patch=x")] == [400] * 3


@pytest.mark.parametrize("is_selected", [False, True])
def test_stopped_calls_are_continued_in_bulk_and_no_others(page, documents, is_selected):
    find = documents.outbox.find_tasks
    start(documents, lambda step: step.wait_for("review"), "held-1", "held-2", "waiting")
    start(documents, lambda step: (step.run("charge", int), 1 / 0), "failed-1", "failed-2", "broken")
    documents.release(lambda step: step.run("pay", int))
    find("held-1", "held-2").change("run", **OPERATOR)
    documents.kit.drain_and_run_all()
    documents.release(lambda _: None)
    find("failed-1", "failed-2").change("retry", **OPERATOR)
    documents.kit.drain_and_run_all()
    page.goto("/outbox/task?id=failed-1")
    expect(page.get_by_label("Reasons")).to_contain_text("outbox tasks retry failed-1 --accept-changes")
    expect(page.get_by_role("link", name="Accept changes and retry")).to_be_visible()
    for kind, button, link, outcome in [
        ("held", "Accept changes", "Accept changes", "2 continued with their changes."),
        ("failed", "Retry", "Accept changes and retry", "2 retried."),
    ]:
        page.goto("/outbox/tasks?name=docs.process")
        look_on_both(page, f"stopped-{kind}")
        if is_selected:
            for number in (1, 2):
                page.get_by_label(f"Select docs.process {kind}-{number}").check()
            page.get_by_role("button", name=button).click()
            if kind == "failed":
                page.get_by_label("Accept changes").check()
        else:
            page.get_by_role("link", name=link, exact=True).click()
        look_on_both(page, f"accept-{kind}")
        confirm(page, outcome)
    documents.kit.drain_and_run_all()
    assert ids(find(state="succeeded")) == ["failed-1", "failed-2", "held-1", "held-2"]
    page.goto("/outbox/tasks")
    page.get_by_label("Stopped by a change").check()
    page.get_by_role("button", name="Filter").click()
    expect(page.get_by_text("No tasks match")).to_be_visible()
