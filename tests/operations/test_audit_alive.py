"""An audit beside a tenant that lives on: what leaves by its time, races, or is drained again is no finding."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outbox_core.common.ids import join_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.dead_letters import DeadFilter, LetterKind, Settling
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.errors import InvalidInputError
from outbox_core.operations.audit import NUMBERS, audit_tenant
from outbox_core.operations.dead_letters import list_dead_letters, settle_dead_letters
from outbox_core.operations.replay import RateLimiter, rematch_event
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import attributes, subscription
from tests.harness.faults import Death, Fault, FaultyStore, When, with_calls
from tests.harness.surroundings import as_observed
from tests.harness.twin import TwinHarness
from tests.simulation.audited import EVENTS, drained_again, lived, lived_before, runtime_of
from tests.simulation.play import append, drain, drain_whole, run_whole

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.operations.audit.report import AuditReport
    from outbox_core.tasks.store.effects.reading import CreatedEffect
    from tests.harness.base import Harness


def audited(harness: Harness, first_seq: int = 1, last_seq: int | None = None) -> AuditReport:
    return audit_tenant(harness.acme, harness.runtime(), first_seq=first_seq, last_seq=last_seq)


def told(report: AuditReport) -> list[str]:
    return [f"{one.fault} {one.first_seq}-{one.last_seq} {one.effect_id}: {one.text}" for one in report.findings]


@pytest.mark.long
@pytest.mark.promise("O03")
def test_expired_effects_are_no_finding(harness: Harness) -> None:
    """Projections, drops and settled letters leave no run record: their time says that they may have left."""
    lived(harness)
    before = len(harness.raw("trigger_effects"))
    harness.advance(DONE_TTL)
    harness.expire_now()
    report = audited(harness)
    assert told(report) == []
    stand = len(harness.raw("trigger_effects"))
    assert 0 < stand < before
    assert report.rows["standing"] == stand
    assert report.rows["ran"] + report.rows["left"] == before - stand
    assert report.rows["left"] > 0


@pytest.mark.long
@pytest.mark.promise("O03")
@pytest.mark.parametrize("cursor", ["lost", "set back"])
def test_effects_that_expired_before_a_log_was_drained_again_are_no_finding(harness: Harness, cursor: str) -> None:
    """They were done, the log was drained once more, found them there, and they left by their first time."""
    runtime = lived(harness)
    harness.advance(DONE_TTL - timedelta(minutes=30))
    drained_again(harness, runtime, cursor=cursor)
    harness.advance(timedelta(minutes=30))
    harness.expire_now()
    assert told(audited(harness)) == []


@pytest.mark.promise("O03")
@pytest.mark.parametrize("cursor", ["lost", "set back by one"])
def test_effects_without_a_run_that_expired_before_they_were_looked_for_again_are_no_finding(
    harness: Harness, cursor: str
) -> None:
    """Of a cursor that was set back, the older entry tells how long a row may have been there.

    A lost one took its journal with it: then only the events say that they are older than the drain that is told of.
    """
    runtime = runtime_of(harness, event_batch=1)
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, "a", "b")
    drain_whole(harness.acme, runtime)
    harness.acme.part(MongoSubscriptions).set_enabled("s", enabled=False)
    run_whole(harness.acme, runtime)
    harness.acme.part(MongoSubscriptions).set_enabled("s", enabled=True)
    harness.advance(DONE_TTL - timedelta(minutes=30))
    if cursor == "lost":
        drained_again(harness, runtime, cursor=cursor)
    else:
        harness.change("trigger_cursors", ACME, seq=1)
        harness.change("event_sequences", ACME, undrained=True)
        drain_whole(harness.acme, runtime)
    assert audited(harness).rows["standing"] >= 2
    harness.advance(timedelta(minutes=30))
    harness.expire_now()
    report = audited(harness)
    assert told(report) == []
    assert report.rows == {"left": 2}


@pytest.mark.promise("O03")
def test_changes_during_an_audit_are_no_finding(harness: Harness) -> None:
    """After it has read the cursor: events, a drain of them, settled rows, a journal that moves, other rules."""
    runtime = lived(harness)
    append(harness.acme, runtime, "last")
    drain_whole(harness.acme, runtime)

    def live_on(event_ids: Sequence[str], document_ids: Sequence[str]) -> Sequence[CreatedEffect]:
        if not harness.raw("board_events", event_id="new-1"):
            append(harness.acme, runtime, *(f"new-{number}" for number in range(70)))
            harness.acme.part(MongoSubscriptions).remove("things")
            drain_whole(harness.acme, runtime)
            run_whole(harness.acme, runtime)
        return harness.acme.part(MongoAdministeredEffects).made(event_ids, document_ids)

    report = audit_tenant(with_calls(harness.acme, "effects", made=live_on), harness.runtime())
    assert told(report) == []
    assert report.cursor_seq == EVENTS + 1
    assert told(audited(harness)) == []


@pytest.mark.promise("O03")
def test_effects_of_an_uncommitted_batch_are_distinguished_from_forged_ones(harness: Harness) -> None:
    """A drain dies between its rows and its journal, its rule goes, and the next drain owes nothing."""
    runtime = runtime_of(harness)
    add_subscription(harness.acme, subscription("short-lived"))
    append(harness.acme, runtime, "a", "b")
    dying = FaultyStore(harness.store, Fault("effects.materialize", When.AFTER))
    with pytest.raises(Death):
        drain(dying.tenant(ACME), runtime)
    harness.acme.part(MongoSubscriptions).remove("short-lived")
    drain_whole(harness.acme, runtime)
    report = audited(harness)
    assert told(report) == []
    assert report.rows == {"raced": 2}
    assert report.numbers == {"unmatched": 2}


@pytest.mark.promise("O03")
def test_dead_events_that_an_operator_settled_are_no_finding(harness: Harness) -> None:
    """One is mended and matched again, by rules that no batch was matched with; the other is discarded."""
    lived_before(harness)
    runtime, said = runtime_of(harness), OperatorRequest(by="ann", why="mended", operation="op-1")
    harness.change("board_events", join_key(ACME, "poison"), **attributes(type="mended").document())
    harness.acme.part(MongoSubscriptions).add(subscription("new", types=("mended",)))
    letters = {
        letter.event_id: letter
        for letter in list_dead_letters(
            as_observed(harness.acme), DeadFilter(kinds=frozenset({LetterKind.EVENT}))
        ).letters
    }
    assert rematch_event(harness.acme, runtime, letters["poison"], said).rows == 1
    for settling, left in ((Settling.DISCARD, [letters[""]]), (Settling.REPLAY, DeadFilter(until=harness.now()))):
        settle_dead_letters(as_observed(harness.acme), runtime, settling, said, left, limiter=RateLimiter(runtime, 100))
    run_whole(harness.acme, runtime)
    report = audited(harness)
    assert told(report) == []
    assert report.rows["rematched"] == 1
    harness.advance(DONE_TTL)
    harness.expire_now()
    assert told(audited(harness)) == []


@pytest.mark.promise("O03")
def test_journal_entries_without_subscription_versions_are_unproven_and_no_finding(harness: Harness) -> None:
    runtime = lived(harness)
    for collection in ("rule_sets", "rule_versions"):
        for kept in harness.raw(collection):
            harness.remove_raw(collection, kept["_id"])
    for collection, identity in [("drain_journal", entry["_id"]) for entry in harness.raw("drain_journal")]:
        harness.change(collection, identity, rules=None, boards=[])
    (cursor,) = harness.raw("trigger_cursors", _id=ACME)
    harness.change("trigger_cursors", ACME, journal=[{**one, "rules": None} for one in cursor["journal"]])
    append(harness.acme, runtime, "after-the-upgrade")
    # Another process: it has kept no rules yet.
    drain_whole(harness.other_process().tenant(ACME), runtime)
    report = audited(harness)
    assert told(report) == []
    assert (report.numbers["matched"], report.numbers["void"]) == (1, 1)
    assert report.numbers["unproven"] == EVENTS - 4
    assert (report.consistent, report.proven) == (True, False)


@pytest.mark.long
@pytest.mark.promise("O03")
@pytest.mark.parametrize(("page", "entries"), [(1, 5), (3, 5), (10, 3)])
def test_a_small_page_size_gives_the_same_report(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, page: int, entries: int
) -> None:
    """Batches, their counts and their chain run over the ends of pages, which are shorter where entries are many."""
    lived_before(harness)
    runtime = runtime_of(harness)
    append(harness.acme, runtime, *(f"wide-{number}" for number in range(20)))
    drain_whole(harness.acme, runtime_of(harness, event_batch=7))
    whole = audited(harness)
    monkeypatch.setattr("outbox_core.operations.audit._PAGE", page)
    monkeypatch.setattr("outbox_core.operations.audit._MAX_ENTRIES", entries)
    monkeypatch.setattr("outbox_core.operations.audit.checks._AT_ONCE", 2)
    small = audited(harness)
    assert told(small) == []
    assert (small.numbers, small.rows) == (whole.numbers, whole.rows)
    for first_seq in range(EVENTS, EVENTS + 21, 4):
        assert told(audited(harness, first_seq, first_seq + 9)) == []


@pytest.mark.long
@pytest.mark.promise("O03")
def test_a_range_is_audited_by_itself(harness: Harness) -> None:
    lived_before(harness)
    harness.remove_raw("board_events", join_key(ACME, "e1"))
    assert audited(harness, first_seq=3).proven
    assert not audited(harness, first_seq=2, last_seq=2).proven
    assert audited(harness, last_seq=1).proven
    report = audited(harness, first_seq=4, last_seq=9)
    assert (report.first_seq, report.last_seq, sum(report.numbers.values())) == (4, 9, 6)
    beyond = audited(harness, first_seq=EVENTS + 1, last_seq=EVENTS + 9)
    assert (beyond.proven, beyond.numbers) == (True, {})


@pytest.mark.promise("O03")
def test_a_cursor_far_ahead_is_found_at_once(harness: Harness) -> None:
    """It walks what is there, not each number that is not."""
    lived_before(harness)
    harness.change("trigger_cursors", ACME, seq=10**12)
    report = audited(harness)
    assert report.found == {"counter_below_cursor": 1, "event_missing": 1, "journal_missing": 1}
    assert {one.last_seq for one in report.findings} == {10**12}


@pytest.mark.long
def test_a_report_holds_the_first_findings_and_counts_the_rest(
    twin: TwinHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox_core.operations.audit.MAX_FINDINGS", 2)
    lived(twin)
    for row in twin.raw("trigger_effects"):
        twin.change("trigger_effects", row["_id"], seq=1)
    report = audited(twin)
    assert (len(report.findings), report.more) == (2, sum(report.found.values()) - 2)


def test_an_audit_reports_its_progress(twin: TwinHarness) -> None:
    lived(twin)
    seen: list[tuple[str, int, int]] = []
    audit_tenant(twin.acme, twin.runtime(), tell=lambda *far: seen.append(far))
    assert (NUMBERS, EVENTS, EVENTS) in seen


@pytest.mark.promise("O06")
@pytest.mark.parametrize(("first_seq", "last_seq"), [(0, None), (-1, 5), (3, 2)])
def test_an_invalid_range_is_refused(harness: Harness, first_seq: int, last_seq: int | None) -> None:
    with pytest.raises(InvalidInputError, match="invalid sequence range"):
        audited(harness, first_seq, last_seq)


@pytest.mark.long
@pytest.mark.promise("O03")
def test_another_tenants_history_is_not_looked_at(harness: Harness) -> None:
    lived_before(harness)
    assert audit_tenant(harness.other, harness.runtime()).numbers == {}
    append(harness.other, harness.runtime(), "e1")
    drain_whole(harness.other, harness.runtime())
    harness.remove_raw("board_events", join_key("other", "e1"))
    assert not audit_tenant(harness.other, harness.runtime()).proven
    assert audited(harness).proven


_STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("append"), st.sampled_from(["thing", "other"]), st.sampled_from([(), ("go",)])),
        st.tuples(st.just("rule"), st.integers(0, 3), st.sampled_from(["thing", "other", ""])),
        st.tuples(st.just("disable"), st.integers(0, 3), st.none()),
        st.tuples(st.just("drain"), st.integers(1, 4), st.none()),
        st.tuples(st.just("run"), st.none(), st.none()),
    ),
    min_size=4,
    max_size=25,
)


@pytest.mark.long
@pytest.mark.promise("O03")
@settings(max_examples=150)
@given(steps=_STEPS, data=st.data())
def test_any_history_passes_the_audit_and_any_effect_that_is_deleted_is_found(
    steps: list[tuple[str, object, object]], data: st.DataObject
) -> None:
    harness = TwinHarness()
    runtime = runtime_of(harness)
    for number, (step, one, other) in enumerate(steps):
        _take(harness, number, step, one, other)
    drain_whole(harness.acme, runtime)
    report = audited(harness)
    assert told(report) == []
    rows = [row for row in harness.raw("trigger_effects") if not harness.raw("runs", _id=row["_id"])]
    if rows:
        row = data.draw(st.sampled_from(rows))
        harness.remove_raw("trigger_effects", row["_id"])
        assert [(one.fault.value, one.effect_id) for one in audited(harness).findings] == [("row_missing", row["_id"])]


def _take(harness: TwinHarness, number: int, step: str, one: object, other: object) -> None:
    store, runtime = harness.acme, runtime_of(harness)
    match step:
        case "append":
            append(store, runtime, f"e{number}", type=one, labels=other)
        case "rule":
            store.part(MongoSubscriptions).remove(f"s{one}")
            types = (other,) if other else ()
            add_subscription(store, subscription(f"s{one}", types=types, paused=number % 3 == 0))
        case "disable":
            if f"s{one}" in store.part(MongoSubscriptions).get([f"s{one}"]):
                store.part(MongoSubscriptions).set_enabled(f"s{one}", enabled=False)
        case "drain":
            drain(store, runtime_of(harness, event_batch=one))
        case _:
            run_whole(store, runtime)


def test_the_sample_history_has_every_kind_of_effect(twin: TwinHarness) -> None:
    """What the tests above prove something of."""
    lived(twin)
    rows = twin.raw("trigger_effects")
    assert {row["kind"] for row in rows} == {"launch", "projection", DEAD_EVENT}
    assert {row["state"] for row in rows} == {"done", "failed", "paused"}
