"""Dead letters by the hundred thousand: what is read is what is returned, and by an index."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.engine.model.dead_letters import DeadFilter, LetterKind, LetterPosition
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.store import dead_pages
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.faults import PORTS
from tests.harness.surroundings import as_observed
from tests.stores.profiling import examined, profiled

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from tests.harness.on_mongo import MongoHarness

pytestmark = pytest.mark.long

ROWS = 3_000
AT_ONCE = 100
TENANTS = 40
SAID = OperatorRequest(by="ann", why="mended", operation="op-1")
EFFECT, EVENT, DELIVERY = LetterKind


@pytest.fixture
def many(mongo_harness: MongoHarness) -> MongoHarness:
    """A tenant with many letters of each kind, beside live and done rows and other tenants' letters."""
    now = mongo_harness.now() - timedelta(hours=1)
    rows: list[dict[str, Any]] = []
    letters: list[dict[str, Any]] = []
    for number in range(ROWS):
        at = now + timedelta(seconds=number // AT_ONCE)
        row = {
            "_id": f"{ACME}|e{number:06d}|s{number % 7}",
            "tenant_id": ACME,
            "state": ("failed", "failed", "pending", "done")[number % 4],
            "kind": "dead_event" if number % 10 == 0 else "launch",
            "sub_id": f"s{number % 7}",
            "bot_id": f"b{number % 3}",
            "error_class": f"Error{number % 5}",
            "not_before": at,
            "updated_at": at,
            "done_at": at,
        }
        rows.append(row)
        letters.append(
            {
                "_id": f"{ACME}|c{number % 3}|d{number:06d}",
                "tenant_id": ACME,
                "consumer_id": f"c{number % 3}",
                "event_id": f"d{number:06d}",
                "state": ("unresolved", "resolved", "replaying")[number % 3 if number % 2 else 0],
                "failure_class": f"Error{number % 5}",
                "parked_at": at,
            }
        )
    for tenant in range(TENANTS):
        name = f"t{tenant:02d}"
        rows += [{**row, "_id": f"{name}{row['_id']}", "tenant_id": name} for row in rows[:AT_ONCE]]
    mongo_harness.database["trigger_effects"].insert_many(rows, ordered=False)
    mongo_harness.database["lifecycle_dead_letters"].insert_many(letters, ordered=False)
    return mongo_harness


FILTERS = {
    "all": DeadFilter(),
    "effects": DeadFilter(kinds=frozenset({EFFECT})),
    "events": DeadFilter(kinds=frozenset({EVENT})),
    "bot": DeadFilter(bot_id="b1"),
    "subscription": DeadFilter(sub_id="s3"),
    "consumer": DeadFilter(consumer_id="c0"),
    "error class": DeadFilter(error_class="Error2"),
    "all terms": DeadFilter(kinds=frozenset({EFFECT}), bot_id="b1", sub_id="s3", error_class="Error2"),
}


def both_ways(asked: DeadFilter, since: datetime) -> tuple[DeadFilter, DeadFilter]:
    return asked, replace(asked, since=since)


@pytest.mark.promise("O01")
@pytest.mark.parametrize("port", ["effects", "consumers"])
def test_a_page_reads_the_dead_letters_that_it_returns_and_no_other(many: MongoHarness, port: str) -> None:
    dead = many.acme.part(PORTS[port]).dead
    time = "updated_at" if port == "effects" else "parked_at"
    middle = many.now() - timedelta(hours=1) + timedelta(seconds=15)
    pages = 0
    for asked in [one for terms in FILTERS.values() for one in both_ways(terms, middle)]:
        after: LetterPosition | None = None
        for _ in range(3):
            page = dead(asked, after=after, limit=30)
            if not page:
                break
            pages += 1
            read = examined(many, lambda asked=asked, after=after: dead(asked, after=after, limit=30))
            assert sum(one["docsExamined"] for one in read) == len(page), asked
            assert {one["planSummary"].partition(" ")[0] for one in read} == {"IXSCAN"}
            after = LetterPosition(parked_at=page[-1][time], key=page[-1]["_id"])
    assert pages >= 15


@pytest.mark.promise("O01")
def test_counting_reads_no_dead_letter(many: MongoHarness) -> None:
    for asked in FILTERS.values():
        calls: list[Callable[[], object]] = []
        if asked.asks_for(EFFECT) or asked.asks_for(EVENT):
            calls.append(lambda asked=asked: many.acme.part(MongoAdministeredEffects).dead_counts(asked))
        if asked.asks_for(DELIVERY):
            calls.append(lambda asked=asked: as_observed(many.acme).consumers.dead_counts(asked))
        for call in calls:
            assert {one["docsExamined"] for one in examined(many, call)} == {0}, asked


@pytest.mark.promise("O01")
def test_no_command_looks_through_all_dead_letters_for_few(many: MongoHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would end at its time-out where there are a million, and so would each repeat."""
    monkeypatch.setattr(dead_pages, "STRETCH", 50)
    asked = DeadFilter(bot_id="b1", sub_id="s3", error_class="None")
    for call in (
        lambda: many.acme.part(MongoAdministeredEffects).dead(asked),
        lambda: many.acme.part(MongoAdministeredEffects).dead_counts(asked),
    ):
        read = examined(many, call)
        assert len(read) > 10
        assert max(one["keysExamined"] for one in read) <= 2 * 50


@pytest.mark.promise("O01")
def test_the_tenants_with_dead_letters_cost_a_key_each(many: MongoHarness) -> None:
    maintenance = as_observed(many.store).maintenance
    assert len(maintenance.dead_tenants("", 100)) == TENANTS + 1
    found: list[dict[str, Any]] = []
    with profiled(many.database, found):
        maintenance.dead_tenants("", 100)
    read = [one for one in found if one.get("planSummary")]
    assert [one["planSummary"].partition(" ")[0] for one in read] == ["DISTINCT_SCAN"] * 2
    assert sum(one["docsExamined"] for one in read) == 0
    assert sum(one["keysExamined"] for one in read) <= 3 * (TENANTS + 3)


@pytest.mark.promise("O01")
@pytest.mark.parametrize("call", ["replay", "discard"])
def test_settling_reads_the_effects_that_it_settles(many: MongoHarness, call: str) -> None:
    keys = [
        row["_id"]
        for row in many.acme.part(MongoAdministeredEffects).dead(DeadFilter(kinds=frozenset({EFFECT})), limit=100)
    ]
    found: list[dict[str, Any]] = []
    with profiled(many.database, found), many.acme.transactions.begin() as transaction:
        assert len(getattr(many.acme.part(MongoAdministeredEffects), call)(transaction, keys, SAID)) == 100
        transaction.commit()
    read = [one for one in found if one.get("planSummary")]
    assert {one["planSummary"] for one in read} <= {"IXSCAN { _id: 1 }", "IDHACK"}
    on_rows = [one["docsExamined"] for one in read if one["ns"].endswith("trigger_effects")]
    assert on_rows == [100, 100], "once to find them, once to write them"
