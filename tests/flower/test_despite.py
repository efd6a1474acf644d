"""Flower lists the steps that have followed a task's error, and asks before a retry."""

import html
import os
import re
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core import DurableTask
from tests.flower.browsing import CHROMIUM
from tests.flower.pages import BASIC, form_of, loaded, submit

pytestmark = pytest.mark.promise("O13")
STEP = " tell <b>'them'</b> `now` "


@pytest.fixture
def failed(app, kit):

    @app.task(name="export", base=DurableTask, bind=True, shared=False)
    def export(self):
        try:
            self.step.run("upload", {}.pop, "storage")
        except KeyError:
            self.step.run(STEP, int)
            raise

    export.apply_async(task_id="one")
    kit.drain_and_run_all()
    return app.outbox.task("one").task


@pytest.mark.parametrize("action", ["retry-tasks", "retry-tasks by filter", "replay", "replay-all"])
def test_each_retry_offers_the_steps(app, flower, failed, action):
    client = flower(**BASIC)
    target = {"retry-tasks": {"id": "one"}, "replay": {"id": failed.effect_id}}.get(action, {})
    url = "/outbox/action?" + urlencode({"do": action.split()[0], **target})
    offered = re.findall(r'type="checkbox" name="despite" value="([^"]*)"', loaded(client, url))
    assert list(map(html.unescape, offered)) == [STEP]
    form = form_of(client, url)
    assert "0 retried, 1 failed" in submit(client, form)
    assert "1 retried" in submit(client, {**form, "despite": STEP})
    assert app.outbox.task("one").task.state == "waiting"


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
@pytest.mark.usefixtures("failed")
def test_the_dialog_in_a_browser(flower):
    url = str(flower(**BASIC).base_url)
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(base_url=url, http_credentials={"username": "ann", "password": "pass:word"})
        page.goto("/outbox/task?id=one")
        expect(page.get_by_label("Reasons").locator("code").last).to_contain_text("`now` ' --why REASON")
        page.get_by_role("link", name="Retry", exact=True).click()
        page.get_by_label("Retry despite").check()
        page.get_by_label("Reason, for the audit log").fill("the storage is back")
        if folder := os.environ.get("OUTBOX_TEST_SCREENSHOTS"):
            page.screenshot(path=f"{folder}/despite.png", full_page=True)
        page.get_by_role("button", name="Retry").click()
        expect(page.get_by_text("1 retried.")).to_be_visible()
