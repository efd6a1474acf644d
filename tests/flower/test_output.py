"""The output on a call's page."""

import html
import re
import threading

import pytest
from playwright.sync_api import expect

from outbox_core.errors import TransientError
from tests.flower.documents import Documents
from tests.flower.kit_browser import look_on_both, page, pytestmark  # noqa: F401 - pytest uses them
from tests.flower.pages import BASIC, MARKUP, PAGE, loaded, text_of
from tests.waiting import wait_until

# ruff: noqa: F811 - the imported fixtures


@pytest.fixture
def documents(app):
    """These tasks and their output are stored in MongoDB."""
    return Documents(app, None)


def write(documents, *values):
    for value in values:
        documents.process.output.write(value)


def run(documents, code, tenant="default", **options):
    documents.release(code)
    documents.process.apply_async(task_id="one", tenant=tenant, **options)
    documents.outbox.run_slice(tenant)


def parts(markup):
    return [html.unescape(text) for text in re.findall(r'outbox-part">.*?<pre[^>]*>(.*?)</pre>', markup, re.DOTALL)]


def test_half_of_a_character_is_shown_as_its_escape(client, documents):
    run(documents, lambda _step: write(documents, "half \ud83d", {"\ude00": 1}))
    assert parts(loaded(client, PAGE)) == ['half \\ud83d\n{"\\ude00": 1}']


def test_tokens_are_running_text_and_other_values_have_a_line_each(client, documents):
    def code(step):
        step.run("model", write, documents, "Hel", "lo,", " wor", "ld\n", "  ", MARKUP, {"done": True}, 7, "\x1b[2J")
        step.run("log", write, documents, "Reading the file", "Done")

    run(documents, code)
    markup = loaded(client, PAGE)
    assert parts(markup) == [f'Hello, world\n  {MARKUP}\n{{"done": true}}\n7\n\\u001b[2J', "Reading the file\nDone"]
    assert MARKUP not in markup
    assert 'data-refresh="0"' in markup


def test_the_output_of_a_group_is_folded_under_its_step_without_ids(client, documents):
    def code(step):
        step.call(MARKUP, documents.pages(12))
        step.call("cover", documents.translate.s("cover"))

    def has_succeeded():
        documents.outbox.run_slice("default")
        return documents.state() == "succeeded"

    documents.work = lambda page: documents.translate.output.write(f"read {page}")
    run(documents, code)
    wait_until(has_succeeded, 60, "the end")
    markup = loaded(client, PAGE)
    folds = re.findall(r'(open)? class="outbox-part">(.*?)</summary>', markup, re.DOTALL)
    assert [(is_open, text_of(title)) for is_open, title in folds] == [("", f"{MARKUP} · 12 tasks"), ("open", "cover")]
    assert sorted(parts(markup)[0].splitlines()) == sorted(f"read {page}" for page in range(12))
    assert [text for text in (MARKUP, "page-7") if text in markup] == []


def test_a_later_attempt_replaces_what_a_failed_one_wrote(client, documents):
    attempts = iter(["wrong", "right"])

    def answer():
        write(documents, text := next(attempts))
        documents.work(text)

    documents.broken.add("wrong")
    run(documents, lambda step: [step.run("greet", write, documents, "hello"), step.run("answer", answer)])
    assert parts(loaded(client, PAGE)) == ["hello", "wrong"]
    documents.outbox.find_tasks("one").change("retry", by="ann", why="fixed")
    documents.outbox.run_slice("default")
    markup = loaded(client, PAGE)
    assert (parts(markup), markup.count("replaces the output of an earlier attempt")) == (["hello", "right"], 1)


@pytest.mark.parametrize(("values", "first"), [(range(1, 251), 51), (["x" * 60_000] * 10, 8)], ids=["many", "long"])
def test_only_the_end_of_a_long_output_is_shown(client, documents, values, first):
    run(documents, lambda _: write(documents, *values))
    markup = loaded(client, PAGE)
    assert f"It begins at item {first}." in markup
    assert parts(markup)[0].replace("\n", "") == "".join(map(str, values[first - 1 :]))


def test_secrets_are_masked_even_if_they_span_tokens(client, documents):
    values = ("it is hun", "ter2! ", "redis://u:s3", "cret@host", {"api_key": "k-123456"})
    run(documents, lambda _: write(documents, *values), kwargs={"password": "hunter2"})
    assert parts(loaded(client, PAGE)) == ['it is ***! redis://***@host\n{"api_key": "***"}']


def test_the_start_of_a_secret_is_masked_while_its_rest_may_follow(client, documents):
    def code(step):
        write(documents, "it is ", "hun")
        step.wait_for("go")

    run(documents, code, kwargs={"password": "hunter2"})
    assert parts(loaded(client, PAGE)) == ["it is ***"]


def test_a_secret_is_masked_if_it_begins_before_the_items_that_are_shown(client, documents):
    run(documents, lambda _: write(documents, "hun", "ter2", *"." * 199), kwargs={"password": "hunter2"})
    assert parts(loaded(client, PAGE)) == ["***" + "." * 199]


def test_each_tenant_has_its_own_output_behind_the_login_and_the_prefix(flower, documents):
    run(documents, lambda _: write(documents, "for acme"), "acme")
    run(documents, lambda _: write(documents, "for globex"), "globex", argsrepr="(private)")
    client = flower(**BASIC, url_prefix="ops", read_only=True)
    assert parts(loaded(client, f"/ops{PAGE}&tenant=acme")) == ["for acme"]
    assert parts(loaded(client, f"/ops{PAGE}&tenant=globex")) == ["(hidden)"]
    assert client.get(f"/ops{PAGE}&tenant=acme", auth=None).status_code == 401


def test_the_page_is_shown_although_its_output_cannot_be_read(client, documents, monkeypatch):
    def refuse(*_, **__):
        raise TransientError("no majority")

    run(documents, lambda _: write(documents, "text"))
    monkeypatch.setattr(type(documents.outbox), "output_page", refuse)
    assert "The output cannot be read: no majority" in loaded(client, PAGE)


def test_a_reload_keeps_the_output_that_is_being_read_in_place(page, documents):
    def code(step):
        for number in range(3):
            step.run(f"part-{number}", write, documents, *(f"Line {number}.{line}\n" for line in range(90)))
            step.wait_for("go")

    def resume():
        documents.outbox.signal("one", "go")
        documents.outbox.run_slice("default")

    run(documents, code)
    page.set_viewport_size({"width": 1_200, "height": 400})
    page.goto(PAGE)
    output = page.locator(".outbox-output")
    box = "document.querySelector('.outbox-output')"  # A reload can replace the element that a locator has found.
    page.evaluate(f"({box}.scrollIntoView({{behavior: 'instant'}}), {box}.focus())")
    top = page.evaluate(f"{box}.getBoundingClientRect().y")
    resume()
    expect(output).to_contain_text("Line 1.89")
    expect(output).to_be_focused()
    assert page.evaluate(f"{box}.getBoundingClientRect().y") == pytest.approx(top, abs=2)
    output.evaluate("box => box.scrollBy(0, -200)")
    resume()
    for _ in range(2):
        page.wait_for_event("requestfinished")
    expect(output).to_contain_text("Line 0.0")
    output.evaluate("box => box.scrollTo(0, 0)")
    expect(output).to_contain_text("Line 2.89")


def test_output_appears_while_the_call_runs_and_reloading_stops_at_its_end(page, documents):
    may_continue = threading.Semaphore(0)
    lines = [f"Line {number} of the answer.\n" for number in range(90)]

    def answer():
        for start in (0, 30, 60):
            write(documents, *lines[start : start + 30])
            may_continue.acquire(timeout=60)

    output = page.locator(".outbox-output")
    distance_from_start = "box => box.scrollHeight - box.clientHeight + box.scrollTop"
    documents.release(lambda step: step.run("model", answer))
    documents.process.apply_async(task_id="one", tags={"user": 42})
    page.goto(PAGE)
    worker = threading.Thread(target=documents.outbox.run_slice, args=("default",))
    worker.start()
    try:
        expect(output).to_contain_text("Line 29 ")
        may_continue.release()
        expect(output).to_contain_text("Line 59 ")
        expect(page.locator("header .badge")).to_have_text("running")
        look_on_both(page, "output")
        assert output.evaluate("box => box.scrollTop") == 0
        output.evaluate("box => box.scrollBy(0, -200)")
        position = output.evaluate(distance_from_start)
    finally:
        may_continue.release(2)
        worker.join()
    expect(output).to_contain_text("Line 89 ")
    assert output.evaluate(distance_from_start) == pytest.approx(position, abs=2)
    expect(page.locator("#outbox")).to_have_attribute("data-refresh", "0")
