"""The store methods that an audit and its repair use, on both stores."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.common.ids import join_key
from outbox_core.engine.model.dead_letters import REPAIRED
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import ContentionError
from outbox_core.events.model import Event, Horizon, Tombstone, Undecodable
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.model import JOURNAL_ITEMS, JournalEntry
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.effects.reading import CreatedEffect
from tests.harness.base import ACME
from tests.harness.examples import append, attributes, dead_event, event, materialize, new_effect, subscription

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.store.store import Tenant
    from tests.harness.base import Harness

SAID = OperatorRequest(by="ann", why="rows are gone", operation="op-1")
E1, E2 = "acme|e1|sub", "acme|e2|sub"


def restore(
    store: Tenant, effects: Sequence[NewEffect], harness: Harness, said: OperatorRequest = SAID
) -> frozenset[str]:
    with store.transactions.begin() as transaction:
        made = store.part(MongoAdministeredEffects).restore(transaction, effects, harness.now(), said)
        transaction.commit()
    return made


def made_of(number: int, sub_id: str = "sub") -> CreatedEffect:
    return CreatedEffect(
        effect_id=join_key(ACME, f"e{number}", sub_id),
        seq=number,
        event_id=f"e{number}",
        kind="launch",
        sub_id=sub_id,
        attributes=attributes(),
    )


@pytest.mark.promise("O03")
def test_effects_are_read_by_their_events_with_the_values_from_their_creation(harness: Harness) -> None:
    store = harness.acme
    materialize(store, 12, now=harness.now())
    materialize(store, 1, now=harness.now(), sub_id="more")
    store.effects.materialize([dead_event("acme|e1"), dead_event("acme|e2")], harness.now())
    found = {
        row.effect_id: row
        for row in store.part(MongoAdministeredEffects).made(["e1", "e9", "none"], ["acme|e2", "none"])
    }
    dead = CreatedEffect(
        effect_id="acme|#event|acme|e2", seq=1, event_id="", kind="dead_event", sub_id="", attributes=None
    )
    assert found == {row.effect_id: row for row in (made_of(1), made_of(1, "more"), made_of(9), dead)}
    assert [row.effect_id for row in store.part(MongoAdministeredEffects).made([], ["acme|e1"])] == [
        "acme|#event|acme|e1"
    ]
    assert list(store.part(MongoAdministeredEffects).made([], [])) == []


@pytest.mark.promise("O03")
@pytest.mark.parametrize(
    ("damage", "read"),
    [
        ({"seq": "1"}, {"seq": None}),
        ({"seq": True}, {"seq": None}),
        ({"event_id": None}, {"event_id": ""}),
        ({"kind": 7}, {"kind": ""}),
        ({"sub_id": ["sub"]}, {"sub_id": ""}),
        ({"attributes": "all"}, {"attributes": None}),
        ({"attributes": {"source": "app"}}, {"attributes": None}),
    ],
)
def test_unreadable_fields_of_an_effect_are_empty(
    harness: Harness, damage: dict[str, object], read: dict[str, object]
) -> None:
    materialize(harness.acme, 1, now=harness.now())
    harness.change("trigger_effects", E1, **damage)
    (row,) = harness.acme.part(MongoAdministeredEffects).made(["e1"])
    assert {name: getattr(row, name) for name in read} == read
    assert row.effect_id == E1


@pytest.mark.promise("O03")
def test_a_walk_goes_over_every_effect_in_the_order_of_keys(harness: Harness) -> None:
    store = harness.acme
    materialize(store, 5, now=harness.now())
    store.effects.materialize([dead_event("acme|e1")], harness.now())
    materialize(harness.other, 2, now=harness.now())
    walked: list[CreatedEffect] = []
    while page := store.part(MongoAdministeredEffects).walk(walked[-1].effect_id if walked else "", 2):
        assert len(page) <= 2
        walked += page
    keys = ["acme|#event|acme|e1", *(join_key(ACME, f"e{number}", "sub") for number in range(1, 6))]
    assert [row.effect_id for row in walked] == keys
    assert {row.attributes for row in walked} == {None}
    assert [row.seq for row in walked] == [1, 1, 2, 3, 4, 5]


@pytest.mark.promise("O03")
def test_restored_effects_are_as_new_ones_and_say_who_made_them_again(harness: Harness) -> None:
    store = harness.acme
    effects = [new_effect(1, again=True), new_effect(2, paused=True, again=True), dead_event()]
    assert restore(store, effects, harness) == {effect.effect_id for effect in effects}
    first, second, letter = (harness.row(effect.effect_id) for effect in effects)
    assert (first["state"], first["claims"], first["attempts"]) == ("pending", 1, 0)
    assert (second["state"], letter["state"], letter["last_error"]) == ("paused", "failed", "does not decode")
    edges = [row["history"][0]["edge"] for row in (first, second, letter)]
    assert edges == ["materialize", "born_paused", "born_dead"]
    told = {row.subject: row for row in store.part(MongoAuditLog).rows(code=REPAIRED)}
    assert set(told) == {effect.effect_id for effect in effects}
    assert (told[E1].by, told[E1].why, dict(told[E1].detail)) == (
        *("ann", "rows are gone"),
        {"event_id": "e1", "seq": 1, "operation": "op-1"},
    )


@pytest.mark.promise("O03")
def test_an_existing_effect_is_left_unchanged_and_not_reported_as_restored(harness: Harness) -> None:
    store = harness.acme
    materialize(store, 1, now=harness.now())
    before = harness.row(E1)
    assert restore(store, [new_effect(1, again=True), new_effect(2, again=True)], harness) == {E2}
    assert harness.row(E1) == before
    assert [row.subject for row in store.part(MongoAuditLog).rows()] == [E2]


@pytest.mark.promise("O03")
def test_a_repeat_of_an_operation_returns_what_it_made_and_writes_nothing(harness: Harness) -> None:
    store = harness.acme
    effects = [new_effect(1, again=True), new_effect(2, again=True)]
    restore(store, effects, harness)
    before = harness.raw("trigger_effects"), harness.raw("run_audit")
    assert restore(store, effects, harness) == {E1, E2}
    assert restore(store, effects, harness, OperatorRequest(by="bob", why="as well", operation="op-2")) == frozenset()
    assert (harness.raw("trigger_effects"), harness.raw("run_audit")) == before


@pytest.mark.promise("O03")
def test_a_restored_effect_is_rolled_back_with_its_transaction(harness: Harness) -> None:
    with harness.acme.transactions.begin() as transaction:
        assert harness.acme.part(MongoAdministeredEffects).restore(
            transaction, [new_effect(1)], harness.now(), SAID
        ) == {E1}
    assert harness.raw("trigger_effects") == harness.raw("run_audit") == []


@pytest.mark.promise("O03")
def test_of_two_transactions_one_makes_an_effect_and_the_other_is_rolled_back(harness: Harness) -> None:
    store = harness.acme
    with store.transactions.begin() as slow:
        store.part(MongoAdministeredEffects).restore(slow, [new_effect(2)], harness.now(), SAID)
        restore(store, [new_effect(1)], harness, OperatorRequest(by="bob", why="as well", operation="op-2"))
        with pytest.raises(ContentionError):
            store.part(MongoAdministeredEffects).restore(slow, [new_effect(1)], harness.now(), SAID)
    assert [row["_id"] for row in harness.raw("trigger_effects")] == [E1]
    assert [row.by for row in store.part(MongoAuditLog).rows()] == ["bob"]


@pytest.mark.promise("O03")
def test_bare_log_entries_omit_the_data_that_matching_does_not_need(harness: Harness) -> None:
    store = harness.acme
    allocation = store.part(MongoEventLog).allocate(3)
    store.part(MongoEventLog).insert([event(1, "e1", now=allocation.now, data={"large": "x"}, labels=("a",))])
    store.part(MongoEventLog).fill([2])
    store.part(MongoEventLog).insert([event(3, "e3", now=allocation.now)])
    harness.change("board_events", "acme|e3", type=7)
    first, second, third = store.part(MongoEventLog).read_after(0, 10, bare=True)
    assert isinstance(first, Event)
    assert (first.seq, first.attributes.snapshot.labels, first.data, first.trace) == (1, ("a",), {}, {})
    assert second == Tombstone(2)
    assert isinstance(third, Undecodable)
    whole = store.part(MongoEventLog).read_after(0, 1)[0]
    assert isinstance(whole, Event)
    assert whole.data == {"large": "x"}


@pytest.mark.promise("O03")
def test_entries_are_found_by_their_ids_wherever_they_are_stored(harness: Harness) -> None:
    store = harness.acme
    count = JOURNAL_ITEMS + 2
    append(store, *(f"e{number}" for number in range(1, count + 1)))
    for number in range(1, count + 1):
        read = store.part(MongoDrainProgress).load()
        entry = JournalEntry(
            entry_id=f"j{number}", follows=read.entry_id, first_seq=number, last_seq=number, rows=0, skips=()
        )
        assert store.part(MongoDrainProgress).commit(read, seq=number, marks=(), poison=read.poison, entry=entry)
    assert harness.raw("drain_journal")
    found = store.part(MongoDrainProgress).entries(["j1", f"j{count}", "none"])
    assert {name: entry.first_seq for name, entry in found.items()} == {"j1": 1, f"j{count}": count}
    harness.change("drain_journal", "acme|j1", first_seq="one")
    assert dict(store.part(MongoDrainProgress).entries(["j1"])) == {}


@pytest.mark.promise("O03")
def test_every_version_of_a_subscription_that_was_kept_can_be_read(harness: Harness) -> None:
    rules = harness.acme.part(MongoSubscriptions)
    versions = [subscription("s", types=("a",)), subscription("s", types=("b",), horizon=Horizon(3, ((1, 2),)))]
    for rule in versions:
        rules.remember([rule, subscription("other")])
    assert {rule.version: rule for rule in rules.versions("s")} == {rule.version: rule for rule in versions}
    assert list(rules.versions("none")) == []
    damaged = harness.raw("rule_versions", sub_id="s")[0]
    harness.change("rule_versions", damaged["_id"], rule={**damaged["rule"], "match": 7})
    assert len(rules.versions("s")) == 1


@pytest.mark.promise("O03")
def test_tenants_are_those_with_a_log_or_a_cursor_page_by_page(harness: Harness) -> None:
    for tenant in ("b", "a", "d"):
        harness.store.tenant(tenant).part(MongoEventLog).allocate(1)
    harness.store.tenant("c").part(MongoDrainProgress).load()
    harness.advance(timedelta(seconds=1))
    maintenance = harness.store.maintenance
    assert list(maintenance.tenants("", 10)) == ["a", "b", "c", "d"]
    assert list(maintenance.tenants("", 3)) == ["a", "b", "c"]
    assert list(maintenance.tenants("c", 3)) == ["d"]
    assert list(maintenance.tenants("d", 3)) == []
