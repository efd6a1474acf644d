"""The page of a workflow with started calls, in Chromium."""

# ruff: noqa: F811 - the fixtures are imported

import re

from celery import group
from playwright.sync_api import expect

from tests.flower.browsing import confirm, row
from tests.flower.kit_browser import documents, look_on_both, page, pytestmark  # noqa: F401 - pytest uses them


def step_row(page, label):
    return page.locator("tr[data-kind=step]").filter(has_text=re.compile(rf"^\s*{label} (call|receive)"))


def test_a_wait_names_its_calls_and_the_others_are_in_progress(page, documents):
    def code(step):
        def after(seconds, what):
            return documents.translate.s(what).set(countdown=seconds)

        cover, index = step.start("cover", after(60, "cover")), step.start("index", after(30, "index"))
        draft, body = step.start("draft", after(9_000, "draft")), step.start("body", after(7_200, "body"))
        step.start("notes", group(after(9_000, f"note {n}") for n in range(2)))
        step.receive("first", [cover, draft])
        draft.revoke()
        step.receive("second", [body, "stop"], timeout="5h")
        body.get()
        index.get()

    documents.broken.add("index")
    documents.start(code)
    documents.kit.run_for("10m")
    page.goto("/outbox/task?id=one")
    look_on_both(page, "started")
    expect(page.get_by_label("Reasons")).to_contain_text("waiting for the signal 'stop' or the call 'body', until")
    expect(page.get_by_label("Progress")).to_contain_text("suspended in step 'second'")
    expect(step_row(page, "first")).to_contain_text("call 'cover'")
    expect(step_row(page, "second")).to_contain_text("waits for the signal 'stop' or the call 'body'")
    expect(step_row(page, "body")).to_contain_text(re.compile(r"in progress\s+the workflow waits for it"))
    expect(step_row(page, "notes")).to_contain_text("in progress")
    expect(step_row(page, "index")).to_contain_text("not raised in the workflow yet")
    expect(step_row(page, "draft")).to_contain_text(re.compile(r"cancelled\s+revoked by the workflow"))
    expect(row(page, "Workflow", "the rest waits for this")).to_have_count(1)
    expect(page.locator(".outbox-stuck")).to_have_count(0)

    page.get_by_role("link", name="End the wait").click()
    confirm(page, "1 woken.")
    documents.kit.run_for("1m")
    page.goto("/outbox/task?id=one")
    expect(step_row(page, "second")).to_contain_text("timed out")
    expect(step_row(page, "body")).to_contain_text("suspended")
    expect(page.get_by_label("Reasons")).to_contain_text("waiting for the call 'body' of 1 task")

    documents.kit.run_for("2h")
    page.reload()
    look_on_both(page, "started-failed")
    expect(page.locator(".outbox-stuck")).to_have_count(1)
    expect(step_row(page, "notes")).to_contain_text("in progress")
    documents.kit.run_for("1h")
    page.get_by_role("link", name="Retry", exact=True).click()
    page.get_by_label("Continue").select_option("index")
    confirm(page, "1 retried.")
