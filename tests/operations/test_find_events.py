"""Listing and searching events, and what each says about the work that it has started."""

import shlex
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta

import pytest

from outbox_core import InvalidInputError, Match, install
from outbox_core.events.model import Horizon
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.events import query, reading
from outbox_core.operations.health.doctor import Doctor
from outbox_core.subscriptions.matching import effects_for_event
from tests.operations.rows import WAITING, stage

pytestmark = pytest.mark.promise("E61")

WHO = {"by": "ada", "why": "test"}
UNMATCHED = "no subscription matched"


@pytest.fixture
def outbox(app, flows):  # noqa: ARG001 - it selects the store
    app.task(name="mail", on=Match(types=["order.placed"]))(lambda _event: None)
    app.outbox.declare_subscriptions()
    return app.outbox


def statuses(outbox, **terms):
    return {event.event_id: event.status for event in outbox.find_events(**terms)}


def paged(found, limit):
    pages = [found.page(limit=limit)]
    while pages[-1].next_after:
        pages.append(found.page(after=pages[-1].next_after, limit=limit))
    return [(event.tenant_id, event.event_id) for page in pages for event in page.events]


def expire(outbox, *collections):
    for name in collections:
        outbox.store.database[name].delete_many({})


def test_the_status_follows_an_event_until_its_work_has_expired(outbox, flows):
    outbox.publish("order.placed", event_id="good")
    outbox.publish("order.plcaed", event_id="typo")
    assert statuses(outbox) == {"good": WAITING, "typo": WAITING}
    outbox.drain_tenant("default")
    assert statuses(outbox) == {"good": "mail (waiting)", "typo": UNMATCHED}
    flows.work()
    assert statuses(outbox) == {"good": "mail (succeeded)", "typo": UNMATCHED}
    for collection in ("trigger_effects", "runs", "trigger_subscriptions"):
        expire(outbox, collection)
        assert statuses(outbox) == {"good": "mail (ended)", "typo": UNMATCHED}
    assert [len(event.started) for event in outbox.find_events()] == [0, 1]
    expire(outbox, "rule_sets")
    assert statuses(outbox)["good"] == "its matches are no longer recorded"


def test_the_status_is_also_read_from_older_journal_entries(outbox):
    for number in range(70):
        outbox.publish("order.placed" if number % 2 else "other", event_id=number)
        outbox.drain_tenant("default")
    expire(outbox, "trigger_effects")
    assert statuses(outbox) == {str(number): "mail (ended)" if number % 2 else UNMATCHED for number in range(70)}


def test_cancelled_skipped_damaged_and_paused_events_say_so(app, outbox):
    install(app, allow=["event-with-run-id"])
    outbox.publish("order.placed", event_id="cancelled")
    outbox.publish("order.placed", event_id="report", run_id="run")
    outbox.publish("order.placed", event_id="damaged")
    outbox.store.database["board_events"].update_one({"event_id": "damaged"}, {"$set": {"data": 7}})
    outbox.drain_tenant("default")
    outbox.cancel("default|cancelled|mail", **WHO)
    outbox.pause_tenant("default", **WHO)
    outbox.publish("order.placed", event_id="paused")
    assert statuses(outbox) == {
        "cancelled": "mail (cancelled)",
        "report": "it was published with a run_id, so it starts no tasks",
        "damaged": "it cannot be read: data: Input should be a valid dictionary",
        "paused": "not matched yet, because its tenant is paused",
    }


def test_a_launch_that_is_stored_after_the_drain_counts(app, outbox, flows):
    outbox.publish("other", event_id="old")
    outbox.drain_tenant("default")
    late = outbox.subscribe("default", "late", app.task(name="index")(lambda: None))
    assert statuses(outbox) == {"old": UNMATCHED}
    store = outbox.tenant("default")
    launches, _ = effects_for_event(
        store.part(MongoEventLog).get(["old"])["old"], [replace(late, horizon=Horizon(0))], (), {}
    )
    store.effects.materialize(launches, outbox.store.maintenance.now())
    assert statuses(outbox) == {"old": "index (waiting)"}
    flows.work()
    expire(outbox, "trigger_effects")
    assert statuses(outbox) == {"old": "index (ended)"}
    outbox.store.database["board_events"].update_many({}, {"$set": {"backfilled": ["late"]}})
    expire(outbox, "runs")
    assert statuses(outbox) == {"old": "late (ended)"}


def test_staged_events_are_listed_once(outbox):
    outbox.publish("other", tenant="a", event_id="logged")
    stage(outbox, "a", "one", "logged", "two")
    stage(outbox, "b", "one")
    assert sorted(paged(outbox.find_events(), 1)) == [("a", "logged"), ("a", "one"), ("a", "two"), ("b", "one")]
    assert statuses(outbox, tenant="a", type="order.placed") == {"two": WAITING, "one": WAITING}
    assert list(statuses(outbox, type="other")) == ["logged"]
    assert outbox.event("two").event.seq is None
    with pytest.raises(InvalidInputError, match="such as a, b"):
        outbox.event("one")


def test_pages_have_each_match_once_although_events_share_their_time(outbox, monkeypatch):
    monkeypatch.setattr(reading, "_FIRST_SCAN", 2)
    monkeypatch.setattr(reading, "_MAX_SCAN", 3)
    for tenant in "abc":
        outbox.append_many(tenant, [{"type": f"t{n % 2}", "subject": n % 3, "event_id": n} for n in range(9)])
    now = outbox.store.maintenance.now()
    log = outbox.store.database["board_events"]
    log.update_many({}, {"$set": {"recorded_at": now}})
    log.update_many({"seq": {"$lte": 4}}, {"$set": {"recorded_at": now - timedelta(days=1)}})
    for terms, tenants, numbers in [
        ({}, "cba", "876543210"),
        ({"tenant": "b"}, "b", "876543210"),
        ({"type": "t1"}, "cba", "7531"),
        ({"type": "t1", "tenant": "a"}, "a", "7531"),
        ({"type": "t0", "subject": 0}, "cba", "60"),
        ({"subject": "1", "tenant": "c", "since": "2h"}, "c", "74"),
        ({"until": "2h"}, "cba", "3210"),
        ({"since": now, "until": now}, "cba", "87654"),
        ({"type": "$type"}, "", ""),
    ]:
        assert paged(outbox.find_events(**terms), 2) == [(one, n) for n in numbers for one in tenants], terms


def test_a_search_continues_until_it_has_a_page_or_is_interrupted(app, cli, monkeypatch):
    monkeypatch.setattr(query, "SEARCH_S", 0)
    app.outbox.append_many("a", [{"type": "t", "data": {"order": n}, "event_id": f"e{n}"} for n in range(180)])
    page = cli("events", "list", "--search", "order=17", "--json")
    assert ([event["event_id"] for event in page["events"]], page["looked"]) == (["e17"], 180)
    with monkeypatch.context() as patch:
        patch.setattr("outbox_core.cli.paging.ctrl_c", lambda: nullcontext(lambda: True))
        notice, command = cli("events", "list", "--search", "order=17").splitlines()
    assert notice.startswith("stopped after reading 100 events, back to 20")
    page = cli(*shlex.split(command)[1:], "--json")
    assert ([event["event_id"] for event in page["events"]], page["next_after"]) == (["e17"], None)


def test_secrets_are_neither_shown_nor_found(app, cli):
    app.outbox.publish("login", {"user": "Zoë", "password": "hunter2"}, subject="\x1b[2J", event_id="e")
    assert list(statuses(app.outbox, search="zoë")) == ["e"]
    assert statuses(app.outbox, search="hunter2") == {}
    for text in (cli("events", "list"), cli("events", "show", "e")):
        assert ("Zoë" in text, "hunter2" in text, "\x1b" in text) == (True, False, False)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("list --since 7", "has no unit"),
        ("list --since soon", "is not a valid time"),
        ("list --since 1h --until 2h", "later than until"),
        ("list --after 7", "not the start of a page"),
        ("show 'a|b'", "is not an id"),
        ("erase --why test --yes", "needs event ids, or a filter"),
        ("erase --subject '' --why test --yes", "not empty"),
        ("erase --until 7 --why test --yes", "has no unit"),
        ("erase --type t --yes", "--why is required"),
        ("erase --type t --why test", "add --yes"),
    ],
)
def test_bad_input_gets_one_error_and_changes_nothing(app, cli, words, error):
    app.outbox.publish("t", {"kept": True})
    app.outbox.drain_tenant("default")
    (line,) = cli("events", *shlex.split(words), code=2).splitlines()
    assert error in line
    assert [event.data for event in app.outbox.find_events()] == [{"kept": True}]


def test_an_unmatched_type_is_logged_once_and_is_a_warning_of_the_doctor(app, caplog):
    outbox = app.outbox
    app.task(name="mail", on=Match(types=["order.placed"], actions=["rare"]))(lambda _event: None)
    app.task(name="any", on=Match(sources=["shop"]))(lambda _event: None)
    outbox.declare_subscriptions()
    for tenant in ("a", "a", "b"):
        outbox.publish("order.plcaed", tenant=tenant)
        outbox.publish("order.placed", tenant=tenant)
        outbox.publish("by.source", source="shop", tenant=tenant)
        outbox.drain_tenant(tenant)
    outbox.publish("undrained")
    named = "'order.plcaed' (the nearest declared type is 'order.placed')"
    (line,) = [message for message in caplog.messages if UNMATCHED in message]
    assert named in line
    result = dict(Doctor(outbox, "worker", lambda _: []).results())["event types"]
    assert (result.status, result.text) == ("warning", f"{UNMATCHED} {named}")
    assert "only used with follow_events" in line
    assert "only used with follow_events" in result.fix


def test_a_search_finds_a_whole_value_in_a_list(outbox):
    data = {"to": [{"cc": ["bo@x.io"]}, "li@x.io"], "ids": [[170, 18]], "token": ["hunter2"]}
    outbox.publish("order.placed", data, event_id="e")
    for search in ("to=li@x.io", "cc=bo@x.io", "ids=18 to=li@x.io"):
        assert list(statuses(outbox, search=search)) == ["e"]
    for search in ("to=i@x.io", "to=bo@x.io", "ids=17", "token=hunter2"):
        assert statuses(outbox, search=search) == {}


def test_a_number_does_not_match_a_part_of_a_time_or_decimal(outbox):
    for customer in (41, 42):
        data = {"customer": customer, "at": "2026-03-04T20:42:03Z", "total": 9.42}
        outbox.publish("order.placed", data, event_id=f"c{customer}")
    assert statuses(outbox, search="42").keys() == {"c42"}


def test_the_doctor_reports_one_declared_subscription_in_the_singular(app):
    app.task(name="mail", shared=False, on=Match(types=["order.placed"]))(lambda _event: None)
    app.outbox.declare_subscriptions()
    results = dict(Doctor(app.outbox, "worker", lambda _: []).results())
    assert results["subscriptions"].text == "the declared one is active"


def test_events_are_listed_without_a_subcommand(app, cli):
    app.outbox.publish("order.placed")
    assert "order.placed" in cli("events")
    assert cli("events", "--json") == cli("events", "list", "--json")
