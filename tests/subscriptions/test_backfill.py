"""What a subscription has had, on both stores, after crashes and after its effects have expired."""

from datetime import timedelta

import pytest

from outbox_core.engine.model.flow import Flow
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.run.slice import run_slice
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.audit import audit_tenant
from outbox_core.operations.backfill.running import Backfill, event_range
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.subscriptions.backfill import give_events
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.testing import OutboxTest
from tests.harness.examples import subscription
from tests.simulation.play import append, drain_whole, run_whole

pytestmark = pytest.mark.promise("E67")


def drained(harness, *event_ids):
    append(harness.acme, harness.runtime(), *event_ids)
    drain_whole(harness.acme, harness.runtime())


def subscribe(harness, **fields):
    return add_subscription(harness.acme, subscription("s", **fields)).rule


def backfill(harness, since="1000d", bots=None):
    wanted = event_range(since, None, None, harness.now())
    runtime = harness.runtime(bots or {})
    run = Backfill(harness.store, runtime, "s", wanted, operator_request("ann", "test", runtime.entropy.token()))
    list(run.run_tenant("acme"))
    return run.report


def run_all(harness):
    seen = []
    runtime = harness.runtime({"bot": lambda run: seen.append(run.event.event_id)})
    while run_slice(harness.acme, runtime).claimed:
        pass
    return seen


def expire(harness):
    for collection in ("trigger_effects", "runs"):
        for document in harness.raw(collection):
            harness.remove_raw(collection, document["_id"])


def make_old(harness, event_id):
    harness.change("board_events", f"acme|{event_id}", recorded_at=harness.now() - timedelta(days=100))


def test_no_event_is_given_again_after_its_records_have_expired(harness):
    drained(harness, "before")
    subscribe(harness)
    drained(harness, "during")
    assert backfill(harness).given == 1
    assert run_all(harness) == ["during", "before"]
    drained(harness, "only-in-the-journal")
    assert run_all(harness) == ["only-in-the-journal"]
    expire(harness)
    harness.acme.part(MongoSubscriptions).remove("s")
    drained(harness, "between")
    subscribe(harness)
    report = backfill(harness)
    assert (report.given, report.already_had) == (1, 3)
    assert run_all(harness) == ["between"]


@pytest.mark.parametrize("is_repeated", [True, False])
def test_the_launches_of_a_killed_backfill_are_recorded_by_the_next_or_by_a_worker(harness, is_repeated):
    drained(harness, "a")
    subscribe(harness)
    backfill(harness)
    harness.change("board_events", "acme|a", backfilled=[])
    assert not audit_tenant(harness.acme, harness.runtime()).findings
    if is_repeated:
        assert backfill(harness).given == 0
    else:
        assert run_all(harness) == ["a"]
    expire(harness)
    assert backfill(harness).given == 0


def test_erased_and_damaged_events_do_not_stop_the_others(harness):
    drained(harness, "erased", "damaged", "whole")
    harness.change("board_events", "acme|erased", erased=True)
    harness.change("board_events", "acme|damaged", type=17)
    subscribe(harness)
    report = backfill(harness)
    assert (report.given, list(report.failures)) == (1, ["acme|damaged"])
    assert run_all(harness) == ["whole"]


def test_an_old_event_without_a_journal_entry_is_skipped_and_reported(harness):
    drained(harness, "old", "new")
    make_old(harness, "old")
    harness.change("trigger_cursors", "acme", journal=[])
    subscribe(harness)
    assert "Skipped 1 event" in backfill(harness).warnings[0]
    assert run_all(harness) == ["new"]


def test_it_says_if_part_of_the_range_was_pruned(harness):
    drained(harness, "pruned", "old", "new")
    make_old(harness, "pruned")
    harness.store.part(MongoRetention).prune_events("acme", timedelta(days=50), 100)
    make_old(harness, "old")
    subscribe(harness)
    assert backfill(harness, "1d").warnings == []
    assert "pruned" in backfill(harness).warnings[0]


@pytest.mark.promise("E68")
@pytest.mark.parametrize("is_imported", [True, False])
def test_a_bot_keeps_its_order_and_its_key(harness, is_imported):
    seen = []
    flow = Flow(ordering_key=lambda _event: "key")
    bots = {"bot": Bot(bot_id="bot", function=lambda run: seen.append(run.event.event_id), flow=flow)}
    drained(harness, "c", "b", "a")
    subscribe(harness)
    backfill(harness, bots=bots if is_imported else {})
    assert [harness.row(f"acme|{one}|s")["state"] for one in "cba"] == ["pending", "blocked", "blocked"]
    run_whole(harness.acme, harness.runtime(bots))
    assert seen == ["c", "b", "a"]
    assert {row["ordering_key"] for row in harness.raw("trigger_effects")} == {"bot|key"}


def test_give_events_gives_each_once_at_normal_priority(harness):
    drained(harness, "before")
    added = subscribe(harness)
    drained(harness, "during")
    for expected in ([("before", 0)], []):
        expire(harness)
        assert give_events(
            harness.acme, harness.runtime(), added, harness.acme.part(MongoEventLog).read_after(0, 9)
        ) == len(expected)
        assert [(row["event_id"], row["rank"]) for row in harness.raw("trigger_effects")] == expected


def test_an_audit_expects_the_launches_of_a_backfill(harness):
    drained(harness, "a")
    subscribe(harness)
    backfill(harness)
    report = audit_tenant(harness.acme, harness.runtime())
    assert (report.findings, report.rows) == ((), {"standing": 1})
    expire(harness)
    (finding,) = audit_tenant(harness.acme, harness.runtime()).findings
    assert (finding.owed.effect_id, finding.owed.bot_id) == ("acme|a|s", "bot")


def test_an_explanation_names_the_backfill():
    kit = OutboxTest(bots={"bot": lambda _run: None})
    kit.publish("job", event_id="a")
    kit.drain_and_run_all()
    kit.subscribe("s", "bot")
    kit.backfill("s")
    kit.drain_and_run_all()
    (match,) = kit.outbox.explain("test", event="a").rules
    assert (match.verdict, match.text) == ("matched", "matched in a backfill")
    assert kit.outbox.explain("test", subscription="s").matched == 1
