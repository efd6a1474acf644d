"""The contracts of `MongoEffectStore` and `ConsumerStore` for dead letters, on both stores (O01)."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.engine.model import states as lifecycle
from outbox_core.engine.model.dead_letters import (
    AUDIT_DISCARDED,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    DeadFilter,
    LetterGroup,
    LetterKind,
    LetterPosition,
    order_of,
)
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.outcomes import Settlement
from outbox_core.engine.store import dead_pages
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import ContentionError
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import claim, dead_event, materialize, settle_claim
from tests.harness.lifecycle import LETTERS, parked, register
from tests.harness.surroundings import as_observed

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.store.store import Tenant
    from tests.harness.base import Harness

LEASE = timedelta(seconds=60)
SAID = OperatorRequest(by="ann", why="mended", operation="op-1")
OTHER = OperatorRequest(by="bob", why="as well", operation="op-2")
ALL = DeadFilter()
EFFECT, EVENT, DELIVERY = LetterKind


def fail(store: Tenant, count: int, *, error_class: str = "KeyError") -> list[str]:
    """Claim and park rows that are due; return their ids."""
    claimed = claim(store, count, LEASE)
    failed = Settlement(edge=lifecycle.FAIL, error="because", error_class=error_class)
    settled = settle_claim(store.effects, claimed, dict.fromkeys((e.effect_id for e in claimed.effects), failed))
    assert len(settled.owned) == count
    return sorted(settled.owned)


def failed(harness: Harness, count: int, **more: Any) -> list[str]:
    """Make rows that failed, each parked at a moment of its own."""
    ids = materialize(harness.acme, count, now=harness.now(), **more)
    fail(harness.acme, count)
    for number, effect_id in enumerate(ids):
        harness.change("trigger_effects", effect_id, updated_at=harness.row(effect_id)["updated_at"] + number * MS)
    return ids


MS = timedelta(milliseconds=1)


def replay(store: Tenant, keys: Iterable[Any], said: OperatorRequest = SAID) -> frozenset[str]:
    with store.transactions.begin() as transaction:
        done = store.part(MongoAdministeredEffects).replay(transaction, keys, said)
        transaction.commit()
    return done


def discard(store: Tenant, keys: Iterable[Any], said: OperatorRequest = SAID) -> frozenset[str]:
    with store.transactions.begin() as transaction:
        done = store.part(MongoAdministeredEffects).discard(transaction, keys, said)
        transaction.commit()
    return done


def rematched(store: Tenant, effect_id: str, said: OperatorRequest = SAID, rows: int = 2) -> bool:
    with store.transactions.begin() as transaction:
        done = store.part(MongoAdministeredEffects).rematched(transaction, effect_id, said, rows)
        transaction.commit()
    return done


def keys(found: Sequence[Any]) -> list[Any]:
    return [row["_id"] for row in found]


def pages(store: Tenant, asked: DeadFilter, limit: int) -> list[Any]:
    """Walk over pages of rows; return their keys."""
    walked: list[Any] = []
    after = None
    while page := store.part(MongoAdministeredEffects).dead(asked, after=after, limit=limit):
        assert len(page) <= limit
        walked += keys(page)
        after = LetterPosition(parked_at=page[-1]["updated_at"], key=page[-1]["_id"])
    return walked


@pytest.fixture(autouse=True)
def _short_stretches(monkeypatch: pytest.MonkeyPatch) -> None:
    """MongoDB looks through many letters in stretches; so it does here, with few."""
    monkeypatch.setattr(dead_pages, "STRETCH", 2)


@pytest.mark.promise("O01")
def test_failed_effects_come_in_pages_by_when_they_were_dead_lettered_and_by_key(harness: Harness) -> None:
    ids = failed(harness, 7)
    same = harness.row(ids[3])["updated_at"]
    for effect_id in ids[2:6]:
        harness.change("trigger_effects", effect_id, updated_at=same)
    materialize(harness.acme, 9, now=harness.now(), first=20)
    assert [pages(harness.acme, ALL, limit) for limit in (1, 2, 3, 100)] == [ids] * 4
    asked = DeadFilter(since=same, until=harness.row(ids[6])["updated_at"])
    assert pages(harness.acme, asked, 2) == ids[2:6]
    assert (
        keys(harness.acme.part(MongoAdministeredEffects).dead(asked, after=LetterPosition(parked_at=same, key=ids[3])))
        == ids[4:6]
    )
    late = LetterPosition(parked_at=harness.row(ids[6])["updated_at"], key="")
    assert list(harness.acme.part(MongoAdministeredEffects).dead(asked, after=late)) == []
    early = LetterPosition(parked_at=same - timedelta(days=1), key="z")
    assert pages(harness.acme, asked, 9) == keys(harness.acme.part(MongoAdministeredEffects).dead(asked, after=early))


@pytest.mark.promise("O01")
@pytest.mark.parametrize(
    ("asked", "matched"),
    [
        (ALL, "abcdx"),
        (DeadFilter(kinds=frozenset({EFFECT})), "abcd"),
        (DeadFilter(kinds=frozenset({EVENT})), "x"),
        (DeadFilter(kinds=frozenset({EFFECT, EVENT})), "abcdx"),
        (DeadFilter(kinds=frozenset({DELIVERY})), ""),
        (DeadFilter(bot_id="bot"), "abd"),
        (DeadFilter(bot_id="mailer"), "c"),
        (DeadFilter(sub_id="sub", error_class="KeyError"), "ab"),
        (DeadFilter(error_class="TimeoutError"), "cd"),
        (DeadFilter(error_class="UndecodableEvent"), "x"),
        (DeadFilter(consumer_id="cache"), ""),
        (DeadFilter(bot_id="nobody"), ""),
    ],
)
def test_dead_letters_are_filtered_and_counted(harness: Harness, asked: DeadFilter, matched: str) -> None:
    store = harness.acme
    materialize(store, 2, now=harness.now())
    fail(store, 2)
    materialize(store, 1, now=harness.now(), first=3, sub_id="mails", bot_id="mailer")
    materialize(store, 1, now=harness.now(), first=4, sub_id="more")
    fail(store, 2, error_class="TimeoutError")
    letter = replace(dead_event("acme|e9"), error_class="UndecodableEvent")
    store.effects.materialize([letter], harness.now())
    named = dict(
        zip("abcdx", ["acme|e1|sub", "acme|e2|sub", "acme|e3|mails", "acme|e4|more", letter.effect_id], strict=True)
    )
    assert {row["_id"] for row in store.part(MongoAdministeredEffects).dead(asked)} == {named[one] for one in matched}
    groups = {
        "a": LetterGroup(kind=EFFECT, name="bot", error_class="KeyError"),
        "b": LetterGroup(kind=EFFECT, name="bot", error_class="KeyError"),
        "c": LetterGroup(kind=EFFECT, name="mailer", error_class="TimeoutError"),
        "d": LetterGroup(kind=EFFECT, name="bot", error_class="TimeoutError"),
        "x": LetterGroup(kind=EVENT, name="", error_class="UndecodableEvent"),
    }
    expected: dict[LetterGroup, int] = {}
    for one in matched:
        expected[groups[one]] = expected.get(groups[one], 0) + 1
    assert store.part(MongoAdministeredEffects).dead_counts(asked) == expected
    past = replace(asked, until=harness.now() - timedelta(days=1))
    assert store.part(MongoAdministeredEffects).dead_counts(past) == {}


@pytest.mark.promise("O01")
def test_a_damaged_effect_stops_no_page_and_is_settled_like_any_other(harness: Harness) -> None:
    ids = failed(harness, 4)
    row = harness.row(ids[0])
    odd = [{**row, "_id": key, "updated_at": row["updated_at"] + MS} for key in (7, datetime(2020, 1, 1, tzinfo=UTC))]
    for one in odd:
        harness.put_raw("trigger_effects", {**one, "history": "none", "attempts": "many", "event_id": 5, "kind": None})
    harness.change("trigger_effects", ids[2], updated_at="yesterday")
    whole = sorted(
        [*(harness.row(ids[n]) for n in (0, 1, 3)), *odd], key=lambda one: order_of(one["updated_at"], one["_id"])
    )
    assert [pages(harness.acme, ALL, limit) for limit in (1, 2, 9)] == [keys(whole)] * 3
    assert replay(harness.acme, [7, ids[2]]) == {"7", ids[2]}
    assert (harness.row(ids[2])["state"], harness.raw("trigger_effects", _id=7)[0]["state"]) == ("pending", "pending")
    assert harness.raw("trigger_effects", _id=7)[0]["attempts"] == 0
    assert len(discard(harness.acme, [odd[1]["_id"]])) == 1
    assert harness.raw("trigger_effects", _id=odd[1]["_id"])[0]["outcome"] == "discarded"


@pytest.mark.promise("O01")
def test_a_replay_gives_a_fresh_attempt_budget_keeps_the_lineage_and_is_audited(harness: Harness) -> None:
    (effect_id,) = materialize(harness.acme, 1, now=harness.now())
    fail(harness.acme, 1)
    harness.change("trigger_effects", effect_id, runs_alone=True, waiting_since=harness.now())
    before = harness.row(effect_id)
    assert replay(harness.acme, [effect_id, "acme|none|sub"]) == {effect_id}
    row = harness.row(effect_id)
    assert (row["state"], row["attempts"], row["runs_alone"], row.get("waiting_since")) == ("pending", 0, False, None)
    assert row["claims"] == before["claims"]
    assert row["not_before"] == row["updated_at"] >= before["updated_at"]
    *earlier, last = row["history"]
    assert earlier == before["history"]
    assert (last["edge"], last["by"], last["why"], last["operation"]) == ("replay", "ann", "mended", "op-1")
    (told,) = harness.acme.part(MongoAuditLog).rows()
    assert (told.code, told.subject, told.by, told.why) == (AUDIT_REPLAYED, effect_id, "ann", "mended")
    assert dict(told.detail) == {
        "seq": 1,
        "event_id": "e1",
        "kind": "launch",
        "attempts": 1,
        "error_class": "KeyError",
        "operation": "op-1",
    }
    assert claim(harness.acme, 5, LEASE).effects[0].effect_id == effect_id


@pytest.mark.promise("O01")
def test_one_operation_replays_an_effect_at_most_once_and_another_may_replay_it_again(harness: Harness) -> None:
    (effect_id,) = materialize(harness.acme, 1, now=harness.now())
    fail(harness.acme, 1)
    assert [replay(harness.acme, [effect_id]) for _ in range(2)] == [{effect_id}] * 2, "as after an unclear commit"
    assert replay(harness.acme, [effect_id], OTHER) == frozenset()
    fail(harness.acme, 1)
    assert replay(harness.acme, [effect_id]) == {effect_id}
    assert harness.row(effect_id)["state"] == "failed"
    assert len(harness.acme.part(MongoAuditLog).rows()) == 1
    assert replay(harness.acme, [effect_id], OTHER) == {effect_id}
    assert (harness.row(effect_id)["state"], len(harness.acme.part(MongoAuditLog).rows())) == ("pending", 2)


@pytest.mark.promise("O01")
def test_a_discard_settles_only_dead_effects_and_dead_events(harness: Harness) -> None:
    store = harness.acme
    effect_id, live = materialize(store, 2, now=harness.now())
    fail(store, 1)
    letter = dead_event("acme|e9")
    store.effects.materialize([letter], harness.now())
    assert discard(store, [effect_id, live, letter.effect_id]) == {effect_id, letter.effect_id}
    for settled in (effect_id, letter.effect_id):
        row = harness.row(settled)
        assert (row["state"], row["outcome"], row["done_at"]) == ("done", "discarded", row["updated_at"])
        assert row["history"][-1]["edge"] == "discard"
    assert harness.row(live)["state"] == "pending"
    assert {row.subject for row in store.part(MongoAuditLog).rows(code=AUDIT_DISCARDED)} == {
        effect_id,
        letter.effect_id,
    }
    assert discard(store, [effect_id], OTHER) == frozenset()
    assert replay(store, [effect_id], OTHER) == frozenset()


@pytest.mark.promise("O01")
def test_a_dead_event_is_never_made_pending_and_is_settled_when_it_was_matched_again(harness: Harness) -> None:
    store = harness.acme
    letter = dead_event("acme|e9")
    (effect_id,) = materialize(store, 1, now=harness.now())
    fail(store, 1)
    store.effects.materialize([letter], harness.now())
    assert replay(store, [letter.effect_id]) == frozenset()
    assert harness.row(letter.effect_id)["state"] == "failed"
    assert rematched(store, effect_id) is False
    assert [rematched(store, letter.effect_id) for _ in range(2)] == [True, True]
    assert rematched(store, letter.effect_id, OTHER) is False
    row = harness.row(letter.effect_id)
    assert (row["state"], row["outcome"]) == ("done", "rematched")
    (told,) = store.part(MongoAuditLog).rows(code=AUDIT_REMATCHED)
    assert (told.subject, told.detail["rows"], told.by) == (letter.effect_id, 2, "ann")


@pytest.mark.promise("O01")
def test_only_one_of_two_concurrent_operations_settles_a_dead_letter(harness: Harness) -> None:
    ids = failed(harness, 3)
    store = harness.acme
    with store.transactions.begin() as first:
        assert store.part(MongoAdministeredEffects).replay(first, ids[:2], SAID) == set(ids[:2])
        with pytest.raises(ContentionError), store.transactions.begin() as second:
            store.part(MongoAdministeredEffects).replay(second, ids, OTHER)
        first.commit()
    assert replay(store, ids, OTHER) == {ids[2]}
    audited = {row.subject: row.by for row in store.part(MongoAuditLog).rows()}
    assert audited == {ids[0]: "ann", ids[1]: "ann", ids[2]: "bob"}


@pytest.mark.promise("O01")
def test_an_uncommitted_operation_changes_nothing(harness: Harness) -> None:
    (effect_id,) = failed(harness, 1)
    with harness.acme.transactions.begin() as transaction:
        harness.acme.part(MongoAdministeredEffects).discard(transaction, [effect_id], SAID)
    assert (harness.row(effect_id)["state"], list(harness.acme.part(MongoAuditLog).rows())) == ("failed", [])
    assert replay(harness.acme, []) == frozenset()


@pytest.mark.promise("O01")
def test_unresolved_deliveries_come_in_pages_by_when_they_were_dead_lettered(harness: Harness) -> None:
    store = harness.acme
    _, events = parked(store, 5)
    parked(store, 1, "other")
    letters = {row["event_id"]: row for row in harness.raw(LETTERS, tenant_id=ACME) if row["consumer_id"] == "cache"}
    last = letters[events[4]]["parked_at"]
    for number, event_id in enumerate(events):
        at = last - timedelta(minutes=5 - number // 2)
        harness.change(LETTERS, letters[event_id]["_id"], parked_at=at)
    assert as_observed(store).consumers.resolve("cache", events[4], "ann", "")
    asked = DeadFilter(consumer_id="cache")
    walked: list[Any] = []
    after = None
    while page := as_observed(store).consumers.dead(asked, after=after, limit=1):
        walked += [row["event_id"] for row in page]
        after = LetterPosition(parked_at=page[-1]["parked_at"], key=page[-1]["_id"])
    assert walked == events[:4]
    assert [row["consumer_id"] for row in as_observed(store).consumers.dead(ALL)] == ["cache"] * 4 + ["other"]
    first = harness.raw(LETTERS, event_id=events[0], consumer_id="cache")[0]["parked_at"]
    assert len(as_observed(store).consumers.dead(DeadFilter(since=first, until=first + MS))) == 2
    cache = LetterGroup(kind=DELIVERY, name="cache", error_class="ConnectionRefusedError")
    assert as_observed(store).consumers.dead_counts(ALL) == {cache: 4, replace(cache, name="other"): 1}
    for none in (DeadFilter(bot_id="b"), DeadFilter(error_class="KeyError"), DeadFilter(kinds=frozenset({EVENT}))):
        assert list(as_observed(store).consumers.dead(none)) == []
        assert as_observed(store).consumers.dead_counts(none) == {}


@pytest.mark.promise("O01")
def test_a_damaged_dead_letter_stops_no_page(harness: Harness) -> None:
    _, events = parked(harness.acme, 3)
    harness.change(LETTERS, f"acme|cache|{events[0]}", attempts="ten", sequence="one", event={"task_id": 7})
    assert [row["event_id"] for row in as_observed(harness.acme).consumers.dead(ALL)] == events


@pytest.mark.promise("O01", "L11")
def test_an_operation_asks_for_a_delivery_once_and_a_repeat_finds_its_own_work(harness: Harness) -> None:
    consumers = as_observed(harness.acme).consumers
    taken, (first, second) = parked(harness.acme, 2)
    assert [consumers.ask_replay("cache", first, "ann", "mended", "op-1") for _ in range(2)] == [True, True]
    assert consumers.ask_replay("cache", first, "bob", "as well", "op-2") is False
    before = consumers.letter("cache", first).parked_at
    harness.advance(timedelta(seconds=1))
    assert consumers.replay_failed(taken, first, failure_class="TimeoutError")
    assert consumers.letter("cache", first).parked_at > before - timedelta(seconds=1), "parked anew"
    assert consumers.ask_replay("cache", first, "ann", "mended", "op-1") is True
    assert (consumers.letter("cache", first).state, consumers.letter("cache", first).replays) == ("unresolved", 1)
    assert [consumers.resolve("cache", second, "ann", "", "op-3") for _ in range(2)] == [True, True]
    assert consumers.resolve("cache", second, "ann", "", "op-4") is False
    audited = [row for row in harness.acme.part(MongoAuditLog).rows() if row.detail.get("operation")]
    assert sorted(row.detail["operation"] for row in audited) == ["op-1", "op-3"]


@pytest.mark.promise("O01")
def test_tenants_with_dead_letters_are_found_by_name(harness: Harness) -> None:
    maintenance = as_observed(harness.store).maintenance
    assert list(maintenance.dead_tenants("", 10)) == []
    failed(harness, 2)
    parked(harness.other, 2)
    third = harness.store.tenant("third")
    materialize(third, 1, now=harness.now())
    register(third)
    fourth = harness.store.tenant("fourth")
    fourth.effects.materialize([dead_event("fourth|e1", tenant="fourth")], harness.now())
    assert list(maintenance.dead_tenants("", 10)) == ["acme", "fourth", "other"]
    assert list(maintenance.dead_tenants("acme", 1)) == ["fourth"]
    assert list(maintenance.dead_tenants("other", 1)) == []


@pytest.mark.promise("O01")
def test_effects_dead_lettered_after_they_were_listed_are_left_alone(harness: Harness) -> None:
    ids = failed(harness, 3)
    listed = harness.row(ids[1])["updated_at"]
    for settle in (
        harness.acme.part(MongoAdministeredEffects).replay,
        harness.acme.part(MongoAdministeredEffects).discard,
    ):
        with harness.acme.transactions.begin() as transaction:
            assert settle(transaction, ids, SAID, upto=listed) == set(ids[:2])


@pytest.mark.promise("O01")
def test_few_dead_letters_are_found_among_many_of_one_moment(harness: Harness) -> None:
    ids = failed(harness, 9)
    for effect_id in ids[2:8]:
        harness.change("trigger_effects", effect_id, updated_at=harness.row(ids[2])["updated_at"])
    for effect_id in (ids[4], ids[8]):
        harness.change("trigger_effects", effect_id, error_class="Rare")
    asked = DeadFilter(error_class="Rare")
    assert [pages(harness.acme, asked, limit) for limit in (1, 2, 5)] == [[ids[4], ids[8]]] * 3
    assert sum(harness.acme.part(MongoAdministeredEffects).dead_counts(asked).values()) == 2
