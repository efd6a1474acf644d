"""Pages, counts and histories of rows, on both stores: their order, their places, and what each holds."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.model import states as lifecycle
from outbox_core.engine.model.states import State
from outbox_core.errors import InvalidInputError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.listing import list_effects
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.effects.reading import MAX_SCANNED
from tests.harness.examples import (
    append,
    by_edge,
    claim,
    dead_event,
    done,
    ids_of,
    materialize,
    new_effect,
    run_record,
    settle_claim,
    subscription,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.tasks.store.effects.reading import EffectPage
    from tests.harness.base import Harness

LEASE = timedelta(seconds=60)


def paged(page: Callable[[str], EffectPage]) -> list[str]:
    """Return the ids of all pages, one after the other."""
    found: list[str] = []
    after = ""
    for _ in range(1_000):
        read = page(after)
        found += [row["_id"] for row in read.rows]
        after = read.next_after
        if not after:
            return found
    raise AssertionError("there is no end of pages")


def ids(rows: Sequence[str], sub: str = "sub") -> list[str]:
    return [f"acme|{one}|{sub}" for one in rows]


class TestPagesOfAState:
    def test_unfinished_effects_are_listed_by_due_time_and_then_by_creation(self, harness: Harness) -> None:
        now = harness.now()
        materialize(harness.acme, 3, now=now, first=7)
        materialize(harness.acme, 4, now=now - timedelta(seconds=1))
        expected = ids(["e1", "e2", "e3", "e4", "e7", "e8", "e9"])
        for limit in (1, 2, 3, 7, 100):
            assert (
                paged(
                    lambda after, n=limit: harness.acme.part(MongoAdministeredEffects).page(
                        "pending", after=after, limit=n
                    )
                )
                == expected
            )
        assert harness.acme.part(MongoAdministeredEffects).page("claimed").rows == []
        held = ids_of(claim(harness.acme, 2, LEASE))
        assert (
            paged(lambda after: harness.acme.part(MongoAdministeredEffects).page("claimed", after=after, limit=1))
            == held
        )
        assert (
            paged(lambda after: harness.acme.part(MongoAdministeredEffects).page("pending", after=after, limit=2))
            == expected[2:]
        )

    def test_done_and_failed_effects_come_newest_first(self, harness: Harness) -> None:
        store = harness.acme
        materialize(store, 6, now=harness.now())
        for edge in (lifecycle.DONE, lifecycle.FAIL, lifecycle.DROP, lifecycle.FAIL, lifecycle.DONE, lifecycle.FAIL):
            held = claim(store, 1, LEASE)
            settle_claim(store.effects, held, {ids_of(held)[0]: by_edge(edge)})
            harness.advance(timedelta(seconds=1))
        for limit in (1, 2, 3, 4):
            found = paged(
                lambda after, n=limit: store.part(MongoAdministeredEffects).page("done", after=after, limit=n)
            )
            assert found == ids(["e5", "e3", "e1"])
            found = paged(
                lambda after, n=limit: store.part(MongoAdministeredEffects).page("failed", after=after, limit=n)
            )
            assert found == ids(["e6", "e4", "e2"])

    def test_of_effects_that_were_done_together_each_is_on_one_page(self, harness: Harness) -> None:
        store = harness.acme
        for _ in range(3):
            held = claim(store, len(materialize(store, 9, now=harness.now())), LEASE)
            settle_claim(store.effects, held, dict.fromkeys(ids_of(held), done()))
        materialize(store, 9, now=harness.now(), first=20)
        held = claim(store, 9, LEASE)
        settle_claim(store.effects, held, dict.fromkeys(ids_of(held), by_edge(lifecycle.DROP)))
        for limit in (1, 4, 5, 17):
            found = paged(
                lambda after, n=limit: store.part(MongoAdministeredEffects).page("done", after=after, limit=n)
            )
            assert len(found) == len(set(found)) == 18
            assert set(found[:9]) == set(ids_of(held))

    def test_paused_effects_come_subscription_by_subscription_the_longest_due_first(self, harness: Harness) -> None:
        store, now = harness.acme, harness.now()
        rows = [
            new_effect(number, sub, paused=True, attributes=new_effect().attributes)
            for number, sub in ((1, "b"), (2, "a"), (3, "b"), (4, "a"), (5, "c"))
        ]
        store.effects.materialize(rows[2:], now - timedelta(seconds=1))
        store.effects.materialize(rows[:2], now)
        expected = ["acme|e4|a", "acme|e2|a", "acme|e3|b", "acme|e1|b", "acme|e5|c"]
        for limit in (1, 2, 3, 5):
            found = paged(
                lambda after, n=limit: store.part(MongoAdministeredEffects).page("paused", after=after, limit=n)
            )
            assert found == expected
            found = paged(
                lambda after, n=limit: store.part(MongoAdministeredEffects).page(
                    "paused", sub_id="b", after=after, limit=n
                )
            )
            assert found == expected[2:4]

    @pytest.mark.parametrize("state", [State.PENDING, State.FAILED, State.DONE])
    def test_a_page_can_be_limited_to_one_subscription(self, harness: Harness, state: State) -> None:
        store = harness.acme
        for first in range(1, 30, 3):
            materialize(store, 2, now=harness.now(), first=first)
            materialize(store, 1, now=harness.now(), first=first + 2, sub_id="rare")
        if state is not State.PENDING:
            held = claim(store, 200, LEASE)
            edge = lifecycle.FAIL if state is State.FAILED else lifecycle.DONE
            settle_claim(store.effects, held, dict.fromkeys(ids_of(held), by_edge(edge)))
        for limit in (1, 3, 100):
            found = paged(
                lambda after, n=limit: store.part(MongoAdministeredEffects).page(
                    state, sub_id="rare", after=after, limit=n
                )
            )
            assert sorted(found) == sorted(ids([f"e{number}" for number in range(3, 31, 3)], "rare"))
        assert store.part(MongoAdministeredEffects).page(state, sub_id="none").rows == []

    def test_a_page_looks_at_a_bounded_number_of_effects_and_says_where_it_ended(self, harness: Harness) -> None:
        store = harness.acme
        materialize(store, MAX_SCANNED + 20, now=harness.now())
        materialize(store, 1, now=harness.now(), first=9_999, sub_id="rare")
        first = store.part(MongoAdministeredEffects).page("pending", sub_id="rare", limit=5)
        assert (first.rows, first.looked) == ([], MAX_SCANNED)
        rest = store.part(MongoAdministeredEffects).page("pending", sub_id="rare", after=first.next_after, limit=5)
        assert ([row["_id"] for row in rest.rows], rest.next_after, rest.looked) == (["acme|e9999|rare"], "", 21)
        whole = list_effects(store, state="pending", sub_id="rare", limit=5)
        assert [row["_id"] for row in whole.rows] == ["acme|e9999|rare"]

    def test_an_effect_whose_time_is_invalid_is_left_out(self, harness: Harness) -> None:
        materialize(harness.acme, 3, now=harness.now())
        harness.change("trigger_effects", "acme|e2|sub", not_before="soon")
        assert paged(
            lambda after: harness.acme.part(MongoAdministeredEffects).page("pending", after=after, limit=1)
        ) == ids(["e1", "e3"])

    @pytest.mark.promise("O06")
    @pytest.mark.parametrize(
        "after",
        ["acme|e1|sub", "done@1.2", "pending@1", "pending@1.x", "pending@1.1@", "pending@999999999999999999.1", "@1.1"],
    )
    def test_an_invalid_page_position_is_refused(self, harness: Harness, after: str) -> None:
        with pytest.raises(InvalidInputError, match="after: "):
            harness.acme.part(MongoAdministeredEffects).page("pending", after=after)

    @pytest.mark.promise("O06")
    def test_a_position_among_the_effects_of_another_subscription_is_refused(self, harness: Harness) -> None:
        with pytest.raises(InvalidInputError, match="cursor for subscription first"):
            harness.acme.part(MongoAdministeredEffects).page("paused", sub_id="second", after="paused@1.1@first")
        assert (
            harness.acme.part(MongoAdministeredEffects).page("paused", sub_id="first", after="paused@1.1@first").rows
            == []
        )


class TestAllEffects:
    def test_the_newest_events_effects_come_first_page_by_page(self, harness: Harness) -> None:
        store = harness.acme
        append(store, *(f"e{number}" for number in range(1, 13)))
        store.part(MongoEventLog).allocate(3)
        store.part(MongoEventLog).fill([14])
        materialize(store, 12, now=harness.now())
        materialize(store, 12, now=harness.now(), sub_id="zub")
        store.effects.materialize([dead_event("acme|e7")], harness.now())
        expected = [f"acme|e{seq}|{sub}" for seq in range(12, 0, -1) for sub in ("sub", "zub")]
        expected.insert(expected.index("acme|e7|sub"), "acme|#event|acme|e7")
        for limit in (1, 2, 3, 5, 24, 100):
            assert paged(lambda after, n=limit: list_effects(store, after=after, limit=n)) == expected
            found = paged(lambda after, n=limit: list_effects(store, sub_id="zub", after=after, limit=n))
            assert found == [one for one in expected if one.endswith("zub")]

    def test_an_event_that_does_not_decode_shows_its_dead_letter_and_its_former_effects(self, harness: Harness) -> None:
        store = harness.acme
        append(store, "e1", "e2")
        materialize(store, 1, now=harness.now())
        harness.change("board_events", "acme|e1", type=7)
        harness.put_raw("board_events", {**harness.raw("board_events", _id="acme|e2")[0], "type": 7})
        store.effects.materialize([dead_event("acme|e1"), dead_event("acme|e2")], harness.now())
        assert paged(lambda after: list_effects(store, after=after, limit=1)) == [
            "acme|#event|acme|e2",
            "acme|#event|acme|e1",
            "acme|e1|sub",
        ]

    def test_a_position_of_another_list_is_refused(self, harness: Harness) -> None:
        with pytest.raises(InvalidInputError, match="for the list 'pending', not 'events'"):
            list_effects(harness.acme, after="pending@1.1")
        assert list_effects(harness.acme, after="events@999999999999999999.7").rows == []


def test_counts_are_by_state_and_outcome(harness: Harness) -> None:
    store = harness.acme
    materialize(store, 6, now=harness.now())
    store.effects.materialize([new_effect(7, paused=True), dead_event()], harness.now())
    for edge in (lifecycle.DONE, lifecycle.DONE, lifecycle.DROP, lifecycle.FAIL):
        held = claim(store, 1, LEASE)
        settle_claim(store.effects, held, {ids_of(held)[0]: by_edge(edge)})
    claim(store, 1, LEASE)
    assert dict(store.part(MongoAdministeredEffects).counts()) == {
        "pending": 1,
        "claimed": 1,
        "paused": 1,
        "failed": 2,
        "done:delivered": 2,
        "done:subscription_disabled": 1,
    }
    harness.change("trigger_effects", "acme|e6|sub", state="adrift")
    assert "adrift" not in store.part(MongoAdministeredEffects).counts()
    assert store.part(MongoAdministeredEffects).counts().get("pending", 0) == 0
    assert dict(harness.other.part(MongoAdministeredEffects).counts()) == {}


@pytest.mark.promise("O02")
def test_a_history_is_every_effect_of_an_event_with_its_run(harness: Harness) -> None:
    store = harness.acme
    materialize(store, 2, now=harness.now())
    materialize(store, 1, now=harness.now(), first=10)
    materialize(store, 1, now=harness.now(), sub_id="zub")
    store.effects.materialize([dead_event("acme|e1"), dead_event("odd")], harness.now())
    held = claim(store, 1, LEASE)
    settle_claim(store.effects, held, {"acme|e1|sub": done(run_record(harness.now(), result={"n": 1}))})
    found = store.part(MongoAdministeredEffects).history_of(["e1"])
    assert [row["_id"] for row in found] == ["acme|#event|acme|e1", "acme|e1|sub", "acme|e1|zub"]
    assert {key: run["result"] for key, run in store.part(MongoAdministeredEffects).runs_of(["e1", "e10"]).items()} == {
        "acme|e1|sub": {"n": 1}
    }
    harness.remove_raw("trigger_effects", "acme|e1|sub")
    assert list(store.part(MongoAdministeredEffects).runs_of(["e1"])) == ["acme|e1|sub"]
    assert [row["_id"] for row in store.part(MongoAdministeredEffects).history_of(["e10", "e2"])] == [
        "acme|e10|sub",
        "acme|e2|sub",
    ]
    assert [row["_id"] for row in store.part(MongoAdministeredEffects).history_of([], ["odd"])] == ["acme|#event|odd"]
    assert store.part(MongoAdministeredEffects).history_of([]) == []
    assert store.part(MongoAdministeredEffects).history_of(["none"], ["none"]) == []
    assert (store.part(MongoAdministeredEffects).runs_of([]), store.part(MongoAdministeredEffects).runs_of(["e2"])) == (
        {},
        {},
    )
    many = [f"e{number}" for number in range(250)]
    assert len(store.part(MongoAdministeredEffects).history_of(many)) == 4


def test_effects_by_their_ids(harness: Harness) -> None:
    materialize(harness.acme, 2, now=harness.now())
    found = harness.acme.part(MongoAdministeredEffects).rows(["acme|e2|sub", "acme|none|sub"])
    assert list(found) == ["acme|e2|sub"]
    assert found["acme|e2|sub"] == harness.row("acme|e2|sub")
    assert harness.acme.part(MongoAdministeredEffects).rows([]) == {}


def test_runs_by_their_ids_whether_or_not_the_effect_is_there(harness: Harness) -> None:
    materialize(harness.acme, 2, now=harness.now())
    held = claim(harness.acme, 1, LEASE)
    settle_claim(harness.acme.effects, held, {"acme|e1|sub": done(run_record(harness.now(), result="r"))})
    harness.advance(timedelta(days=8))
    harness.expire_now()
    found = harness.acme.part(MongoAdministeredEffects).runs(["acme|e1|sub", "acme|e2|sub"])
    assert {key: run["result"] for key, run in found.items()} == {"acme|e1|sub": "r"}
    assert "acme|e1|sub" not in harness.acme.part(MongoAdministeredEffects).rows(["acme|e1|sub"])


class TestTheLogBackwards:
    def test_the_log_is_read_newest_first(self, harness: Harness) -> None:
        log = harness.acme.part(MongoEventLog)
        append(harness.acme, "e1", "e2", data={"a": 1})
        log.fill([log.allocate(1).first_seq])
        assert [entry.seq for entry in log.read_before(4, 10)] == [3, 2, 1]
        assert [entry.seq for entry in log.read_before(3, 1)] == [2]
        assert log.read_before(1, 10) == []
        assert [entry.data for entry in log.read_before(3, 1)] == [{"a": 1}]
        assert [entry.data for entry in log.read_before(3, 1, bare=True)] == [{}]

    @pytest.mark.promise("O02")
    def test_a_cards_own_board_events(self, harness: Harness) -> None:
        store = harness.acme
        for number in range(1, 8):
            append(store, f"e{number}", source="forge" if number == 4 else "board", subject=f"c{number % 2}")
        assert [entry.seq for entry in store.part(MongoEventLog).of_card("c1")] == [7, 5, 3, 1]
        assert [entry.seq for entry in store.part(MongoEventLog).of_card("c0", before=6, limit=9)] == [2]
        assert [entry.seq for entry in store.part(MongoEventLog).of_card("c1", before=7, limit=2)] == [5, 3]
        assert store.part(MongoEventLog).of_card("none") == []
        harness.change("board_events", "acme|e5", type=7)
        assert [entry.seq for entry in store.part(MongoEventLog).of_card("c1")] == [7, 5, 3, 1]


def test_a_subscriptions_name_is_no_pattern(harness: Harness) -> None:
    """Ids hold dots, which an expression would take for any character."""
    store = harness.acme
    store.part(MongoSubscriptions).add(subscription("a.b"))
    append(store, "e.1", "ex1")
    store.effects.materialize(
        [new_effect(1, "a.b", event_id="e.1"), new_effect(2, "a.b", event_id="ex1")], harness.now()
    )
    assert [row["_id"] for row in store.part(MongoAdministeredEffects).history_of(["e.1"])] == ["acme|e.1|a.b"]
