"""Finding, following and erasing events in Chromium, on two workers."""

import re

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import port_is_open
from outbox_core.engine.store.audit import MongoAuditLog
from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.flower.browsing import CHROMIUM, confirm, row
from tests.flower.workers_browser import click, look, pytestmark  # noqa: F401 - pytest uses them
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

# ruff: noqa: F811 - a fixture


@pytest.fixture
def page(stack):
    (port,) = free_ports(1)
    stack.app, stack.fresh = "tests.flower.members_app", True
    stack.outbox.ensure_schema()
    broker = {"CELERY_BROKER_URL": stack.broker_url}
    for name in ("one", "two"):
        stack.celery("worker", "-c1", f"-nmembers@{name}", "--without-mingle", name=name, **broker)
    stack.celery("flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=ann:pw", name="flower", **broker)
    wait_until(lambda: len(stack.outbox.subscriptions("*")) == 2 and port_is_open(port), 120)
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        login, size = {"username": "ann", "password": "pw"}, {"width": 1024, "height": 600}
        yield browser.new_page(base_url=f"http://127.0.0.1:{port}", http_credentials=login, viewport=size)


def filter_by(page, caption, text):
    page.goto("/outbox/events")
    page.get_by_label(caption).fill(text)
    page.keyboard.press("Enter")
    page.wait_for_url(re.compile("search="))


def holding(outbox, text):
    database = outbox.store.database
    return {name for name in database.list_collection_names() if text in repr(list(database[name].find()))}


@pytest.mark.promise("E63")
def test_an_operator_finds_follows_and_erases_events(page, stack):
    outbox = stack.outbox
    for number, (tenant, name) in enumerate([("acme", "zoe"), ("globex", "max")]):
        address = f"{name}@example.com"
        outbox.publish("member.joined", {"email": address}, subject=address, tenant=tenant, event_id=f"joined-{number}")
    outbox.publish("member.jioned", {"email": "zoe@example.com", "password": "hunter2"}, tenant="globex")
    page.goto("/outbox/events")
    expect(row(page, "Events", re.compile(r"sync\s+failed.*welcome\s+succeeded", re.DOTALL))).to_have_count(2)
    expect(row(page, "Events", "no subscription matched")).to_have_count(3)
    expect(row(page, "Events", "<b>welcome</b>")).to_have_count(2)
    assert "hunter2" not in page.content()
    look(page, "event-list")

    filter_by(page, "Data", "zoe@example.com")
    click(page, "Erase all that match")
    expect(page.locator("dd strong")).to_have_text("2")
    expect(page.get_by_role("alert").first).to_contain_text("related events that are not erased: 1")
    look(page, "event-erasure")
    confirm(page, "2 erased.")
    expect(page.get_by_role("alert").get_by_role("listitem")).to_contain_text("published by an erased task")
    look(page, "event-erasure-remains")
    click(page, "Continue")
    expect(row(page, "Events", "(erased)")).to_have_count(2)
    wait_until(lambda: "activity" in holding(outbox, "max@"), 30)
    assert holding(outbox, "zoe@") == set()
    assert [(record.code, record.by) for record in outbox.tenant("acme").part(MongoAuditLog).rows()] == [
        ("events:erased", "ann")
    ]

    click(page, "mail-for-joined-1")
    expect(row(page, "Causes", "member.joined")).to_contain_text("max@example.com")
    look(page, "event-causes")
    click(page, "member.joined")
    click(page, "Erase")
    confirm(page, "1 erased.")
    click(page, "Continue")
    expect(page.get_by_label("Data")).to_contain_text("have been erased")

    outbox.append_many("acme", [{"type": "imported"}] * 53)
    filter_by(page, "Type", "imported")
    click(page, "Next page")
    expect(page.get_by_label("Events", exact=True).get_by_role("row")).to_have_count(1 + 3)
    filter_by(page, "Since", "7")
    expect(page.get_by_text("has no unit")).to_be_visible()
    assert page.goto("/outbox/action?do=erase-events").status == 400
