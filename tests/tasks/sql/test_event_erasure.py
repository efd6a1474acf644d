"""A marker in an event passes through each kind of subscriber, and is then erased."""

# ruff: noqa: F811 - the fixtures are imported

import json
from datetime import timedelta

import pytest
from celery import chord, group

from outbox_core import Batch, InvalidInputError
from outbox_core.engine.model.effect import LAUNCH, NewEffect
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.erasing import postgres
from outbox_core.operations.events import erasing
from outbox_core.operations.events.store.search import MongoEventSearch
from tests.tasks.sql.erasing import WHO, YES
from tests.tasks.sql.erasing_events import ERASED, KEPT, refuse, site  # noqa: F401 - pytest uses them

pytestmark = pytest.mark.promise("E63")


def subject(event):
    return event["subject"]


def canvas(site, value, member=None):
    return chord([(member or site.echo).s(value), site.echo.s(value)], site.echo.s(), app=site.app) | site.echo.s()


SUBSCRIBERS = {
    "returns": lambda site: site.subscriber(lambda _, event: event),
    "fails in order": lambda site: site.subscriber(lambda _, event: refuse(subject(event)), ordering_key=subject),
    "has a failing key": lambda site: site.subscriber(lambda _, event: event, ordering_key=refuse),
    "is unique": lambda site: site.subscriber(lambda _, event: event, unique_key=subject),
    "is debounced": lambda site: site.subscriber(lambda _, event: event, unique_key=subject, debounce=0.001),
    "calls another tenant": lambda site: site.subscriber(
        lambda _, event: site.echo.apply_async([event], tenant="b").id
    ),
    "makes a large call": lambda site: site.subscriber(lambda _, event: site.echo.delay(subject(event) * 30_000).id),
    "calls a canvas": lambda site: site.subscriber(lambda _, event: canvas(site, event).delay().id),
    "calls a large canvas": lambda site: site.subscriber(lambda _, e: canvas(site, subject(e) * 30_000).delay().id),
    "calls a failing canvas": lambda site: site.subscriber(lambda _, event: canvas(site, event, site.fail).delay().id),
    "has a step": lambda site: site.subscriber(lambda task, event: task.step.call("call", site.echo.s(event))),
    "becomes a canvas": lambda site: site.subscriber(lambda task, event: task.replace(canvas(site, event))),
    "becomes a group": lambda site: site.subscriber(
        lambda task, e: task.replace(group([site.echo.s(e)], app=site.app))
    ),
    "becomes a failing chain": lambda site: site.subscriber(
        lambda task, e: task.replace(site.fail.s(e) | site.echo.s())
    ),
    "becomes a failing canvas": lambda site: site.subscriber(lambda task, e: task.replace(canvas(site, e, site.fail))),
    "has a failing step": lambda site: site.subscriber(lambda task, event: task.step.call("call", site.fail.s(event))),
    "bot returns": lambda site: site.bot(lambda run: {"task_id": run.event.data["email"]}),
    "bot fails in order": lambda site: site.bot(
        lambda run: refuse(run.event.data), ordering_key=lambda e: e.data["email"]
    ),
    "bot calls a canvas": lambda site: site.bot(lambda run: canvas(site, run.event.data).delay().id),
}


@pytest.mark.parametrize("kind", SUBSCRIBERS)
def test_no_copy_remains_and_other_events_are_unchanged(site, kind):
    SUBSCRIBERS[kind](site)
    site.publish(ERASED, KEPT, *[ERASED] * kind.startswith("is "))
    site.work()
    before, kept = site.holding(ERASED), site.kept()
    assert len(before["trigger_effects"]) + len(before.get("runs", ())) > ("key" not in kind)
    said = site.cli("events", "erase", "--subject", ERASED, "--dry-run", "--json")
    assert json.loads(said)["changed"]
    assert site.holding(ERASED) == before
    site.erase()
    assert (site.holding(ERASED), site.kept()) == ({}, kept)
    site.work()
    assert site.holding(ERASED) == {}
    site.cli("audit", "--tenant", "default")
    assert [(record.code, record.why) for record in site.outbox.tenant("default").part(MongoAuditLog).rows()] == [
        ("events:erased", "test")
    ]
    assert all(event.started for event in site.outbox.find_events())


@pytest.mark.parametrize("kind", ["calls a canvas", "has a step", "becomes a canvas"])
def test_the_calls_of_an_earlier_release_are_found_through_their_workflow(site, kind):
    SUBSCRIBERS[kind](site)
    site.publish(ERASED)
    site.work()
    site.outbox.store.database["trigger_effects"].update_many({}, {"$set": {"trace": {}}})
    site.erase()
    assert site.holding(ERASED) == {}


@pytest.mark.parametrize("earlier_release", [False, True])
def test_the_calls_of_a_batch_are_erased_with_any_of_its_events(site, earlier_release):
    def forward(_task, calls):
        site.echo.delay([call.args for call in calls])

    site.subscriber(forward, batch=Batch(size=3, wait=60))
    site.publish(KEPT, ERASED, KEPT)
    site.work()
    if earlier_release:  # Release 0.5.0 does not record a batch in its events.
        site.outbox.store.database["board_events"].update_many({}, {"$unset": {"batches": ""}})
    assert len(site.holding(ERASED)["trigger_effects"]) == 3
    site.erase()
    assert (site.holding(ERASED), len(site.holding(KEPT)["trigger_effects"])) == ({}, 4)


@pytest.mark.parametrize("markers", [(ERASED, KEPT), (KEPT, ERASED)])
def test_a_debounced_call_belongs_to_the_event_whose_arguments_it_has(site, markers):
    child = site.task("child", lambda _event: None, unique_key=lambda _: "all", debounce=60)
    site.subscriber(lambda _, event: child.delay({**event, "more": "x" * 300_000}).id)
    for marker in markers:
        site.publish(marker)
        site.work()
    site.outbox.find_tasks(name="child").change("run", **WHO)
    site.work()
    kept = site.kept()
    assert "chunks" in site.holding(ERASED)
    site.erase()
    assert (site.holding(ERASED), site.kept()) == ({}, kept)


def test_a_new_chunk_of_unknown_origin_postpones_the_erasure(site):
    SUBSCRIBERS["makes a large call"](site)
    site.publish(ERASED)
    site.work()
    database = site.outbox.store.database
    database["trigger_effects"].update_many({}, {"$unset": {"chunks": ""}})
    assert "again in five minutes" in site.erase(code=1)
    database = site.outbox.store.database  # The command has closed its connection.
    for name, field in (("chunks", "check_at"), ("trigger_effects", "created_at")):
        database[name].update_many({}, [{"$set": {field: {"$subtract": [f"${field}", 360_000]}}}])
    site.erase()
    assert site.holding(ERASED) == {}


def test_the_ordering_key_of_an_expired_task_is_erased(site):
    site.subscriber(lambda _, event: event, ordering_key=subject)
    site.publish(ERASED)
    site.work()
    database = site.outbox.store.database
    database["trigger_effects"].delete_many({"kind": "task"})
    database["ordering_keys"].update_many(
        {}, {"$set": {"at": site.outbox.store.maintenance.now() - timedelta(hours=2)}}
    )
    site.erase()
    assert site.holding(ERASED) == {}


def test_an_event_with_unfinished_work_is_kept_while_the_others_are_erased(site):
    site.subscriber(lambda _, event: site.echo.apply_async([event], countdown=600 * (event["seq"] == 2)).id)
    site.publish(ERASED, ERASED, ERASED)
    assert "no worker has matched it yet" in site.erase(code=1)
    site.work()
    assert "2 events erased; 1 cannot be erased yet" in site.erase(code=1)
    assert len(site.holding(ERASED)["trigger_effects"]) == 3
    site.outbox.find_tasks(name="echo").change("cancel", **WHO)
    site.work()
    site.erase()
    assert site.holding(ERASED) == {}


def test_events_from_transactions_are_not_overlooked(site, connection, monkeypatch):
    monkeypatch.setattr(postgres, "_RELAY_WAIT_S", 0.2)
    site.publish(ERASED, session=connection)
    connection.commit()
    assert "1 call waits in PostgreSQL" in site.erase(code=3)
    assert "1 call waits in PostgreSQL" in site.cli("events", "list")
    site.work()
    with site.outbox.store.database.client.start_session() as session:
        session.with_transaction(lambda _: site.publish(ERASED, session=session))
    assert "1 event erased; 1 cannot" in site.erase(code=1)
    site.work()
    site.erase()
    assert site.holding(ERASED) == {}


def test_an_erased_event_keeps_its_id_and_later_events_are_left_alone(site):
    site.publish(ERASED, event_id="first")
    site.work()
    found = site.outbox.find_events(type="joined")
    counted = found.erase(**WHO, dry_run=True)
    site.work()
    site.publish(KEPT)
    site.work()
    assert not found.erase(**WHO, stopping=lambda: True).ended
    assert found.erase(**WHO, as_of=counted.until).settled == 1
    site.publish(ERASED, event_id="first")
    assert [(event.seq, event.subject, event.erased) for event in found] == [(2, KEPT, False), (1, "", True)]
    assert "1 already erased" in site.cli("events", "erase", "first", *YES)
    assert "no event 'unknown'" in site.cli("events", "erase", "unknown", *YES, code=1)
    with pytest.raises(InvalidInputError, match="needs event ids"):
        site.outbox.find_events().erase(**WHO)


def test_the_event_of_a_card_keeps_the_cards_id(site):
    boards = site.outbox.boards("default")
    boards.create_board("board", ["todo"])
    boards.create_card("board", ERASED, card_id="card")
    site.work()
    site.cli("events", "erase", "--subject", "card", *YES)
    assert [(event.subject, event.data) for event in site.outbox.find_events()] == [("card", {})]
    site.cli("audit", "--tenant", "default")


def test_erasure_reads_only_the_work_of_its_events(site):
    site.subscriber(lambda _, event: site.echo.delay(event).id)
    site.publish(ERASED, event_id="erased")
    site.publish(*[KEPT] * 40)
    site.work()
    database = site.outbox.store.database
    database.command("profile", 2)
    try:
        work = erasing._work_of(site.outbox.store.part(MongoEventSearch), "default", ["erased"])
    finally:
        database.command("profile", 0)
    examined = [read.get("keysExamined", 0) + read.get("docsExamined", 0) for read in database["system.profile"].find()]
    database["system.profile"].drop()
    assert len(work) == 3
    assert 0 < max(examined) < 10


def test_a_launch_that_is_stored_after_the_erasure_does_not_run_and_can_be_erased(site):
    site.publish(ERASED, event_id="e")
    site.work()
    attributes = site.outbox.tenant("default").part(MongoEventLog).get(["e"])["e"].attributes
    site.erase()
    SUBSCRIBERS["returns"](site)
    late = NewEffect(tenant_id="default", seq=1, event_id="e", kind=LAUNCH, attributes=attributes, sub_id="subscriber")
    site.outbox.tenant("default").effects.materialize([late], site.outbox.store.maintenance.now())
    site.work()
    assert site.outbox.effect(late.effect_id)["error_class"] == "EventErased"
    assert "1 event erased" in site.cli("events", "erase", "e", *YES)
    assert site.holding(ERASED) == {}
