"""`outbox explain` on a real database: what it prints, its documents, what it refuses, and by which plans it reads."""

from __future__ import annotations

import json
from dataclasses import fields
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from outbox_core.boards.store.boards import MongoCards
from outbox_core.cli import outbox
from outbox_core.common.limits import Limits
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.observers.cards import Card
from outbox_core.operations.explain.model import (
    AttemptSummary,
    EffectSummary,
    EventExplanation,
    RunSummary,
    SubscriptionMatch,
)
from outbox_core.operations.explain.targets import explain
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.harness.examples import new_effect
from tests.stores.profiling import profiled

if TYPE_CHECKING:
    from collections.abc import Sequence

    from click.testing import Result
    from pymongo.database import Database

    from outbox_core import Outbox


pytestmark = pytest.mark.promise("O02")

HUSH = "the-value-of-a-var"


@pytest.fixture
def opened(named_outbox: Outbox) -> Outbox:
    """A database that the environment names: two rules, a card with three events, and rows of one of them."""
    opened = named_outbox
    opened.subscribe("t", "receipts", "mailer", labels=["ship"], vars={"token": HUSH})
    opened.subscribe("t", "every", "counter", types=["order"], vars={"folder": HUSH})
    store = opened.tenant("t")
    with store.transactions.begin() as transaction:
        card = Card(tenant_id="t", card_id="c1", state="open", bot="counter", bot_args={"folder": HUSH})
        store.part(MongoCards).put(card, transaction)
        transaction.commit()
    for number in range(1, 4):
        about = {"source": "board", "subject": "c1", "action": "placed", "state": "open"}
        opened.append("t", event_id=f"e{number}", type="order" if number < 3 else "note", data={"n": number}, **about)
    opened.drain_tenant("t")
    return opened


def run(*words: str) -> Result:
    result = CliRunner().invoke(outbox, ["explain", *words])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    assert HUSH not in result.output
    return result


def lines(*words: str) -> Sequence[str]:
    result = run("--tenant", "t", *words)
    assert result.exit_code == 0, result.stderr
    return result.stdout.splitlines()


def document(*words: str) -> Any:
    result = run("--tenant", "t", *words, "--json")
    assert result.exit_code == 0, result.stderr
    assert result.stdout.count("\n") == 1
    return json.loads(result.stdout)


def names(form: type) -> set[str]:
    return {field.name for field in fields(form)}


def test_the_verdict_of_an_event_comes_first_then_its_subscriptions_and_effects(opened: Outbox) -> None:
    told = lines("event", "e3")
    assert told[0] == (
        "did not fire: none of 2 subscriptions matched; the closest, receipts, needs labels [ship], the event had []"
    )
    assert told[1] == "event e3, seq 3 of t: source board, type note, action placed, subject c1, state open"
    assert told[4:] == [
        "subscriptions (2):",
        "  every -> counter: needs types [order], the event had 'note'",
        "  receipts -> mailer: needs labels [ship], the event had []",
    ]
    assert lines("event", "3") == told, "by its number as well"
    told = lines("event", "e1")
    assert told[0].startswith("fired: subscription every, bot counter: due since ")
    assert told[5] == "  every -> counter: matched"
    assert told[-1].startswith("  t|e1|every  pending: due since ")
    assert 'data: {"n": 1}' in lines("event", "e1", "--data")
    opened.tenant("t").effects.materialize([new_effect(1, f"s{n}", tenant="t") for n in range(2)], datetime.now(UTC))
    assert lines("event", "e1", "--limit", "1")[-1] == "  and 2 more; --limit shows more of them"
    assert lines("event", "e1", "--limit", "1")[6] == "  and 1 more that did not match; --limit shows more of them"


def test_a_card_page_by_page(opened: Outbox) -> None:
    told = lines("card", "c1")
    assert told[0].startswith("card c1: in open; its newest event did not fire: ")
    assert [line.split()[:2] for line in told[1:]] == [["3", "e3"], ["2", "e2"], ["1", "e1"]]
    result = run("--tenant", "t", "card", "c1", "--limit", "2")
    assert result.stderr == "there is more: outbox explain --tenant t card c1 --before 2 --limit 2\n"
    assert [line.split()[0] for line in lines("card", "c1", "--before", "2", "--limit", "2")[1:]] == ["1"]
    del opened


def test_a_subscription_and_a_run(opened: Outbox) -> None:
    told = lines("subscription", "receipts")
    assert told[0] == (
        "subscription receipts is enabled; matched 0 of the last 3 events; "
        "most common reason: the subscription needs labels [ship], the event had []"
    )
    assert (
        told[-1] == "  3 events (labels), for example: the subscription needs labels [ship], "
        "the event had [] (sequence number 3, e3)"
    )
    told = lines("run", "t|e1|every")
    assert told[0].startswith("pending: due since ")
    assert "subscription every -> counter: matched" in told
    assert told[-3].startswith(
        "event e1, seq 1: source board, type order, action placed, subject c1, state open; "
        "compared with the subscriptions at "
    )
    assert told[-1] == "card c1 is in open"
    del opened


def test_a_pause_is_reported_with_who_asked_for_it_and_why(opened: Outbox) -> None:
    said = OperatorRequest(by="ann", why="a look at it", operation="op")
    assert opened.store.part(MongoPauses).pause(Scope(PauseKind.BOT, "", "counter"), said)
    opened.append("t", event_id="e4", type="order")
    opened.drain_tenant("t")
    told = lines("event", "e4")
    assert told[0].startswith("fired: subscription every, bot counter: paused; bot counter was paused at ")
    assert told[0].partition("; subscription receipts did not match")[0].endswith(" by ann: a look at it")
    assert lines("subscription", "every")[0].startswith("subscription every is enabled, but bot counter was paused")
    assert opened.store.part(MongoPauses).pause(Scope(PauseKind.TENANT, "t"), said)
    opened.append("t", event_id="e5", type="order")
    assert lines("event", "e5")[0].startswith("has not fired: waiting for a drain: tenant t was paused at ")


def test_documents_keep_their_shape(opened: Outbox) -> None:
    event = document("event", "e1", "--data")
    assert set(event) == names(EventExplanation)
    assert {frozenset(rule) for rule in event["rules"]} == {frozenset(names(SubscriptionMatch))}
    assert {frozenset(row) for row in event["rows"]} == {frozenset(names(EffectSummary))}
    assert event["event"]["attributes"]["snapshot"]["state"] == "open"
    assert event["event"]["data"] == {"n": 1}
    assert (event["stands"], event["drained"]["rules_known"], event["rules"][0]["verdict"]) == (
        "drained",
        True,
        "matched",
    )
    card = document("card", "c1")
    assert set(card) == {"verdict", "tenant_id", "card_id", "card", "events", "next_before"}
    assert (card["card"]["bot_args"], card["next_before"]) == (["folder"], None)
    rule = document("subscription", "every")
    assert (rule["looked_at"], rule["matched"], rule["rows"]) == (3, 2, {"pending": 2})
    assert rule["rule"]["vars"] == ["folder"]
    opened.tenant("t").effects.claim_due(9, worker="w", lease=Limits().effect_lease)
    effect = document("run", "t|e1|every")
    of_a_task = {"steps", "signals", "wait", "status", "reasons", "skipped_wait", "patches"}
    of_a_task |= {"earlier_steps", "questions", "unread_signals", "started"}
    assert set(effect) == {
        "verdict",
        "tenant_id",
        "effect_id",
        "row",
        "run",
        "rule",
        "event",
        "card",
        "asked",
        *of_a_task,
    }
    assert set(effect["row"]["tries"][0]) == names(AttemptSummary)
    assert effect["run"] is None
    database = opened.tenant("t").effects._runs
    database.insert_one({"_id": "t|e1|every", "tenant_id": "t", "args": {"folder": HUSH}, "result": [1]})
    effect = document("run", "t|e1|every")
    assert (set(effect["run"]), effect["run"]["arguments"]) == (names(RunSummary), ["folder"])


@pytest.mark.promise("O06")
@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("event", "none"), 1, "outbox: tenant t has no event 'none' in its log\n"),
        (("event", "99"), 1, "outbox: tenant t has no event at sequence 99: its log has sequence numbers 1 to 3\n"),
        (
            ("event", "9" * 400),
            1,
            "outbox: tenant t has no event at sequence 9999999999999999999: its log has sequence numbers",
        ),
        (("card", "none"), 1, "outbox: tenant t has no card 'none' and no events for it\n"),
        (("subscription", "none"), 1, "outbox: tenant t has no subscription 'none'\n"),
        (("run", "t|e1|none"), 1, "outbox: tenant t has no effect or run 't|e1|none'; find the id with `outbox eff"),
        (("thing", "e1"), 2, "'thing' is not one of 'event', 'card', 'subscription', 'run'"),
        (("card", "c1", "--before", "0"), 2, "Invalid value for '--before'"),
        (("card", "c1", "--limit", "0"), 2, "Invalid value for '--limit'"),
        (("event", "e1", "--before", "3"), 2, "--before applies only to a card"),
        (("subscription", "every", "--data"), 2, "--data applies only to an event, a card or a run"),
    ],
)
def test_a_missing_object_is_reported_in_one_line(opened: Outbox, words: tuple[str, ...], code: int, said: str) -> None:
    result = run("--tenant", "t", *words)
    assert (result.exit_code, result.stdout) == (code, "")
    assert said in result.stderr
    assert code == 2 or result.stderr.count("\n") == 1
    del opened


@pytest.mark.promise("O06")
def test_another_tenants_event_is_not_there(opened: Outbox) -> None:
    for words in (("event", "e1"), ("event", "1"), ("card", "c1"), ("subscription", "every"), ("run", "t|e1|every")):
        result = run("--tenant", "another", *words)
        assert (result.exit_code, result.stdout) == (1, ""), words
    assert run("--tenant", "a|b", "event", "e1").exit_code == 2
    del opened


@pytest.fixture
def busy(opened: Outbox, named_database: Database[dict[str, Any]]) -> Database[dict[str, Any]]:
    """Four thousand events of the tenant, drained in batches of a hundred, one in a hundred of the card."""
    database = named_database
    store = opened.tenant("t")
    rules = store.part(MongoSubscriptions).remember(store.part(MongoSubscriptions).enabled())
    now, first, last = store.part(MongoEventLog).head().now, 4, 4_003
    events, rows, journal = [], [], []
    for seq in range(first, last + 1):
        event_id = f"f{seq:06d}"
        about = {"source": "board", "subject": "c1"} if seq % 100 == 0 else {"source": "app", "subject": "x"}
        key = {"tenant_id": "t", "event_id": event_id, "seq": seq}
        events.append({"_id": f"t|{event_id}", **key, "type": "order", **about, "recorded_at": now})
        rows.append({"_id": f"t|{event_id}|every", **key, "sub_id": "every", "kind": "launch", "state": "failed"})
        if (seq - first) % 100 == 0:
            entry = {"entry_id": f"n{seq}", "first_seq": seq, "last_seq": seq + 99, "rules": rules, "drained_at": now}
            journal.append({"_id": f"t|n{seq}", "tenant_id": "t", **entry})
    for name, documents in (("board_events", events), ("trigger_effects", rows), ("drain_journal", journal)):
        database[name].insert_many(documents, ordered=False)
    database["trigger_cursors"].update_one({"_id": "t"}, {"$set": {"seq": last}})
    database["event_sequences"].update_one({"_id": "t"}, {"$set": {"last_seq": last}})
    return database


def test_an_explanation_reads_only_the_documents_that_it_describes(
    opened: Outbox, busy: Database[dict[str, Any]]
) -> None:
    asked: list[tuple[dict[str, Any], int]] = [
        ({"event": 2_000}, 20),
        ({"event": "f002000"}, 20),
        ({"card": "c1", "limit": 20}, 200),
        ({"subscription": "every", "limit": 100}, 250),
        ({"effect": "t|f002000|every"}, 20),
    ]
    for named, documents in asked:
        found: list[dict[str, Any]] = []
        with profiled(busy, found):
            told = explain(opened.tenant("t"), Limits(), [], **named)
        assert told.verdict
        read = [one for one in found if one.get("planSummary")]
        assert not [one["planSummary"] for one in read if "COLLSCAN" in one["planSummary"]]
        assert sum(one.get("docsExamined", 0) for one in read) <= documents, named
        # The journal's keys of a thousand numbers behind one are looked at: of ten batches here.
        assert max(one.get("keysExamined", 0) for one in read) <= 2 * documents, named


def test_a_pruned_event_is_reported_once_and_not_as_unreadable(named_outbox):
    named_outbox.append("t", type="order")
    named_outbox.drain_tenant("t")
    named_outbox.store.database["trigger_cursors"].update_one({"_id": "t"}, {"$set": {"floor": 1}})
    named_outbox.store.database["board_events"].delete_many({})
    assert CliRunner().invoke(outbox, ["explain", "--tenant=t", "event", "1"]).stdout.splitlines() == [
        "the event was pruned: it is older than OUTBOX_EVENT_RETENTION",
        "event (none), seq 1 of t: no event to show",
    ]
