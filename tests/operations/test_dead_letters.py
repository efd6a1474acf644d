"""Dead letters of every kind are listed as one, and replayed or discarded, each once, at a pace (O01)."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.boards.store.boards import MongoCards
from outbox_core.common.ids import join_key
from outbox_core.engine.model.dead_letters import (
    DeadFilter,
    LetterGroup,
    LetterKind,
    SettleReport,
    Settling,
    delivery_letter_id,
)
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.run.slice import run_slice
from outbox_core.errors import (
    DefinitiveError,
    InvalidInputError,
    LetterNotFoundError,
    TransientError,
    UnstorableRowError,
)
from outbox_core.observers.cards import Card
from outbox_core.observers.poll import observe_lifecycle
from outbox_core.operations.dead_letters import (
    DeadLetters,
    dead_filter,
    list_dead_letters,
    settle_dead_letters,
    settle_letters,
    whole_letter,
)
from outbox_core.operations.replay import RateLimiter, rematch_event
from outbox_core.outbox import Outbox
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import subscription
from tests.harness.faults import Fault, FaultyStore, When, transient_at, with_calls
from tests.harness.lifecycle import parked
from tests.harness.surroundings import as_observed
from tests.harness.twin import TwinHarness
from tests.simulation.audited import OVERSIZED
from tests.simulation.observing import Cache, observer, poll_to_rest, watched
from tests.simulation.play import append, drain_whole, rows_of, run_whole, until_all_settled

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.store.store import Tenant
    from outbox_core.subscriptions.bots import Run
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Harness


SAID = OperatorRequest(by="ann", why="mended", operation="op-1")
OTHER = OperatorRequest(by="bob", why="as well", operation="op-2")
FOREVER = DeadFilter(until=datetime(9999, 1, 1, tzinfo=UTC))
REPLAY, DISCARD = Settling
EFFECT, EVENT, DELIVERY = LetterKind
BROKEN = "acme|#event|acme|broken"


class Machine:
    """A bot that fails while it is broken."""

    def __init__(self) -> None:
        self.broken = True
        self.ran: Counter[str] = Counter()

    def __call__(self, run: Run) -> None:
        if self.broken:
            raise DefinitiveError(f"no luck with {run.event.event_id}")
        self.ran[run.event.event_id] += 1


def failed(harness: Harness, count: int, **limits: Any) -> tuple[Runtime, Machine]:
    """Leave a dead letter of a launch for each of so many events."""
    machine = Machine()
    runtime = harness.runtime({"bot": machine}, **limits)
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, *(f"e{number}" for number in range(1, count + 1)))
    drain_whole(harness.acme, runtime)
    run_whole(harness.acme, runtime)
    assert harness.acme.part(MongoAdministeredEffects).counts() == {"failed": count}
    harness.hints.sent.clear()
    return runtime, machine


def settle(
    harness: Harness,
    runtime: Runtime,
    settling: Settling = REPLAY,
    *,
    asked: DeadFilter = FOREVER,
    said: OperatorRequest = SAID,
    store: Tenant | None = None,
    rate: int = 10_000,
    tell: Any = None,
) -> SettleReport:
    return settle_dead_letters(
        as_observed(store or harness.acme),
        runtime,
        settling,
        said,
        asked,
        limiter=RateLimiter(runtime, rate),
        progress=tell,
    )


def later(harness: Harness) -> None:
    """Let a moment pass; the server's time does so by itself."""
    if isinstance(harness, TwinHarness):
        harness.advance(timedelta(seconds=1))


def from_now(harness: Harness) -> DeadFilter:
    return DeadFilter(until=harness.now() + timedelta(milliseconds=1))


def gave_up(harness: Harness, runtime: Runtime, count: int) -> list[str]:
    """Have a consumer that gave up the deletions of so many cards; return the events' ids, in their order."""
    cards = watched(harness.acme, runtime, count)
    poll_to_rest(harness, harness.acme, runtime, observer(Cache(*cards)))
    harness.hints.sent.clear()
    return [letter.event_id for letter in as_observed(harness.acme).consumers.letters()]


def edges(row: Any) -> list[str]:
    return [entry["edge"] for entry in row["history"]]


@pytest.mark.promise("O01")
def test_a_replay_runs_each_dead_letter_again_with_a_fresh_attempt_budget_at_once(harness: Harness) -> None:
    runtime, machine = failed(harness, 3)
    machine.broken = False
    report = settle(harness, runtime)
    assert (report.settled, report.taken, report.failed, report.ended) == (3, 0, 0, True)
    assert [lane for lane, _tenant, _token in harness.hints.sent] == ["slice"], "it does not wait for a sweep"
    run_whole(harness.acme, runtime)
    assert machine.ran == {"e1": 1, "e2": 1, "e3": 1}
    assert {row["attempts"] for row in harness.raw("trigger_effects")} == {0}
    assert {tuple(edges(row)) for row in harness.raw("trigger_effects")} == {("fail", "replay")}
    assert Counter(row["subject"] for row in harness.raw("run_audit")) == Counter(
        f"acme|e{number}|s" for number in (1, 2, 3)
    )
    assert settle(harness, runtime) == SettleReport()


@pytest.mark.promise("O01")
def test_a_dead_letter_that_fails_again_meanwhile_is_not_replayed_twice_by_one_command(harness: Harness) -> None:
    """Its bot runs between two pages, and parks it again."""
    runtime, _ = failed(harness, 5)
    runs: list[int] = []

    def tell(report: SettleReport) -> None:
        later(harness)
        run_whole(harness.acme, runtime)
        runs.append(report.settled)

    report = settle(harness, runtime, asked=from_now(harness), rate=2, tell=tell)
    assert (report.settled, runs) == (5, [2, 4, 5])
    assert len(harness.raw("run_audit")) == 5
    assert {tuple(edges(row)) for row in harness.raw("trigger_effects")} == {("fail", "replay", "fail")}
    assert settle(harness, runtime, said=OTHER).settled == 5


@pytest.mark.promise("O01")
def test_dead_letters_created_after_the_command_began_are_left_alone(harness: Harness) -> None:
    runtime, _ = failed(harness, 3)
    moments = sorted(row["updated_at"] for row in harness.raw("trigger_effects"))
    harness.change("trigger_effects", "acme|e2|s", updated_at=moments[-1] + timedelta(seconds=5))
    asked = DeadFilter(until=moments[-1] + timedelta(seconds=5))
    assert settle(harness, runtime, DISCARD, asked=asked).settled == 2
    assert harness.row("acme|e2|s")["state"] == "failed"
    assert harness.hints.sent == [], "what is discarded is not due"


@pytest.mark.promise("O01")
def test_dead_letters_are_settled_no_faster_than_the_rate_in_pages(harness: Harness) -> None:
    runtime, _ = failed(harness, 25)
    told: list[tuple[int, float]] = []
    began = runtime.clock.monotonic()
    settle(harness, runtime, rate=10, tell=lambda report: told.append((report.seen, runtime.clock.monotonic() - began)))
    assert [seen for seen, _ in told] == [10, 20, 25]
    before = [0, *(seen for seen, _ in told[:-1])]
    assert all(after >= seen / 10 for seen, (_, after) in zip(before, told, strict=True))


@pytest.mark.promise("O01")
def test_a_stopped_command_finishes_its_page_and_a_repeat_continues(harness: Harness) -> None:
    runtime, _ = failed(harness, 7)
    told: list[SettleReport] = []
    halted = replace(runtime, stopping=lambda: len(told) == 2)
    first = settle(harness, halted, DISCARD, rate=2, tell=told.append)
    assert (first.settled, first.ended) == (4, False)
    second = settle(harness, runtime, DISCARD, said=OTHER)
    assert (second.settled, second.ended) == (3, True)
    assert Counter(row["by"] for row in harness.raw("run_audit")) == {"ann": 4, "bob": 3}


@pytest.mark.promise("O01")
@pytest.mark.parametrize("settling", list(Settling))
def test_of_two_operators_at_once_each_dead_letter_is_settled_by_one(harness: Harness, settling: Settling) -> None:
    """The second one settles two of them after the first has read its page."""
    runtime, _ = failed(harness, 4)
    seconds: list[SettleReport] = []

    def dead(*given: Any, **named: Any) -> object:
        page = harness.acme.part(MongoAdministeredEffects).dead(*given, **named)
        if not seconds:
            theirs = [whole_letter(as_observed(harness.store), f"acme|e{number}|s").letter for number in (2, 3)]
            seconds.append(
                settle_dead_letters(
                    as_observed(harness.acme), runtime, settling, OTHER, theirs, limiter=RateLimiter(runtime, 50)
                )
            )
        return page

    first = settle(harness, runtime, settling, store=with_calls(harness.acme, "effects", dead=dead))
    assert (first.settled, first.taken, seconds[0].settled) == (2, 2, 2)
    by = {row["subject"]: row["by"] for row in harness.raw("run_audit")}
    assert by == {"acme|e1|s": "ann", "acme|e2|s": "bob", "acme|e3|s": "bob", "acme|e4|s": "ann"}
    assert {len(edges(row)) for row in harness.raw("trigger_effects")} == {2}


@pytest.mark.promise("O01")
@pytest.mark.parametrize("settling", list(Settling))
def test_a_dead_letter_that_is_replayed_and_fails_again_after_being_listed_is_left_alone(
    harness: Harness, settling: Settling
) -> None:
    """Between a page's listing and its turn the other's replay runs: what failed then is a letter that nobody saw."""
    runtime, _ = failed(harness, 4)
    gave_up(harness, runtime, 1)
    theirs: list[SettleReport] = []

    def dead(*given: Any, **named: Any) -> object:
        page = as_observed(harness.acme).consumers.dead(*given, **named)
        if not theirs:
            later(harness)
            theirs.append(settle(harness, runtime, said=OTHER))
            later(harness)
            run_whole(harness.acme, runtime)
            assert observe_lifecycle(as_observed(harness.acme), runtime, observer(Cache("c1"))).failed == 1
        return page

    asked, store = from_now(harness), with_calls(harness.acme, "consumers", dead=dead)
    first = settle(harness, runtime, settling, asked=asked, store=store, rate=5)
    assert (first.settled, first.taken, theirs[0].settled) == (0, 5, 5)
    assert {row["by"] for row in harness.raw("run_audit", code="dead-letter:replayed")} == {"bob"}
    assert {tuple(edges(row)) for row in harness.raw("trigger_effects")} == {("fail", "replay", "fail")}
    assert [letter.state for letter in as_observed(harness.acme).consumers.letters()] == ["unresolved"]


@pytest.mark.promise("O01")
def test_the_rate_applies_to_the_whole_command_and_does_not_catch_up_after_a_delay() -> None:
    harness = TwinHarness()
    runtime = harness.runtime()
    for tenant in (harness.acme, harness.other):
        parked(tenant, 2)
    every, began = DeadLetters(as_observed(harness.store), runtime, None, dead_filter()), runtime.clock.monotonic()
    moments: list[float] = []

    def tell(report: SettleReport) -> None:
        moments.append(runtime.clock.monotonic() - began)
        if report.seen == 1:
            harness.advance(timedelta(seconds=30))

    assert every.discard(by="ann", why="late", rate=1, progress=tell).settled == 4
    assert moments == pytest.approx([0, 30, 31, 32], abs=0.1)


@pytest.mark.promise("O01")
def test_paging_ends_with_a_time_more_precise_than_stored_times(harness: Harness) -> None:
    runtime, _ = failed(harness, 3)
    moment = harness.now().replace(microsecond=432_000)
    for number in (1, 2, 3):
        harness.change("trigger_effects", f"acme|e{number}|s", updated_at=moment)
    asked = dead_filter(since=moment + timedelta(microseconds=500))
    letters = DeadLetters(as_observed(harness.store), runtime, ACME, asked)
    first = letters.page(limit=2)
    assert [one.event_id for one in first.letters] == ["e1", "e2"]
    assert [one.event_id for one in letters.page(limit=2, after=first.next_after).letters] == ["e3"]


@pytest.mark.promise("O01")
def test_a_future_end_time_replays_no_dead_letter_twice(harness: Harness) -> None:
    runtime, _ = failed(harness, 3)
    letters = DeadLetters(
        as_observed(harness.store), runtime, ACME, dead_filter(until=datetime(2100, 1, 1, tzinfo=UTC))
    )

    def fails_again(_report: SettleReport) -> None:
        later(harness)
        run_whole(harness.acme, runtime)

    assert letters.replay(by="ann", why="mended", rate=1, progress=fails_again).seen == 3


@pytest.mark.promise("O01")
def test_a_retrying_effect_is_not_a_dead_letter(harness: Harness) -> None:
    def bot(_run: Run) -> None:
        raise ValueError("not yet")

    runtime = harness.runtime({"bot": bot})
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, "e1")
    drain_whole(harness.acme, runtime)
    run_slice(harness.acme, runtime)
    assert edges(harness.row("acme|e1|s")) == ["retry"]
    with pytest.raises(LetterNotFoundError, match="never was a dead letter"):
        whole_letter(as_observed(harness.store), "acme|e1|s")


@pytest.mark.promise("O01")
@pytest.mark.parametrize("call", ["effects.dead", "consumers.dead", "effects.replay", "transaction.commit"])
@pytest.mark.parametrize("when", list(When))
def test_an_answer_that_is_lost_settles_nothing_twice_and_loses_nothing(
    harness: Harness, call: str, when: When
) -> None:
    runtime, _ = failed(harness, 3)
    faulty = FaultyStore(harness.store, transient_at(call, when, times=2))
    report = settle(harness, runtime, store=faulty.tenant(ACME), rate=2)
    assert faulty.struck
    assert (report.settled, report.taken, report.failed) == (3, 0, 0)
    assert len(harness.raw("run_audit")) == 3
    assert {tuple(edges(row)) for row in harness.raw("trigger_effects")} == {("fail", "replay")}


@pytest.mark.promise("O01")
def test_a_lasting_outage_ends_the_command_and_keeps_its_progress(harness: Harness) -> None:
    runtime, _ = failed(harness, 4)
    away = Fault("effects.replay", When.BEFORE, TransientError, times=1_000)
    reports: list[SettleReport] = []
    settle(harness, runtime, DISCARD, asked=replace(FOREVER, error_class="None"))
    faulty = FaultyStore(harness.store, away)
    with pytest.raises(TransientError):
        settle(harness, runtime, store=faulty.tenant(ACME), tell=reports.append)
    assert reports == []
    assert settle(harness, runtime, said=OTHER).settled == 4


@pytest.mark.promise("O01")
def test_a_refused_effect_does_not_block_the_rest_of_its_page(harness: Harness) -> None:
    runtime, _ = failed(harness, 3)

    def replay(transaction: Any, keys: Sequence[str], said: OperatorRequest, **more: Any) -> object:
        if "acme|e2|s" in keys:
            raise UnstorableRowError("it is too large")
        return harness.acme.part(MongoAdministeredEffects).replay(transaction, keys, said, **more)

    report = settle(harness, runtime, store=with_calls(harness.acme, "effects", replay=replay))
    assert (report.settled, report.failed, dict(report.failures)) == (2, 1, {"acme|e2|s": "it is too large"})
    assert harness.row("acme|e2|s")["state"] == "failed"


# --- dead events ---


def unreadable(harness: Harness, *event_ids: str, **more: Any) -> Runtime:
    """Leave a dead event among others that were drained."""
    runtime = harness.runtime({"bot": Machine()})
    add_subscription(harness.acme, subscription("s"))
    add_subscription(harness.acme, subscription("t", types=("thing",)))
    append(harness.acme, runtime, "a", *event_ids, "z", **more)
    for event_id in event_ids:
        harness.change("board_events", join_key(ACME, event_id), type=17)
    drain_whole(harness.acme, runtime)
    return runtime


@pytest.mark.promise("O01", "E15")
def test_a_dead_event_that_can_be_read_again_gets_effects_for_its_current_matches(harness: Harness) -> None:
    runtime = unreadable(harness, "broken")
    harness.change("board_events", join_key(ACME, "broken"), type="thing")
    harness.hints.sent.clear()
    report = settle(harness, runtime)
    assert (report.settled, report.rows, report.failed) == (1, 2, 0)
    rows = rows_of(harness, ACME)
    assert {"broken|s", "broken|t"} < rows.keys()
    assert {(rows[key]["state"], rows[key]["claims"]) for key in ("broken|s", "broken|t")} == {("pending", 1)}
    letter = rows["#event|acme|broken"]
    assert (letter["state"], letter["outcome"], edges(letter)) == ("done", "rematched", ["rematch"])
    (told,) = harness.raw("run_audit")
    assert (told["code"], told["subject"], told["detail"]["rows"]) == ("dead-letter:rematched", BROKEN, 2)
    assert [lane for lane, _tenant, _token in harness.hints.sent] == ["slice"]


@pytest.mark.promise("O01")
def test_a_dead_event_that_still_cannot_be_read_says_so_and_stays(harness: Harness) -> None:
    runtime = unreadable(harness, "broken")
    before = harness.row(BROKEN)
    report = settle(harness, runtime)
    assert (report.settled, report.failed) == (0, 1)
    assert "still cannot be read" in report.failures[BROKEN]
    assert harness.row(BROKEN) == before
    assert harness.raw("run_audit") == []
    assert settle(harness, runtime, DISCARD).settled == 1
    assert harness.row(BROKEN)["outcome"] == "discarded"


@pytest.mark.promise("O01")
def test_an_event_that_fails_again_stays_and_its_healthy_neighbours_are_replayed(harness: Harness) -> None:
    runtime = unreadable(harness, "b1", "b2")
    for event_id, labels in (("b1", list(OVERSIZED)), ("b2", [])):
        harness.change("board_events", join_key(ACME, event_id), type="thing")
        (stored,) = harness.raw("board_events", event_id=event_id)
        harness.change("board_events", stored["_id"], snapshot={**stored["snapshot"], "labels": labels})
    report = settle(harness, runtime)
    assert (report.settled, report.failed) == (1, 1)
    assert "still fails" in report.failures["acme|#event|acme|b1"]
    assert harness.row("acme|#event|acme|b1")["state"] == "failed"
    assert harness.row("acme|b2|s")["state"] == "pending"


@pytest.mark.promise("O01")
def test_a_dead_event_whose_card_is_gone_creates_no_effect(harness: Harness) -> None:
    """As in a drain: the card must still stand."""
    store = harness.acme
    with store.transactions.begin() as transaction:
        store.part(MongoCards).put(
            Card(tenant_id=ACME, card_id="c1", state="todo", deleted_at=harness.now()), transaction
        )
        transaction.commit()
    runtime = unreadable(harness, "broken", source="board", subject="c1")
    harness.change("board_events", join_key(ACME, "broken"), type="thing")
    report = settle(harness, runtime)
    assert (report.settled, report.rows) == (1, 0)
    assert sorted(rows_of(harness, ACME)) == ["#event|acme|broken"]


@pytest.mark.promise("O01", "E37")
def test_a_launch_that_had_run_before_its_event_died_is_not_repeated(harness: Harness) -> None:
    machine = Machine()
    machine.broken = False
    runtime = harness.runtime({"bot": machine})
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, "broken")
    drain_whole(harness.acme, runtime)
    run_whole(harness.acme, runtime)
    cursor = harness.raw("trigger_cursors")[0]
    harness.remove_raw("trigger_effects", "acme|broken|s")
    harness.change("board_events", join_key(ACME, "broken"), type=17)
    harness.change("trigger_cursors", cursor["_id"], seq=0)
    harness.change("event_sequences", ACME, undrained=True)
    drain_whole(harness.acme, runtime)
    assert harness.row(BROKEN)["state"] == "failed"
    harness.change("board_events", join_key(ACME, "broken"), type="thing")
    assert settle(harness, runtime).rows == 1
    until_all_settled(harness, harness.acme, runtime)
    assert machine.ran == {"broken": 1}
    assert harness.row("acme|broken|s")["outcome"] == "delivered"


@pytest.mark.promise("O01")
def test_a_number_that_holds_another_event_now_is_not_matched_for_the_dead_one(harness: Harness) -> None:
    runtime = unreadable(harness, "broken")
    harness.change("trigger_effects", BROKEN, seq=1)
    report = settle(harness, runtime)
    assert report.failures[BROKEN] == "the log has no such event at sequence 1"
    assert harness.row(BROKEN)["state"] == "failed"


@pytest.mark.promise("O01")
@pytest.mark.parametrize("call", ["effects.materialize", "effects.rematched", "transaction.commit", "log.read_after"])
@pytest.mark.parametrize("when", list(When))
def test_an_response_lost_while_an_event_is_matched_again_loses_and_doubles_nothing(
    harness: Harness, call: str, when: When
) -> None:
    runtime = unreadable(harness, "broken")
    harness.change("board_events", join_key(ACME, "broken"), type="thing")
    faulty = FaultyStore(harness.store, transient_at(call, when))
    letter = whole_letter(as_observed(harness.store), BROKEN).letter
    became = rematch_event(faulty.tenant(ACME), runtime, letter, SAID)
    assert faulty.struck
    # A row whose making was never answered for is there, and counted by nobody.
    assert (became.settled, became.rows) == (True, 0 if (call, when) == ("effects.materialize", When.AFTER) else 2)
    assert {"broken|s", "broken|t"} < rows_of(harness, ACME).keys()
    assert len(harness.raw("run_audit")) == 1
    assert rematch_event(harness.acme, runtime, letter, OTHER).settled == 0
    assert len(harness.raw("run_audit")) == 1


# --- deliveries ---


@pytest.mark.promise("O01", "L11")
def test_a_delivery_is_a_dead_letter_like_any_other(harness: Harness) -> None:
    runtime, _ = failed(harness, 1)
    event_id, second = gave_up(harness, runtime, 2)
    page = list_dead_letters(as_observed(harness.acme), FOREVER)
    assert [letter.kind for letter in page.letters] == [EFFECT, DELIVERY, DELIVERY]
    letter = page.letters[1]
    assert (letter.consumer_id, letter.event_id, letter.error_class) == ("cache", event_id, "ValueError")
    assert letter.letter_id == delivery_letter_id(ACME, "cache", event_id)
    asked = replace(FOREVER, consumer_id="cache")
    assert settle(harness, runtime, asked=asked).settled == 2
    assert ("wake", ACME, None) in harness.hints.sent
    assert as_observed(harness.acme).consumers.letter("cache", event_id).state == "replaying"
    assert harness.row("acme|e1|s")["state"] == "failed"
    cache = Cache()
    poll_to_rest(harness, harness.acme, runtime, observer(cache))
    assert [one.event.event_id for one in cache.told] == [event_id, second]
    whole = whole_letter(as_observed(harness.store), letter.letter_id)
    assert (whole.dead, whole.state, whole.letter.replays) == (False, "resolved", 1)
    assert list_dead_letters(as_observed(harness.acme), asked).letters == []


@pytest.mark.promise("O01", "L11")
def test_a_delivery_that_fails_again_waits_for_the_next_command(harness: Harness) -> None:
    runtime, _ = failed(harness, 1)
    (event_id,) = gave_up(harness, runtime, 1)
    asked = from_now(harness)
    deliveries = replace(asked, kinds=frozenset({DELIVERY}))
    assert settle(harness, runtime, asked=deliveries).settled == 1
    later(harness)
    assert observe_lifecycle(as_observed(harness.acme), runtime, observer(Cache("c1"))).failed == 1
    assert as_observed(harness.acme).consumers.letter("cache", event_id).state == "unresolved"
    assert settle(harness, runtime, asked=asked, said=OTHER).settled == 1, "the effect alone"
    later(harness)
    assert settle(harness, runtime, asked=from_now(harness), said=OTHER).settled == 1


@pytest.mark.promise("O01")
def test_a_discarded_delivery_is_resolved_and_one_whose_consumer_is_gone_says_why(harness: Harness) -> None:
    runtime, _ = failed(harness, 1)
    _, (first, second) = parked(harness.acme, 2)
    asked = replace(FOREVER, kinds=frozenset({DELIVERY}))
    letters = list_dead_letters(as_observed(harness.acme), asked).letters
    assert (
        settle_dead_letters(
            as_observed(harness.acme), runtime, DISCARD, SAID, letters[:1], limiter=RateLimiter(runtime, 9)
        ).settled
        == 1
    )
    assert as_observed(harness.acme).consumers.letter("cache", first).settled_by == "ann"
    harness.remove_raw("lifecycle_consumer_cursors", "acme|cache")
    report = settle(harness, runtime, asked=asked)
    assert report.failures == {letters[1].letter_id: "tenant acme has no consumer 'cache'"}
    assert second in letters[1].letter_id
    assert settle(harness, runtime, DISCARD, asked=asked).settled == 1


# --- as an operator has them ---


@pytest.mark.promise("O01")
def test_dead_letters_of_all_kinds_and_tenants_come_in_pages_in_one_order(harness: Harness) -> None:
    runtime, _ = failed(harness, 3)
    parked(harness.acme, 3)
    parked(harness.other, 2)
    every = DeadLetters(as_observed(harness.store), runtime, None, dead_filter())
    whole = [letter.letter_id for letter in every]
    assert len(whole) == len(set(whole)) == 8
    assert [letter.tenant_id for letter in every] == ["acme"] * 6 + ["other"] * 2
    times = [letter.parked_at for letter in every if letter.tenant_id == ACME]
    assert times == sorted(times)
    for limit in (1, 2, 4, 9):
        walked: list[str] = []
        after = ""
        while True:
            page = every.page(after=after, limit=limit)
            walked += [letter.letter_id for letter in page.letters]
            after = page.next_after
            if not after:
                break
        assert walked == whole
    assert len(list(DeadLetters(as_observed(harness.store), runtime, "other", dead_filter()))) == 2
    with pytest.raises(InvalidInputError, match="not a valid pagination cursor"):
        every.page(after="acme@yesterday")
    counted = every.count()
    assert counted["other"] == {LetterGroup(kind=DELIVERY, name="cache", error_class="ConnectionRefusedError"): 2}
    assert counted["acme"][LetterGroup(kind=EFFECT, name="bot", error_class="DefinitiveError")] == 3
    assert sum(sum(groups.values()) for groups in counted.values()) == 8


@pytest.mark.promise("O01")
def test_a_dry_run_writes_nothing_and_says_how_many_and_the_replay_does_as_many(harness: Harness) -> None:
    runtime, _ = failed(harness, 3)
    parked(harness.other, 2)
    before = [harness.raw(name) for name in ("trigger_effects", "run_audit", "lifecycle_dead_letters")]
    every = DeadLetters(as_observed(harness.store), runtime, None, dead_filter())
    seen: list[int] = []
    told = every.replay(by="ann", why="mended", dry_run=True, progress=lambda report: seen.append(report.seen))
    assert (told.settled, seen) == (5, [])
    assert [harness.raw(name) for name in ("trigger_effects", "run_audit", "lifecycle_dead_letters")] == before
    done = every.replay(by="ann", why="mended", rate=2, progress=lambda report: seen.append(report.seen))
    assert (done.settled, seen) == (5, [2, 3, 5])
    assert done.until is not None
    assert every.discard(by="ann", why="none is left").settled == 0


@pytest.mark.promise("O01")
def test_named_dead_letters_are_settled_and_one_that_is_not_there_stops_all_before_anything(harness: Harness) -> None:
    runtime, _ = failed(harness, 3)
    _, (event_id,) = parked(harness.other, 1)
    delivery = delivery_letter_id("other", "cache", event_id)
    ids = ["acme|e1|s", delivery, "acme|e1|s"]
    with pytest.raises(LetterNotFoundError):
        settle_letters(as_observed(harness.store), runtime, REPLAY, [*ids, "acme|none|s"], SAID, rate=50)
    assert harness.row("acme|e1|s")["state"] == "failed"
    assert settle_letters(as_observed(harness.store), runtime, REPLAY, ids, SAID, rate=50).settled == 2
    again = settle_letters(as_observed(harness.store), runtime, REPLAY, ids, OTHER, rate=50)
    assert (again.settled, again.taken) == (0, 2)
    whole = whole_letter(as_observed(harness.store), "acme|e1|s")
    assert (whole.dead, whole.state, whole.letter.replays) == (False, "pending", 1)
    assert whole.row is not None
    assert whole.row["run"]["error"] == "DefinitiveError: no luck with e1"
    assert whole_letter(as_observed(harness.store), "acme|e2|s").dead


@pytest.mark.promise("O01", "O06")
@pytest.mark.parametrize("letter_id", ["", "acme", "acme|e1", "a b|e1|s", 7])
def test_an_invalid_dead_letter_id_is_refused(harness: Harness, letter_id: Any) -> None:
    with pytest.raises(InvalidInputError):
        whole_letter(as_observed(harness.store), letter_id)


@pytest.mark.promise("O01", "O06")
@pytest.mark.parametrize(
    "wrong",
    [
        {"by": ""},
        {"why": " "},
        {"why": "two\nlines"},
        {"by": "x" * 201},
        {"by": None},
        {"rate": 0},
        {"rate": 1.5},
        {"rate": 100_001},
        {"rate": True},
    ],
)
def test_a_request_without_an_operator_and_a_reason_changes_nothing(harness: Harness, wrong: dict[str, Any]) -> None:
    runtime, _ = failed(harness, 1)
    letters = DeadLetters(as_observed(harness.store), runtime, ACME, dead_filter())
    for settle_them in (letters.replay, letters.discard):
        with pytest.raises(InvalidInputError):
            settle_them(**{"by": "ann", "why": "mended", **wrong})
    with closing(Outbox.local()) as outbox, pytest.raises(InvalidInputError):
        outbox.replay_letters("acme|e1|s", **{"by": "ann", "why": "mended", **wrong})
    assert harness.row("acme|e1|s")["state"] == "failed"


@pytest.mark.promise("O06")
@pytest.mark.parametrize(
    "wrong",
    [
        {"kind": "launch"},
        {"kind": ["effect", 3]},
        {"bot": "a b"},
        {"subscription": "a|b"},
        {"consumer": "x" * 65},
        {"consumer": "cache", "bot": "mailer"},
        {"error_class": "two\nlines"},
        {"bot": ""},
        {"error_class": ""},
        {"kind": "delivery", "bot": "mailer"},
        {"since": datetime(2026, 1, 1)},  # noqa: DTZ001 - without a zone on purpose
        {"until": "yesterday"},
    ],
)
def test_an_invalid_term_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidInputError, match=next(iter(wrong))):
        dead_filter(**wrong)
