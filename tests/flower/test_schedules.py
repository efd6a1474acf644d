"""The pages of schedules in Chromium, on a real worker."""

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from outbox_core.engine.store.audit import MongoAuditLog
from tests.flower.browsing import CHROMIUM, confirm, look, row
from tests.flower.pages import MARKUP
from tests.tasks.conftest import deploy  # noqa: F401 - a fixture
from tests.tasks.deployment import free_ports
from tests.tasks.periodic.entries import prepared
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")]


def test_an_operator_finds_a_failing_schedule_and_pauses_runs_and_resumes_it(deploy):  # noqa: F811
    shop = prepared(deploy())
    outbox = shop.app.outbox
    (port,) = free_ports(1)
    worker = shop.worker()
    shop.celery(
        "flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", ready=lambda: port_is_open(port)
    )
    outbox.schedule_task("sum-7", shop.add.s(MARKUP, 1), every=1, tenant="acme")
    wait_until(lambda: outbox.task_schedule("sum-7").state == "failing")
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(http_credentials={"username": "ann", "password": "pw"})
        page.goto(f"http://127.0.0.1:{port}/outbox/schedules")
        expect(row(page, "Schedules of tasks", "minute")).to_contain_text("every minute (UTC)")
        look(page, "schedules")
        row(page, "Schedules of tasks", "sum-7").get_by_role("link", name="sum-7").click()
        expect(page.get_by_text(MARKUP)).to_be_visible()
        expect(page.get_by_label("Last occurrences")).to_contain_text("failed (TypeError)")
        look(page, "schedule")
        details = page.url
        for action, said in [
            ("Pause", "Paused."),
            ("Run now", "The task will be called now."),
            ("Resume", "Resumed."),
        ]:
            page.goto(details)
            page.get_by_role("link", name=action, exact=True).click()
            confirm(page, said)
    wait_until(lambda: any(one.is_manual for one in outbox.task_schedule("sum-7").occurrences))
    assert [one.by for one in outbox.tenant("acme").part(MongoAuditLog).rows(subject="sum-7")] == ["ann"] * 3
    worker.stop()  # If it were killed while firing, its transaction would delay dropping the database for a minute.
