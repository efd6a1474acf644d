"""The states of the event pages that a running worker would end at once."""

import html
import re

from outbox_core.engine.model.effect import NewTask
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.events import query
from tests.flower.pages import BASIC, form_of, loaded, submit
from tests.operations.rows import WAITING, stage


def test_a_staged_event_is_shown_and_cannot_be_erased_yet(app, flower):
    stage(app.outbox, "acme", "e")
    client = flower()
    assert WAITING in loaded(client, "/outbox/events")
    assert WAITING in loaded(client, "/outbox/event?tenant=acme&id=e")
    assert "no worker has matched it yet" in loaded(client, "/outbox/action?do=erase-events&event=e")


def test_an_erasure_warns_about_the_tasks_that_still_have_the_data(app, flower):
    app.outbox.enqueue(NewTask(tenant_id="acme", task_id="t", bot_id="task", message='{"args": ["Oslo"]}'))
    app.outbox.append("acme", type="moved", data={"city": "Oslo"})
    app.outbox.drain_tenant("acme")
    client, url = flower(**BASIC), "/outbox/action?do=erase-events&search=Oslo"
    warning = "Warning: some tasks still have this data"
    assert warning not in loaded(client, url)
    page = submit(client, form_of(client, url))
    assert "1 erased." in page
    assert warning in page
    assert warning in loaded(client, f"{url}&tenant=acme")  # No event matches now, so there is only a preview.


def test_an_unused_number_has_a_page(app, flower):
    log = app.outbox.tenant("acme").part(MongoEventLog)
    log.fill(log.allocate(1).seqs)
    assert "Event 1" in loaded(flower(), "/outbox/event?tenant=acme&seq=1")


def test_a_search_says_how_far_it_has_read_and_continues(app, flower, monkeypatch):
    monkeypatch.setattr(query, "SEARCH_S", 0)
    app.outbox.append_many("acme", [{"type": f"type-{n}", "data": {"order": n}} for n in range(150)])
    client = flower()
    first = loaded(client, "/outbox/events?search=order%3D17")
    assert "Stopped after reading 100 events, back to" in first
    assert "type-17" in loaded(client, html.unescape(re.search('href="([^"]*)">Continue the search', first)[1]))


def test_a_tenant_without_recent_events_has_a_link_to_its_log(app, flower):
    app.outbox.append("quiet", type="long-ago")
    app.outbox.append_many("busy", [{"type": "recent"}] * 150)
    client = flower()
    listed = loaded(client, "/outbox/events")
    assert "long-ago" not in listed
    assert "long-ago" in loaded(client, re.search('href="([^"]*)">quiet<', listed)[1])
