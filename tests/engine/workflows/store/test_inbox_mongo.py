"""The writes to a task's window, and what a sender reads of it, on both stores."""

from datetime import timedelta

import pytest

from outbox_core.engine.model.effect import NewTask, Unique
from outbox_core.engine.workflows.paths import PathChange
from outbox_core.engine.workflows.signal_lines import delivery_call, line_of_entity, line_of_task
from outbox_core.engine.workflows.steps import Signal, StepKind, StoredStep
from tests.harness.examples import claim

pytestmark = pytest.mark.promise("T13")

ID = "acme|#task|flow"
DAY = timedelta(days=1)


@pytest.fixture
def effects(harness):
    unique = Unique(key="key", until_finished=True)
    call = NewTask(tenant_id="acme", task_id="flow", bot_id="b", message="{}", unique=unique)
    with harness.acme.transactions.begin() as transaction:
        harness.acme.effects.enqueue([call], transaction)
        transaction.commit()
    return harness.acme.effects


def deliver(effects, *ids, read=None, name="item", **options):
    return effects.deliver(read or effects.recipient("flow"), [Signal(one, name, '"$é"') for one in ids], **options)


def close(harness, held):
    step = StoredStep(name="next", kind=StepKind.RECEIVE, at=harness.now(), closes=True)
    received = harness.acme.effects.recipient("flow").received
    return harness.acme.effects.close_inbox(held, 0, step, received, PathChange())


@pytest.mark.parametrize(("moves_signals", "positions"), [(False, [0, 1, 2]), (True, [0, 2, 3])])
def test_signals_get_the_next_positions(harness, effects, moves_signals, positions):
    harness.change("trigger_effects", ID, moves_signals=moves_signals)
    assert deliver(effects, "$a")
    effects.note_waiting_line("flow", "line")
    assert deliver(effects, "b", "c")
    signals = effects.caller("flow").workflow.signals
    assert {at: one.signal_id for at, one in signals.items()} == dict(zip(positions, ["$a", "b", "c"], strict=True))
    found = effects.recipient("flow", signal_id="$a")
    assert (found.received, found.signals, found.size, found.is_signal_unread) == (4, 3, 15, True)


def test_only_a_new_signal_is_written_after_other_arrivals_and_only_while_there_is_room(effects, monkeypatch):
    monkeypatch.setattr("outbox_core.engine.workflows.steps.MAX_SIGNALS", 3)
    read = effects.recipient("flow")
    assert deliver(effects, "first")
    assert not deliver(effects, "first", read=read)
    assert not effects.deliver_new(read, Signal("large", "item", "1" * (2**21 - 10)))
    assert [effects.deliver_new(read, Signal(f"s{n}", "item", "1")) for n in range(3)] == [True, True, False]


@pytest.mark.parametrize("end", ["close", "outcome", "revoked", "undone", "done"])
def test_a_new_signal_is_not_written_after_the_inbox_has_closed(harness, effects, end):
    held = claim(harness.acme, 1, DAY)
    read = effects.recipient("flow")
    if end == "close":
        assert close(harness, held)
    elif end == "outcome":
        effects.close_for_outcome(held, ())
    else:
        fields = {"revoked": {"revoked": True}, "undone": {"undone_by": "undo"}, "done": {"state": "done"}}
        harness.change("trigger_effects", ID, **fields[end])
    assert not effects.deliver_new(read, Signal("late", "item", "1"))
    assert not effects.recipient("flow").takes_signals


def test_the_closing_for_an_outcome_and_the_refusal_to_close_end_with_their_claim(harness, effects):
    held = claim(harness.acme, 1, DAY)
    assert effects.keep_inbox_open("flow")
    assert not close(harness, held)
    effects.close_for_outcome(held, ())
    effects.release(held, [ID])
    held = claim(harness.acme, 1, DAY)
    assert effects.recipient("flow").takes_signals
    assert close(harness, held)


@pytest.mark.parametrize(
    ("waits_for", "is_due"),
    [("wait_for:item", True), ("receive:next", True), ("wait_for:other", False), ("sleep:item", False)],
)
def test_a_signal_wakes_only_a_task_that_may_wait_for_it(harness, effects, waits_for, is_due):
    harness.change("trigger_effects", ID, waits_for=waits_for, not_before=harness.now() + DAY)
    assert deliver(effects, "a")
    row = harness.row(ID)
    assert (row["not_before"] <= harness.now(), "woken" in row) == (is_due, is_due)


def test_a_line_is_noted_once_and_until_it_is_drained(harness, effects):
    assert deliver(effects, "a", drained_line="$one")
    assert "waiting_lines" not in harness.row(ID)
    for line in ("$one", "two", "$one"):
        effects.note_waiting_line("flow", line)
    assert (harness.row(ID)["waiting_lines"], harness.row(ID)["received"]) == (["$one", "two"], 3)
    assert deliver(effects, "b", drained_line="$one")
    assert harness.row(ID)["waiting_lines"] == ["two"]


@pytest.mark.parametrize("line", [line_of_entity("key"), line_of_task("flow")])
def test_a_line_is_busy_until_its_last_signal_has_moved(harness, effects, line):
    harness.other.effects.enqueue([delivery_call("other", "flow", "", Signal("a", "item", "1"), line)])
    assert not effects.recipient("flow").is_line_busy
    effects.enqueue([delivery_call("acme", "flow", "", Signal("a", "item", "1"), line)])
    for _state in ("blocked", "holder"):
        assert (effects.recipient("flow").is_line_busy, effects.recipient("flow").line) == (True, line_of_entity("key"))
        assert [effects.entity("key", "", likely_id).call.is_line_busy for likely_id in ("", "flow")] == [True, True]
        effects.unblock()
    effects.finish_signals(line, effects.waiting_signals(line, 1)[0])
    assert (effects.recipient("flow").is_line_busy, effects.recipient("flow").line) == (False, line_of_entity("key"))


@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_a_repeated_signal_is_in_the_tally_once(harness, effects, is_in_transaction):
    calls = [delivery_call("acme", "flow", "", Signal(signal_id, "item", "12")) for signal_id in "aab"]
    effects.enqueue(calls[:1])
    if is_in_transaction:
        with harness.acme.transactions.begin() as transaction:
            effects.enqueue(calls, transaction, in_application=True)
            transaction.commit()
    else:
        effects.enqueue(calls)
    assert effects.waiting_amount(line_of_task("flow")) == (2, 4)
