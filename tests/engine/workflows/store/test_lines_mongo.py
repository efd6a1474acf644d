"""Reading, finishing and counting the signals of a line, on both stores."""

from datetime import timedelta

import pytest

from outbox_core import CallEndedError
from outbox_core.engine.workflows.signal_lines import Amount, delivery_call, line_of_task
from outbox_core.engine.workflows.steps import Signal

pytestmark = pytest.mark.promise("T13")

LINE = line_of_task("flow")
DAY = timedelta(days=1)


def join(effects, *names):
    effects.enqueue([delivery_call("acme", "flow", "", Signal(name, name, '"é"')) for name in names])


def names_in(effects, limit=10, names=()):
    found, has_more = effects.waiting_signals(LINE, limit, names)
    return "".join(one.signal.name for one in found), has_more


@pytest.fixture
def effects(harness):
    """The signal `a` holds the line."""
    join(harness.acme.effects, *"abcd")
    harness.acme.effects.unblock()
    return harness.acme.effects


def test_a_line_is_read_in_order_with_its_holder(effects):
    assert [names_in(effects), names_in(effects, 2)] == [("abcd", False), ("ab", True)]
    assert [names_in(effects, names=names)[0] for names in (["d", "a"], ["c"], ["e"])] == ["ad", "c", ""]


def test_moved_signals_leave_the_line_its_tally_and_their_calls(harness, effects):
    assert effects.waiting_amount(LINE) == effects.count_waiting(LINE) == (4, 16)
    first, second, third, _ = effects.waiting_signals(LINE, 10)[0]
    effects.finish_signals(LINE, [first, second])
    assert names_in(effects) == ("cd", False)
    assert effects.waiting_amount(LINE) == effects.count_waiting(LINE) == (2, 8)
    assert effects.line_start(LINE, "acme") == harness.row(third.effect_id)["position"]
    row = harness.row(second.effect_id)
    assert (row["state"], row["outcome"], "é" in row["message"], "expires_at" in row) == ("done", "delivered", 0, 1)


def test_a_refused_signal_is_a_failed_call_with_its_value_and_history(harness, effects):
    one = effects.waiting_signals(LINE, 10)[0][1]
    message = harness.row(one.effect_id)["message"]
    effects.finish_signals(LINE, [one], CallEndedError("too late"))
    row = harness.row(one.effect_id)
    assert (row["state"], row["last_error"], row["message"]) == ("failed", "too late", message)
    assert [entry["edge"] for entry in row["history"]] == ["refuse_signal"]
    assert names_in(effects) == ("acd", False)


def test_a_doubted_tally_is_corrected_but_not_again_at_once(harness, effects):
    def inflate():
        effects._add_to_tally(LINE, Amount(1, 4), {}, {})

    inflate()
    assert [effects.waiting_amount(LINE, is_doubted=doubts).signals for doubts in (False, True, False)] == [5, 4, 4]
    inflate()
    assert effects.waiting_amount(LINE, is_doubted=True) == (5, 20)
    harness.advance(timedelta(minutes=1))
    assert effects.waiting_amount(LINE, is_doubted=True) == (4, 16)


@pytest.mark.parametrize("wake", [lambda effects: effects.wake_holders([LINE]), lambda effects: effects.unblock()])
def test_a_sleeping_holder_is_woken_by_its_task_and_by_a_new_signal(harness, effects, wake):
    holder = effects.waiting_signals(LINE, 1)[0][0].effect_id
    harness.change("trigger_effects", holder, not_before=harness.now() + DAY)
    join(effects, "e")
    wake(effects)
    assert harness.row(holder)["not_before"] <= harness.now() + timedelta(seconds=1)
