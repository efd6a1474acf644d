"""The pages show what a Celery user looks for, in that user's words."""

import html
import re

import pytest

from outbox_core import DurableTask
from tests.flower.pages import BASIC, LISTS, form_of, links, loaded, submit
from tests.harness.lifecycle import begun, tell_many
from tests.harness.surroundings import as_observed


def text_of(client, path):
    return html.unescape(re.sub(r"<[^>]+>", "", loaded(client, f"/outbox{path}")))


def test_a_subscribers_data_and_times_can_be_read(failed_call, flower):
    client = flower(**BASIC)
    assert '"data": {"order": 17' in text_of(client, "")
    assert '"data": {"order": 17' in text_of(client, f"/action?do=retry-tasks&id={failed_call.task_id}")
    page = text_of(client, f"/task?id={failed_call.task_id}")
    assert '"data": {\n    "order": 17,\n' in page
    assert "Oslo" in page
    assert f"{failed_call.created_at:%Y-%m-%d %H:%M:%S} UTC" in page


@pytest.mark.usefixtures("kit")
def test_indentation_does_not_hide_the_end_of_long_arguments(app, flower):
    @app.task(name="total", base=DurableTask, shared=False)
    def total(numbers, city):
        return numbers, city

    call = total.delay([0] * 5_000, "Oslo")
    assert 'city="Oslo"' in text_of(flower(**BASIC), f"/task?id={call.id}")


def test_pages_about_subscribers_use_the_words_of_tasks(failed_call, flower):
    client = flower(**BASIC)
    events = [f"/event?tenant=default&id={event_id}" for event_id in ("placed", "misspelt")]
    for path in (*LISTS, *events, f"/task?id={failed_call.task_id}", "/action?do=replay-all", "/action?do=discard-all"):
        jargon = re.findall(r"(?i)effect|\bbots?\b|\bdead\b|replay|discard|append|drained", text_of(client, path))
        assert jargon == [], path
    assert re.search(r"Status\s+no subscription matched", text_of(client, events[1]))
    assert "No events are scheduled" in text_of(client, "/schedules")


@pytest.mark.parametrize("timeout", [None, 7 * 86_400])
def test_a_workflow_shows_when_its_wait_began(app, kit, flower, timeout):
    @app.task(name="ship", base=DurableTask, bind=True, shared=False)
    def ship(self):
        self.step.sleep("cool-off", 60)
        self.step.wait_for("packed", timeout=timeout)

    result = ship.delay()
    kit.drain_and_run_all()
    kit.advance(3_600)
    kit.drain_and_run_all()
    task = app.outbox.task(result.id).task
    assert (task.suspended_at - task.created_at).total_seconds() >= 3_600
    kit.advance(3_600)
    app.outbox.signal(result.id, "unrelated")
    kit.drain_and_run_all()
    page = loaded(flower(), "/outbox/workflows")
    assert f'suspended</small> <time datetime="{task.suspended_at.isoformat(timespec="seconds")}"' in page


def test_the_second_view_of_errors_leaves_out_the_work_of_the_first(app, flower, fail, mongo_harness):
    fail("acme")
    store = mongo_harness.acme
    as_observed(store).consumers.dead_letter(
        begun(store), tell_many(store, 2)[0], read=0, attempts=10, failure_class="KeyError"
    )
    client = flower(**BASIC)
    page = loaded(client, links(loaded(client, "/outbox/errors"), "Events and consumers")[0])
    assert "KeyError" in page
    assert "DefinitiveError" not in page
    assert "has failed" in text_of(client, "/dead?kind=event,delivery&consumer=other")
    assert "1 cancelled." in submit(client, form_of(client, links(page, "Cancel matching")[0]))
    assert [letter.bot_id for letter in app.outbox.dead_letters()] == ["mail"]
