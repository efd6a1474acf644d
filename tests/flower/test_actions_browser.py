"""In Chromium, each action happens once, and its confirmation and its answer are true."""

import re
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from outbox_core import DurableTask
from tests.flower.browsing import confirm, row
from tests.flower.documents import OPERATOR, booking
from tests.flower.everything import Everything
from tests.flower.kit_browser import documents, look, page, pytestmark  # noqa: F401 - fixtures and marks
from tests.flower.pages import BASIC, TOKEN, loaded

# ruff: noqa: F811

SUBMIT = """async () => {
    const form = document.querySelector("form[method=post]");
    const fields = new URLSearchParams(new FormData(form));
    const answers = await Promise.all([0, 1].map(() => fetch(form.action, {method: "POST", body: fields})));
    return [fields.toString(), answers.map((answer) => answer.url)];
}"""


def every_action(everything):
    """Return the parameters and the further fields of each action, in an order in which each changes something."""
    name, tenant = everything.name, everything.tenant
    schedule = {"schedule": everything.outbox.task_schedule(name).schedule_id}
    (delivery,) = everything.outbox.dead_letters(kind="delivery").page().letters
    return [
        ({"do": "run-schedule", **schedule}, {}),
        ({"do": "pause-schedule", **schedule}, {}),
        ({"do": "resume-schedule", **schedule}, {}),
        ({"do": "pause", "name": everything.echo.name, "duration": "5m"}, {}),
        ({"do": "resume", "name": everything.echo.name}, {}),
        ({"do": "set-limit", "name": name}, {"Rate": "5/m"}),
        ({"do": "hold-limit", "name": name}, {"Duration": "10m"}),
        ({"do": "release-limit", "name": name}, {}),
        ({"do": "reset-limit", "name": name}, {}),
        ({"do": "again", "id": "done"}, {}),
        ({"do": "again-tasks", "name": everything.limited.name}, {}),
        ({"do": "end-wait-tasks", "id": "chat"}, {}),
        ({"do": "signal", "id": "chat", "signal": "ignore"}, {}),
        ({"do": "accept-tasks", "id": "one"}, {}),
        ({"do": "run-tasks", "id": "later"}, {}),
        ({"do": "retry-tasks", "id": "failed"}, {}),
        ({"do": "cancel-tasks", "id": "booked"}, {}),
        ({"do": "terminate-tasks", "id": "paused"}, {}),
        ({"do": "replay-all", "bot": everything.failing.name}, {}),
        ({"do": "discard-all", "tenant": tenant}, {}),
        ({"do": "replay", "id": delivery.letter_id}, {}),
        ({"do": "discard", "id": delivery.letter_id}, {}),
        ({"id": name, "tenant": tenant, "since": "7d"}, {}),
        ({"do": "erase-events", "event": "spare", "tenant": tenant}, {}),
    ]


def stored(outbox):
    """Return the operators' changes and the calls, which a repeated action would add to."""
    return [outbox.store.database[name].count_documents({}) for name in ("run_audit", "trigger_effects")]


def test_every_action_is_submitted_twice_and_happens_once(page, documents, flower):
    everything = Everything(documents, "word")
    outbox, restarted = documents.outbox, flower(**BASIC)
    for query, fields in every_action(everything):
        page.goto(f"/outbox/{'action' if 'do' in query else 'backfill'}?{urlencode(query)}")
        assert page.locator("form[method=post]").count(), (query, page.locator("#outbox").inner_text())
        reason = f"reason for {query.get('do')}"
        for label, value in {**fields, "Reason": reason}.items():
            page.get_by_label(re.compile(f"^{label}")).fill(value, timeout=5_000)
        body, urls = page.evaluate(SUBMIT)
        page.keyboard.press("Enter")
        expect(page.get_by_role("link", name="Continue")).to_be_visible()
        expect(page.get_by_role("status")).to_have_class(re.compile("alert-success"))
        assert len({url.partition("&repeated")[0] for url in (*urls, page.url)}) == 1
        records = list(outbox.store.database["run_audit"].find({"why": reason}))
        assert 0 < len(records) == len({(one["code"], one["subject"]) for one in records}), query

        before = stored(outbox)
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        path = f"/outbox/{'action' if 'do' in query else 'backfill'}"
        answer = restarted.post(path, content=re.sub("_xsrf=[^&]+", f"_xsrf={TOKEN}", body), headers=headers)
        assert "had already been submitted" in loaded(restarted, answer.headers["location"])
        assert stored(outbox) == before


def test_a_double_click_runs_a_schedule_once_and_a_new_form_runs_it_again(page, documents):
    outbox = documents.outbox
    outbox.schedule_task("hourly", documents.translate.s("page"), every=3_600)
    for runs in (1, 2):
        page.goto("/outbox/schedule?name=hourly")
        page.get_by_role("link", name="Run now").click()
        page.get_by_label("Reason").fill("once more")
        page.get_by_role("button", name="Run now").dblclick(delay=30)
        expect(page.get_by_role("status")).to_have_text("The task will be called now.")
        documents.kit.drain_and_run_all()
        assert len(list(outbox.find_tasks(name="docs.translate"))) == runs


def test_a_form_that_the_back_button_shows_again_repeats_nothing(page, documents, monkeypatch):
    monkeypatch.setattr("outbox_core.flower.forms._DOUBLE_CLICK_S", 0)
    documents.start(lambda step: [step.wait_for("go") for _ in range(2)])
    page.goto("/outbox/action?do=signal&id=one&signal=go")
    confirm(page, "The signal is stored.")
    page.go_back()
    confirm(page, "The signal is stored.")
    expect(page.get_by_text("This form had already been submitted")).to_be_visible()
    documents.kit.run_for("1m")
    assert documents.state() == "suspended"


@pytest.mark.parametrize("first", [None, "1h"], ids=["without an end", "longer"])
def test_a_pause_is_shortened_only_on_request(page, documents, first):
    outbox = documents.outbox
    outbox.pause_tasks("docs.translate", duration=first, by="bob", why="an incident")
    (longer,) = outbox.paused()
    for shortens in (False, True):
        page.goto("/outbox/pauses")
        page.get_by_label("Task or pattern").fill("docs.translate")
        page.get_by_label("Duration").fill("5m")
        page.get_by_role("button", name="Pause").click()
        expect(page.get_by_role("alert")).to_contain_text(re.compile("already paused .*, by bob: an incident"))
        page.get_by_label("Shorten that pause").set_checked(shortens)
        look(page, "shorten")
        confirm(page, "Paused." if shortens else re.compile("^Unchanged: it is already paused"))
        assert (outbox.paused() == [longer]) is not shortens


def test_a_pause_and_a_hold_that_began_after_the_confirmation_stay(page, documents):
    everything = Everything(documents, "word")
    outbox = documents.outbox
    page.goto("/outbox/action?do=pause&name=docs.translate&duration=5m")
    outbox.pause_tasks("docs.translate", **OPERATOR)
    confirm(page, re.compile("^Unchanged: it is already paused without an end"))
    assert [pause.until for pause in outbox.paused()] == [None, None]

    page.goto(f"/outbox/action?do=hold-limit&name={everything.name}")
    outbox.hold_limit(everything.name, "1h", **OPERATOR)
    until = outbox.limit(everything.name).setting.held_until
    page.get_by_label("Duration").fill("5m")
    confirm(page, re.compile("^Unchanged: it is already held"))
    assert outbox.limit(everything.name).setting.held_until == until
    page.goto(f"/outbox/action?do=hold-limit&name={everything.name}")
    page.get_by_label("Duration").fill("5m")
    page.get_by_label("Shorten that hold").check()
    confirm(page, "Held.")
    assert outbox.limit(everything.name).setting.held_until < until


@pytest.mark.parametrize("start", ["task?id=one", "tasks", "tasks?state=failed", "dead"])
def test_cancelling_a_failed_call_names_the_undos_that_then_run(page, documents, start):
    documents.broken.add("pay")
    documents.start(booking(documents, documents.paying, on_failure=False))
    page.goto(f"/outbox/{start}")
    page.get_by_role("link", name=re.compile("^Cancel( all)?$")).click()
    expect(page.get_by_text("The undos below will run.")).to_be_visible()
    expect(page.get_by_label("Undos", exact=True).get_by_role("listitem")).to_have_count(2)
    if start.startswith("task?"):
        expect(page.get_by_text("The failed task can no longer be retried.")).to_be_visible()
        look(page, "cancel-failed")
    confirm(page, "1 cancelled.")
    documents.kit.run_to_the_end()
    assert sorted(task.arguments for task in documents.outbox.find_tasks(name="docs.translate")) == [
        'page="car"',
        'page="room"',
    ]


def test_errors_from_one_line_show_each_message_before_a_retry(page, documents, app):
    @app.task(name="charge", base=DurableTask, shared=False)
    def charge(message):
        raise RuntimeError(message)

    charge.delay("the card was stolen")
    documents.kit.drain_and_run_all()
    for order in [1, 1, *range(2, 20)]:
        charge.delay(f"order {order} has timed out")
    documents.kit.drain_and_run_all()
    page.goto("/outbox/errors")
    for name in ("errors", "retry"):
        errors = page.get_by_label("Errors", exact=True)
        expect(errors).to_contain_text(re.compile(r"order 1 has timed out . 2\s+RuntimeError: the card was stolen . 1"))
        expect(errors).to_contain_text("15 more may have other messages.")
        look(page, f"messages-{name}")
        if name == "errors":
            row(page, "Errors", "charge").get_by_role("link", name="Retry", exact=True).click()
    confirm(page, "21 retried.")
