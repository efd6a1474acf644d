"""The repair of what an audit finds: missing rows stand again, and what had run does not run again (O03)."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.common.ids import join_key
from outbox_core.engine.model.dead_letters import REPAIRED
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import TransientError, UnclearCommitError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.audit import audit_tenant, repair_tenant
from outbox_core.operations.audit.report import Repair
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import subscription
from tests.harness.faults import Death, Fault, FaultyStore, When, with_calls
from tests.operations.missing_rows import E1, E2, SAID, gone, pending
from tests.simulation.audited import lived_before
from tests.simulation.play import append, drain_whole, run_whole

if TYPE_CHECKING:
    from outbox_core.operations.audit.report import AuditReport
    from tests.harness.base import Harness


def repaired(harness: Harness, said: OperatorRequest = SAID) -> AuditReport:
    return repair_tenant(harness.acme, harness.runtime(), said)


@pytest.mark.promise("O03")
def test_a_missing_effect_is_recreated_once_is_audited_and_runs(harness: Harness) -> None:
    runtime, ran = pending(harness, "e1", "e2", "e3")
    before = harness.row(E1)
    gone(harness, E1, E2)
    report = repaired(harness)
    assert report.repairs == {E1: Repair.MADE, E2: Repair.MADE}
    assert (report.mended, report.proven, report.found) == (2, True, {"row_missing": 2})
    made = harness.row(E1)
    same = ("tenant_id", "seq", "event_id", "kind", "state", "attributes", "sub_id", "bot_id", "attempts", "trace")
    assert {name: made[name] for name in same} == {name: before[name] for name in same}
    assert (made["claims"], made["claim_id"], made["created_at"]) == (1, None, made["not_before"])
    (entry,) = made["history"]
    assert entry == {
        "edge": "materialize",
        "at": made["created_at"],
        "by": "ann",
        "why": "rows are gone",
        "operation": "op-1",
    }
    told = [
        (row.code, row.subject, row.by, row.why, dict(row.detail)) for row in harness.acme.part(MongoAuditLog).rows()
    ]
    assert sorted(told) == [
        (REPAIRED, effect_id, "ann", "rows are gone", {"event_id": event_id, "seq": seq, "operation": "op-1"})
        for effect_id, event_id, seq in ((E1, "e1", 1), (E2, "e2", 2))
    ]
    assert [lane for lane, _tenant, _token in harness.hints.sent] == ["slice"]
    run_whole(harness.acme, runtime)
    assert ran == {"e1": 1, "e2": 1, "e3": 1}


@pytest.mark.promise("O03")
def test_a_second_repair_finds_nothing_and_writes_nothing(harness: Harness) -> None:
    pending(harness, "e1", "e2")
    gone(harness, E1)
    repaired(harness)
    before = harness.raw("trigger_effects"), harness.raw("run_audit")
    harness.hints.sent.clear()
    again = repaired(harness, OperatorRequest(by="bob", why="to be sure", operation="op-2"))
    assert (again.found, again.repairs, again.mended) == ({}, {}, 0)
    assert (harness.raw("trigger_effects"), harness.raw("run_audit")) == before
    assert harness.hints.sent == []


@pytest.mark.promise("O03")
def test_two_concurrent_repairs_create_each_effect_once(harness: Harness) -> None:
    """The second one makes the row after the first one has seen that it is not there."""
    pending(harness, "e1")
    gone(harness, E1)
    other = OperatorRequest(by="bob", why="as well", operation="op-2")

    seconds: list[AuditReport] = []

    def restore(*given: object) -> object:
        if not seconds:
            seconds.append(repaired(harness, other))
        return harness.acme.part(MongoAdministeredEffects).restore(*given)

    first = repair_tenant(with_calls(harness.acme, "effects", restore=restore), harness.runtime(), SAID)
    assert (first.repairs, seconds[0].repairs) == ({E1: Repair.THERE}, {E1: Repair.MADE})
    assert first.proven
    assert len(harness.raw("trigger_effects")) == len(harness.raw("run_audit")) == 1
    assert harness.row(E1)["history"][0]["by"] == harness.raw("run_audit")[0]["by"] == "bob"


@pytest.mark.promise("O03", "E37")
def test_a_finished_launch_whose_effect_is_made_again_is_recognised(harness: Harness) -> None:
    """The audit has seen no run, and by the time of the repair its bot has run: a worker had it in hand."""
    runtime, ran = pending(harness, "e1")
    row = harness.row(E1)
    gone(harness, E1)

    def log_get(event_ids: object) -> object:
        if not harness.raw("runs"):
            harness.put_raw("trigger_effects", row)
            run_whole(harness.acme, runtime)
            gone(harness, E1)
        return harness.acme.part(MongoEventLog).get(event_ids)

    report = repair_tenant(with_calls(harness.acme, "log", get=log_get), harness.runtime(), SAID)
    assert report.repairs == {E1: Repair.MADE}
    run_whole(harness.acme, runtime)
    assert ran == {"e1": 1}
    assert harness.row(E1)["outcome"] == "delivered"


@pytest.mark.promise("O03", "O09")
def test_an_effect_waits_where_its_subscription_is_paused_now(harness: Harness) -> None:
    pending(harness, "e1")
    gone(harness, E1)
    harness.acme.part(MongoSubscriptions).remove("s")
    harness.acme.part(MongoSubscriptions).add(subscription("s", paused=True))
    assert repaired(harness).repairs == {E1: Repair.MADE}
    assert harness.row(E1)["state"] == "paused"
    assert harness.hints.sent == []


@pytest.mark.promise("O03", "E34")
def test_an_effect_whose_subscription_is_gone_is_made_and_dropped_with_its_reason(harness: Harness) -> None:
    runtime, _ran = pending(harness, "e1")
    gone(harness, E1)
    harness.acme.part(MongoSubscriptions).remove("s")
    assert repaired(harness).proven
    run_whole(harness.acme, runtime)
    assert harness.row(E1)["outcome"] == "subscription_not_found"


@pytest.mark.promise("O03", "E11")
def test_nothing_is_made_for_a_card_that_is_gone(harness: Harness) -> None:
    lived_before(harness)
    gone(harness, "acme|move|#projection", "acme|move|once", "acme|e3|waits")
    harness.remove_raw("runs", "acme|move|once")
    harness.change("board_cards", join_key(ACME, "c1"), deleted_at=harness.now())
    report = repaired(harness)
    assert report.repairs == {
        "acme|e3|waits": Repair.MADE,
        "acme|move|#projection": Repair.CARD_GONE,
        "acme|move|once": Repair.CARD_GONE,
    }
    assert (report.mended, report.proven) == (1, False)
    assert {row.subject for row in harness.acme.part(MongoAuditLog).rows(code=REPAIRED)} == {"acme|e3|waits"}


@pytest.mark.long
@pytest.mark.promise("O03", "E15")
def test_dead_events_are_recreated_as_dead_letters(harness: Harness) -> None:
    lived_before(harness)
    letters = ("acme|#event|acme|poison", "acme|#event|acme|unreadable")
    gone(harness, *letters)
    assert repaired(harness).repairs == dict.fromkeys(letters, Repair.MADE)
    rows = [harness.row(letter) for letter in letters]
    assert [(row["kind"], row["state"], row["seq"]) for row in rows] == [
        ("dead_event", "failed", 16),
        ("dead_event", "failed", 15),
    ]
    assert "dead-lettered by the drain as poison" in rows[0]["last_error"]
    assert "type" in rows[1]["last_error"]
    assert audit_tenant(harness.acme, harness.runtime()).proven


@pytest.mark.promise("O03")
def test_an_unrepairable_finding_is_left_unchanged(harness: Harness) -> None:
    lived_before(harness)
    harness.change("trigger_effects", "acme|e1|things", seq=4)
    harness.remove_raw("board_events", join_key(ACME, "e2"))
    names = ("trigger_effects", "run_audit", "board_events", "drain_journal", "trigger_cursors", "runs")
    before = [harness.raw(name) for name in names]
    report = repaired(harness)
    assert (report.proven, report.mended, report.repairs) == (False, 0, {})
    assert [harness.raw(name) for name in names] == before


@pytest.mark.promise("O03")
def test_an_audit_alone_writes_nothing(harness: Harness) -> None:
    lived_before(harness)
    gone(harness, "acme|e3|waits")
    names = ("trigger_effects", "run_audit", "board_events", "drain_journal", "trigger_cursors", "runs", "tenant_slots")
    before = [harness.raw(name) for name in names]
    report = audit_tenant(harness.acme, harness.runtime())
    assert report.found == {"row_missing": 1}
    assert [harness.raw(name) for name in names] == before


@pytest.mark.promise("O03")
def test_an_effect_that_another_tenant_holds_under_its_key_is_not_taken(harness: Harness) -> None:
    pending(harness, "e1")
    harness.change("trigger_effects", E1, tenant_id="other")
    report = repaired(harness)
    assert (report.repairs, report.mended, report.proven) == ({E1: Repair.KEY_TAKEN}, 0, False)
    assert harness.row(E1)["tenant_id"] == "other"


@pytest.mark.promise("O03")
def test_an_effect_that_may_have_expired_since_its_event_is_not_recreated(harness: Harness) -> None:
    """A drain died after it had made the rows; another moves the cursor days later, when they have run, and left."""
    append(harness.acme, harness.runtime(), "e0")
    drain_whole(harness.acme, harness.runtime())
    runtime, ran = pending(harness, "e1")
    run_whole(harness.acme, runtime)
    (first, *_) = harness.journal()
    harness.change("trigger_cursors", ACME, seq=1, journal=[first], entry_id=first["entry_id"])
    harness.remove_raw("runs", E1)
    harness.advance(timedelta(days=5))
    drain_whole(harness.acme, runtime)
    harness.advance(timedelta(days=3))
    harness.expire_now()
    report = repaired(harness)
    assert (report.proven, report.repairs, report.rows) == (True, {}, {"left": 1})
    assert ran == {"e1": 1}


@pytest.mark.promise("O03", "O01")
def test_a_discarded_effect_is_not_recreated(harness: Harness) -> None:
    pending(harness, "e1")
    harness.change("trigger_effects", E1, state="failed", updated_at=harness.now())
    with harness.acme.transactions.begin() as transaction:
        assert harness.acme.part(MongoAdministeredEffects).discard(transaction, [E1], SAID) == {E1}
        transaction.commit()
    gone(harness, E1)
    report = repaired(harness)
    assert (report.proven, report.rows) == (True, {"settled": 1})
    assert harness.raw("trigger_effects") == []


@pytest.mark.promise("O03")
def test_an_audit_of_an_unknown_tenant_writes_nothing(harness: Harness) -> None:
    assert audit_tenant(harness.acme, harness.runtime()).proven
    assert harness.raw("trigger_cursors") == []


@pytest.mark.promise("O03")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("call", ["effects.restore", "transaction.commit"])
def test_a_repair_that_dies_leaves_effects_and_their_audit_or_neither(harness: Harness, when: When, call: str) -> None:
    pending(harness, "e1", "e2")
    gone(harness, E1, E2)
    dying = FaultyStore(harness.store, Fault(call, when))
    with pytest.raises(Death):
        repair_tenant(dying.tenant(ACME), harness.runtime(), SAID)
    assert dying.struck
    rows, audits = harness.raw("trigger_effects"), harness.acme.part(MongoAuditLog).rows(code=REPAIRED)
    assert len(rows) == len(audits)
    committed = (call, when) == ("transaction.commit", When.AFTER)
    assert len(rows) == (2 if committed else 0)
    again = repaired(harness, OperatorRequest(by="bob", why="it died", operation="op-2"))
    assert again.proven
    assert len(harness.raw("trigger_effects")) == len(harness.acme.part(MongoAuditLog).rows(code=REPAIRED)) == 2


@pytest.mark.promise("O03")
@pytest.mark.parametrize("call", ["effects.restore", "transaction.commit"])
@pytest.mark.parametrize("when", When)
def test_a_repair_retries_after_a_lost_response(harness: Harness, when: When, call: str) -> None:
    pending(harness, "e1", "e2")
    gone(harness, E1, E2)
    error = UnclearCommitError if call == "transaction.commit" else TransientError
    flaky = FaultyStore(harness.store, Fault(call, when, error))
    report = repair_tenant(flaky.tenant(ACME), harness.runtime(), SAID)
    assert flaky.struck
    assert report.repairs == {E1: Repair.MADE, E2: Repair.MADE}
    assert len(harness.acme.part(MongoAuditLog).rows(code=REPAIRED)) == 2


@pytest.mark.long
@pytest.mark.promise("O03")
def test_many_effects_are_made_in_several_transactions(harness: Harness) -> None:
    pending(harness, *(f"e{number}" for number in range(1, 231)))
    effect_ids = [row["_id"] for row in harness.raw("trigger_effects")]
    gone(harness, *effect_ids)
    counted = FaultyStore(harness.store)
    report = repair_tenant(counted.tenant(ACME), harness.runtime(), SAID)
    assert (report.mended, report.proven, set(report.repairs.values())) == (230, True, {Repair.MADE})
    assert counted.calls.count("transaction.commit") == 3
    assert sorted(row["_id"] for row in harness.raw("trigger_effects")) == sorted(effect_ids)
    harness.advance(timedelta(days=1))
    assert audit_tenant(harness.acme, harness.runtime()).rows == {"standing": 230}
