"""In Chromium, a form says what will happen, keeps what was typed, and leads to a page that exists."""

import re
import threading
from datetime import timedelta
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest
from playwright.sync_api import expect

from outbox_core import DurableTask, Limit, Outbox
from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.limits.store.holds import hold_for
from outbox_core.subscriptions.endpoints import endpoint_key
from tests.flower.browsing import confirm
from tests.flower.documents import booking
from tests.flower.everything import Everything, echo
from tests.flower.kit_browser import documents, look_on_both, page, pytestmark  # noqa: F401 - fixtures and marks
from tests.flower.pages import MARKUP

# ruff: noqa: F811


def test_a_retry_of_a_disabled_subscriptions_failure_is_refused(page, documents):
    outbox = documents.outbox
    documents.release(lambda _: 1 / 0)
    outbox.subscribe("acme", "orders", documents.process, types=["paid"])
    outbox.publish("paid", {}, tenant="acme")
    documents.kit.drain_and_run_all()
    page.goto("/outbox/errors")
    page.get_by_role("link", name="Retry", exact=True).click()
    expect(page.get_by_label("Reason")).to_be_visible()
    form = page.url
    outbox.disable_subscription("acme", "orders")
    confirm(page, "0 retried, 1 failed.")
    expect(page.get_by_text("its subscription 'orders' is disabled")).to_be_visible()
    for url in (form, "/outbox/action?do=replay-all"):
        page.goto(url)
        expect(page.get_by_role("alert")).to_contain_text("its subscription 'orders' is disabled")
        expect(page.get_by_role("status")).to_have_text("Nothing can be retried.")
    look_on_both(page, "retry-disabled")
    documents.kit.drain_and_run_all()
    assert [task.state for task in outbox.find_tasks(name="docs.process")] == ["failed"]


def test_the_form_of_a_group_says_that_an_undone_workflow_stays_failed(page, documents):
    def fail(step):
        step.run("pay", documents.work, "pay")

    documents.broken.add("pay")
    documents.start(booking(documents, fail, on_failure=True))
    documents.release(fail)
    documents.process.apply_async(task_id="plain")
    documents.kit.drain_and_run_all()
    page.goto("/outbox/errors")
    page.get_by_role("link", name="Retry", exact=True).click()
    expect(page.get_by_role("alert")).to_contain_text(re.compile(r"will stay failed: 1\s.*one: it was undone"))
    expect(page.locator("dt:text('can be retried') + dd")).to_have_text("1")
    look_on_both(page, "retry-undone")
    confirm(page, "1 retried, 1 failed.")


def test_the_form_that_accepts_a_change_says_what_will_run(page, documents):
    documents.start(documents.reviewing)
    documents.release(lambda step: (step.run("ask", int), step.run("fraud", int), step.wait_for("review")))
    documents.outbox.signal("one", MARKUP)
    documents.change("one", "run")
    page.goto("/outbox/task?id=one")
    page.get_by_role("link", name="Accept changes").click()
    expect(page.get_by_role("alert")).to_contain_text("will go on with step 'fraud', and will return to the wait")
    expect(page.get_by_role("alert")).to_contain_text(f"unread signals named '{MARKUP}'")
    look_on_both(page, "accept")
    confirm(page, "1 continued with their changes.")
    documents.kit.drain_and_run_all()
    assert documents.outbox.task("one").explanation.wait.name == "review"


@pytest.mark.parametrize(
    ("name", "heading"), [(endpoint_key("https://example.com"), "Limit #endpoint"), ("gone", "Limits")]
)
def test_a_release_leads_to_a_page_although_only_the_hold_had_named_the_limit(page, documents, name, heading):
    hold_for(documents.outbox.tenant("acme"), Quota(name), "HTTP 429 from example.com", timedelta(hours=1))
    page.goto("/outbox/limits")
    page.get_by_role("link", name=name).click()
    page.get_by_role("link", name="Release").click()
    confirm(page, "Released.")
    page.get_by_role("link", name="Continue").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(heading)
    look_on_both(page, f"released-{name.strip('#')[:4]}")


def test_every_action_leads_to_a_page_that_exists(page, documents):
    everything = Everything(documents, "word")
    (delivery,) = everything.outbox.dead_letters(kind="delivery").page().letters
    waiting = ["/outbox", f"/outbox/delivery?{urlencode({'id': delivery.letter_id})}"]
    waiting += [f"/outbox/task?id={task_id}" for task_id in ("chat", "one", "done", "later", "failed")]
    waiting += [f"/outbox/event?id=spare&tenant={everything.tenant}", "/outbox/limit?name=word&key=other"]
    seen, forms = set(), {}
    while waiting:
        parts = urlsplit(url := waiting.pop(0))
        query = parse_qs(parts.query)
        if parts.path.endswith("/action"):
            forms.setdefault((*query["do"], *query.get("kind", ()), "id" in query, "event" in query), url)
        elif (kind := url if "/task?" in url and "tenant" not in query else (parts.path, "key" in query)) not in seen:
            seen.add(kind)
            page.goto(url)
            expect(page.locator("#outbox")).not_to_have_attribute("data-refresh", "1")
            waiting += page.evaluate("[...document.querySelectorAll('.outbox a')].map((a) => a.getAttribute('href'))")
    assert len(forms) > 20
    for url in forms.values():
        page.goto(url)
        ways = [page.get_by_role("link", name="Back").get_attribute("href")]
        assert page.request.get(ways[0]).status == 200, url
        if page.get_by_label("Reason").count():
            for field in page.locator("[name=duration]:visible, [name=rate_limit]").all():
                field.fill("5m" if field.get_attribute("name") == "duration" else "5/m")
            page.get_by_label("Reason").fill("a test")
            page.keyboard.press("Enter")
            assert page.request.get(page.get_by_role("link", name="Continue").get_attribute("href")).status == 200, url


@pytest.fixture
def limited(documents):
    options = {"base": DurableTask, "shared": False, "limit": Limit("letters", rate_limit="1/s")}
    documents.process.app.task(name="mail", **options)(echo)
    documents.start(documents.reviewing)


@pytest.mark.usefixtures("limited")
@pytest.mark.parametrize(
    ("query", "label", "wrong", "error", "right", "outcome"),
    [
        ("do=set-limit&name=letters", "Rate", f'"{MARKUP}', "is not a rate", "5/m", "Changed."),
        ("do=hold-limit&name=letters", "Duration", "soon", "is not a duration", "5m", "Held."),
        ("do=hold-limit&name=letters", "Duration", "0s", "must be above 0", "5m", "Held."),
        ("do=signal&signal=review&id=one", "Value", "</textarea>", "double quotes", "1", "The signal is stored."),
    ],
)
def test_a_wrong_value_is_shown_with_its_error(page, query, label, wrong, error, right, outcome):
    page.goto(f"/outbox/action?{query}")
    page.get_by_label(label).fill(wrong)
    page.get_by_label("Reason").fill("a typed reason")
    page.keyboard.press("Enter")
    for _ in range(2):
        expect(page.get_by_role("alert")).to_contain_text(error)
        expect(page.get_by_label(label)).to_have_value(wrong)
        expect(page.get_by_label("Reason")).to_have_value("a typed reason")
        assert "typed" not in page.url
        page.reload()
    look_on_both(page, f"wrong-{label}")
    page.get_by_label(label).fill(right)
    confirm(page, outcome)


@pytest.mark.usefixtures("limited")
def test_the_form_returns_also_if_its_value_is_refused_late(page, monkeypatch):
    is_shown, set_limit = threading.Event(), Outbox.set_limit
    monkeypatch.setattr(Outbox, "set_limit", lambda *args, **kwargs: is_shown.wait(30) and set_limit(*args, **kwargs))
    page.goto("/outbox/action?do=set-limit&name=letters")
    page.get_by_label("Rate").fill("fast")
    confirm(page, re.compile("Working|no answer yet"))
    is_shown.set()
    expect(page.get_by_role("alert")).to_contain_text("'fast' is not a rate")
    expect(page.get_by_label("Rate")).to_have_value("fast")
    page.get_by_label("Rate").fill("5/m")
    confirm(page, "Changed.")


def test_the_ticks_of_a_refused_form_are_kept(page, documents):
    documents.start(lambda step: (step.run("charge", int), 1 / 0))
    page.goto("/outbox/action?do=retry-tasks&name=docs.process")
    page.get_by_label("From the start").check()
    page.get_by_label("From a step").fill("charge")
    page.get_by_label("At most per second").fill("7")
    page.get_by_label("Reason").fill("both")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("from_step: applies only")
    expect(page.get_by_label("From a step")).to_have_value("charge")
    expect(page.get_by_label("At most per second")).to_have_value("7")
    expect(page.get_by_label("From the start")).to_be_checked()
    page.get_by_label("From the start").uncheck()
    confirm(page, "1 retried.")


@pytest.mark.parametrize(
    ("path", "label", "wrong", "then"),
    [
        ("pauses", "Duration", "soon", "Pause"),
        ("pauses", "Duration", "0s", "Pause"),
        ("tasks", "Since", "yesterday", "Tasks"),
        ("errors", "Since", "yesterday", "Errors"),
    ],
)
def test_a_wrong_value_in_a_filter_or_a_pause_can_be_corrected(page, path, label, wrong, then):
    page.goto(f"/outbox/{path}")
    page.locator("[name=name]").fill("docs.process")
    page.get_by_label(label).fill(wrong)
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text(f"{label.lower()}: ")
    expect(page.get_by_label("Name")).to_have_value("docs.process")
    expect(page.get_by_label(label)).to_have_value(wrong)
    look_on_both(page, f"wrong-{path}")
    page.get_by_label(label).fill("5m")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_contain_text(then)


def test_a_long_value_is_opened_in_full(page, documents):
    text = f"{'word ' * 100}the end"
    documents.start(lambda step: (step.run("draft", dict, text=text), step.wait_for("review")), note=text)
    page.goto("/outbox/task?id=one")
    look_on_both(page, "cut")
    page.get_by_role("link", name="Show in full").click()
    expect(page.get_by_label("Value")).to_contain_text(text)
    look_on_both(page, "in-full")
    page.goto("/outbox/action?do=cancel-tasks&id=one")
    page.locator("summary").click()
    assert text in page.locator("details").inner_text()
    look_on_both(page, "opened")
