"""What support staff use, in Chromium: the turns of a loop, folded filters, tags and searches."""

from playwright.sync_api import expect

from tests.flower.browsing import row
from tests.flower.kit_browser import DESKTOP, PHONES, documents, look_on_both, page, pytestmark  # noqa: F401 - pytest uses them
from tests.flower.pages import MARKUP

# ruff: noqa: F811 - the imported fixtures


def without_scripts(page, base_url, size):
    login = {"username": "ann", "password": "pass:word"}
    return page.context.browser.new_page(
        base_url=base_url, http_credentials=login, viewport=size, java_script_enabled=False
    )


def test_31_turns_are_folded_and_stay_as_the_user_left_them(page, documents):
    documents.release(documents.looping(32, waits_in=[9, 31], tools=3))
    documents.process.apply_async(task_id="one", link_error=documents.translate.si("failed"))
    documents.outbox.signal("one", "approval")
    documents.kit.drain_and_run_all()
    page.goto("/outbox/task?id=one")
    rows = page.locator("tr[data-kind]:visible")
    expect(rows).to_have_count(2 + 31 + 2 + 1)
    expect(row(page, "Workflow", "Turn 31")).to_contain_text("suspended")
    expect(rows.last).to_contain_text("not started")
    page.get_by_text("Turn 7", exact=True).press("Enter")
    expect(row(page, "Workflow", "thought 7")).to_be_visible()
    look_on_both(page, "turns")

    documents.broken.add("32.1")
    documents.outbox.signal("one", "approval")
    documents.kit.drain_and_run_all()
    expect(row(page, "Workflow", 'page="32.1"')).to_be_visible()
    expect(row(page, "Workflow", "thought 7")).to_be_visible()
    expect(row(page, "Workflow", "thought 31")).to_be_hidden()
    expect(rows.last).to_contain_text("on error")
    look_on_both(page, "error-link")

    plain = without_scripts(page, page.url, DESKTOP)
    plain.goto(page.url)
    expect(row(plain, "Workflow", "thought 8")).to_be_hidden()
    plain.get_by_text("Turn 8", exact=True).click()
    expect(row(plain, "Workflow", "thought 8")).to_be_visible()


def test_a_phone_shows_the_first_result_and_opens_the_filters_without_scripts(page, documents):
    documents.broken = {1, 2}
    documents.start(documents.translating(12))
    documents.outbox.publish("order.placed", {"order": 17}, tenant="acme")
    documents.outbox.schedule_task("nightly", documents.translate.s(1), cron="0 3 * * *")
    page.goto("/outbox/task?id=one")
    lists = {
        "tasks": "/outbox/tasks",
        "filtered": "/outbox/tasks?name=docs.translate&state=failed&since=1h",
        "workflows": "/outbox/workflows",
        "errors": "/outbox/errors",
        "dead": "/outbox/dead",
        "events": "/outbox/events",
        "schedules": "/outbox/schedules",
        "members": page.get_by_role("link", name="Show all 12 members").get_attribute("href"),
    }
    plain = without_scripts(page, page.url, DESKTOP)
    filters = plain.locator(".outbox-filters")
    first_result = plain.locator("#outbox td a").first
    for name, path in lists.items():
        page.goto(path)
        expect(page.locator("#outbox td a").first).to_be_visible()
        look_on_both(page, f"filters-{name}")
        plain.set_viewport_size(DESKTOP)
        plain.goto(path)
        expect(filters).to_be_visible()
        for size in PHONES:
            plain.set_viewport_size(size)
            expect(filters).to_be_hidden()
            top = first_result.bounding_box()["y"]
            assert top + 100 < size["height"], (name, top)
        plain.locator("#outbox-fold summary").click()
        expect(filters).to_be_visible()
    plain.goto(lists["filtered"])
    expect(plain.locator("#outbox-fold")).to_have_text("Filters name: docs.translate state: failed since: 1h")


def test_a_tag_leads_to_a_customers_runs(page, documents):
    documents.release(documents.looping(1, waits_in=[1]))
    for number in range(8):
        tags = {"user": 42 if number in {0, 3} else number, "note": f'{MARKUP} "{number}" ' + "x" * 80}
        documents.process.apply_async(task_id=f"run-{number}", tags=tags)
        documents.kit.drain_and_run_all()
        documents.kit.advance(1)
    page.goto("/outbox/workflows")
    expect(page.locator("[data-key]")).to_have_count(8)
    row(page, "Workflows", "run-3").get_by_role("link", name="user=42").click()
    expect(page.locator("[data-key] .outbox-id")).to_have_text(["run-3", "run-0"])
    look_on_both(page, "tags")
    page.get_by_role("link", name="docs.process").first.click()
    look_on_both(page, "tags-call")
    page.get_by_role("link", name="note=<img").click()
    page.get_by_label("Only calls that were given the tags").check()
    page.get_by_role("button", name="Filter").click()
    expect(page.locator("[data-key] .outbox-id")).to_have_text(["run-3"])
    look_on_both(page, "tags-list")


def test_a_search_continues_by_itself_until_it_has_a_page(page, documents, monkeypatch):
    monkeypatch.setattr("outbox_core.operations.tasks.query.SEARCH_S", 0)
    monkeypatch.setattr("outbox_core.operations.tasks.reading.FIRST_READ_SIZE", 3)
    monkeypatch.setattr("outbox_core.flower.listing._SEARCH_S", 0)
    monkeypatch.setattr("outbox_core.flower.listing.ROWS", 2)
    for number in range(20):
        documents.kit.advance(1)
        documents.translate.apply_async(("rare" if number % 8 == 1 else "common",), task_id=f"page-{number}")
    with page.expect_request(lambda request: "looked=" in request.url):
        page.goto("/outbox/tasks?search=rare")
    expect(page.locator("[data-key] .outbox-id")).to_have_text(["page-17", "page-9"])
    page.get_by_role("link", name="Next page").click()
    expect(page.locator("[data-key] .outbox-id")).to_have_text(["page-1"])
    expect(page.locator("[data-next]")).to_have_count(0)
    page.goto("/outbox/tasks?search=absent")
    expect(page.get_by_text("No tasks match")).to_be_visible()
