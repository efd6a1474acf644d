"""The banner and the timeline with which the page of a workflow begins."""

import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from celery import chain, chord, group
from celery.exceptions import WorkerLostError

from outbox_core.flower.timeline import Timeline
from tests.acceptance import browser
from tests.flower.pages import MARKUP, PAGE, loaded, text_of, tree
from tests.waiting import wait_until

pytestmark = [pytest.mark.promise("O13"), pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]
BOX = "document.querySelector({!r})?.getBoundingClientRect().toJSON()"


def banner(client, url=PAGE):
    return text_of(re.search(r'aria-label="Progress">(.*?)<table', loaded(client, url), re.DOTALL)[1])


def bars(client, url=PAGE):
    """Return the kinds of the bars and marks in each row."""
    rows = re.findall(r'class="outbox-bars">(.*?)</div>', loaded(client, url))
    return [re.findall(r'<i class="(\w+)"', row) for row in rows]


def partly_due(documents, due, total):
    return group(documents.translate.s(page).set(countdown=60 * (page >= due)) for page in range(total))


def start_translating(documents, due, total, status):
    """Leave a workflow in a group of which some members have finished, and the others wait for a worker."""

    def code(step):
        step.run("split", int)
        step.call("covers", documents.pages(2))
        step.set_progress(status)
        step.call("translate", partly_due(documents, due, total))

    documents.start(code)
    documents.kit.advance(61)


@pytest.mark.quick
def test_a_running_group_is_counted_beside_the_workflows_own_status(client, documents):
    start_translating(documents, 2, 3, MARKUP)
    assert banner(client) == f"2 of 3 tasks have finished {MARKUP}"
    assert "  translate call running 1 waiting, 2 succeeded" in tree(client)
    assert bars(client)[5] == ["running"]
    assert [text for text in (MARKUP, "waiting for the call") if text in loaded(client, PAGE)] == []
    assert banner(client, "/outbox/task?id=page-0").startswith("succeeded")


@pytest.mark.quick
def test_a_group_is_not_running_before_a_member_has_started(client, documents):
    documents.start(lambda step: step.call("translate", documents.pages(2, countdown=60)))
    assert (banner(client), bars(client)[1]) == ("0 of 2 tasks have finished", ["suspended"])
    documents.change("one", "cancel")
    assert banner(client).startswith("cancelled")


@pytest.mark.quick
def test_a_workflow_that_fails_in_its_first_call_is_timed_from_that_call(documents):
    documents.broken.add(0)
    documents.start(lambda step: step.call("translate", documents.pages(2, countdown=60)))
    documents.kit.run_for("2m")
    assert documents.outbox.workflow("one").nodes[0].task.run_time >= timedelta(seconds=60)


@pytest.mark.quick
def test_the_tasks_of_a_canvas_are_counted(client, documents):
    translate = documents.translate
    chain(translate.si(1).set(task_id="one"), translate.si(2).set(countdown=60), translate.si(3)).delay()
    chord(partly_due(documents, 2, 3).set(task_id="header"), translate.si(0).set(task_id="body")).delay()
    documents.kit.drain_and_run_all()
    assert banner(client) == "1 of 3 tasks has finished"
    assert banner(client, "/outbox/task?id=body") == "2 of 4 tasks have finished"
    documents.outbox.find_tasks(state="scheduled").change("cancel", by="ann", why="a test")
    assert banner(client) == "2 of 3 tasks have finished, and 1 was cancelled"


@pytest.mark.quick
def test_a_group_that_will_not_run_does_not_hide_the_failure(client, documents):
    documents.broken.add("cover")
    documents.start(lambda step: step.call("pages", documents.translate.s("cover") | documents.pages(2)))
    assert banner(client).startswith("failed")


@pytest.mark.quick
def test_retries_and_lost_workers_are_marked_on_the_task_and_the_step(client, documents):
    errors = [WorkerLostError("signal 9"), None, ConnectionError("503")]

    def attempt():
        documents.kit.advance(1)
        if errors and (error := errors.pop()):
            raise error

    def code(step):
        patient = step.using(autoretry_for=(ConnectionError, WorkerLostError), default_retry_delay=60)
        patient.run("download", attempt)
        patient.run("split", attempt)

    documents.start(code)
    assert tree(client)[1].startswith("  download retrying ")
    for _ in range(2):
        documents.kit.advance(600)
        documents.kit.drain_and_run_all()
    assert bars(client) == [
        ["wait", "attempt", "attempt", "succeeded", "retry", "lost"],
        ["attempt", "succeeded", "retry"],
        ["attempt", "succeeded", "lost"],
    ]


@pytest.mark.quick
def test_a_failed_step_has_a_bar_which_remains_after_an_operators_retry(client, documents):
    def slowly(page):
        documents.kit.advance(5)
        documents.work(page)

    documents.broken.add("pay")
    documents.start(lambda step: [step.run(name, slowly, name) for name in ("ask", "pay")])
    widths = re.findall(r'class="failed" style="[^"]*--width: ([\d.]+)', loaded(client, PAGE))
    assert float(widths[-1]) == pytest.approx(50, abs=5)
    documents.broken.clear()
    documents.change("one", "retry")
    assert ["attempt", "succeeded", "retry"] in bars(client)


@pytest.mark.quick
def test_a_wait_that_has_timed_out_has_its_duration(client, documents):
    documents.start(lambda step: step.wait_for("review", timeout=30))
    documents.kit.run_for("1m")
    assert re.findall(r'class="outbox-took" title[^>]*>([^<]*)', loaded(client, PAGE)) == ["30 s"]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("seconds", "titles"),
    [(0, "0 ms"), (1, "0 s,0.2 s,0.4 s,0.6 s,0.8 s"), (44, "0 s,10 s,20 s,30 s,40 s"), (4 * 86_400, "0 d,1 d,2 d,3 d")],
)
def test_the_ticks_are_at_round_times(seconds, titles):
    now = datetime.now(UTC)
    task = SimpleNamespace(created_at=now - timedelta(seconds=seconds), finished_at=None)
    assert [tick.title for tick in Timeline([task], now).ticks()] == titles.split(",")


@pytest.mark.long
@pytest.mark.skipif(bool(browser.missing()), reason="chromium is not installed")
def test_the_first_screen_of_a_running_workflow_shows_its_progress(documents, flower, tmp_path):
    start_translating(documents, 75, 200, "Translating into French")
    url = str(flower().base_url.join(PAGE))
    with browser.running_browser(tmp_path) as page:
        page.open(url)
        wait_until(lambda: page.evaluate("document.readyState == 'complete' && !!window.outbox"), 60, "the page")
        for width, height in ((1_400, 1_000), (390, 844)):
            page.look(width=width, height=height)
            text = page.evaluate("document.querySelector('.outbox-banner').innerText")
            assert text.split() == ["75", "of", "200", "tasks", "have", "finished", "Translating", "into", "French"]
            for selector in (".outbox-banner", ".outbox-progress", ".outbox-axis", ".outbox-bars"):
                box = page.evaluate(BOX.format(selector))
                assert 0 < box["top"] < box["bottom"] <= height, (width, selector)
                assert width / 2 < box["width"] < box["right"] <= width, (width, selector)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.complaints == []
