"""Steps and signals that meet a crash, a replacement, a revocation, a pause or damaged data."""

from datetime import timedelta

import bson
import pytest

from outbox_core import InvalidInputError
from outbox_core.engine.model.effect import MALFORMED_ROW
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.engine.workflows.steps import Signal
from outbox_core.engine.workflows.store.inbox_codec import summary_fields
from tests.harness.faults import Death
from tests.tasks.canvas.shop import OPERATOR
from tests.tasks.flows import Flows

pytestmark = pytest.mark.promise("T12", "T13")


def die_before_the_outcome(flows, kit):
    def die(*_):
        raise Death

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HeldJobs, "finish", die)
        patch.setattr(HeldJobs, "take_result", die)
        with pytest.raises(Death):
            flows.work()
    kit.advance(timedelta(hours=1))


def test_a_crash_after_a_timeout_does_not_start_the_wait_again(timed, kit):
    result = timed._task("flow", lambda self: self.step.wait_for("approved", timeout="7d")).delay()
    timed.work()
    kit.advance(timedelta(days=7))
    die_before_the_outcome(timed, kit)
    kit.drain_and_run_all()
    assert timed.row(result)["state"] == "failed"


def test_a_crash_after_a_childs_failure_does_not_start_another_child(timed, kit):
    def child(_self):
        timed.do("child")
        raise OSError("down")

    signature = timed.flow(child).s()
    result = timed._task("flow", lambda self: self.step.call("child", signature)).delay()
    timed.app.outbox.pause_bot("child", **OPERATOR)
    timed.work()
    timed.app.outbox.pause_bot("flow", **OPERATOR)
    timed.app.outbox.resume_bot("child", **OPERATOR)
    kit.drain_and_run_all()
    timed.app.outbox.resume_bot("flow", **OPERATOR)
    die_before_the_outcome(timed, kit)
    kit.drain_and_run_all()
    assert (timed.row(result)["state"], timed.ran("value")) == ("failed", ["child"])


def test_a_replacement_starts_without_the_steps_of_the_task_that_it_replaces(flows):
    def flow(self, page):
        self.step.run("work", flows.do, page)
        return self.replace(self.s(page + 1)) if page < 2 else self.step.wait_for("go")

    result = flows.flow(flow).delay(0)
    flows.work()
    flows.app.outbox.signal(result.id, "go", "end")
    flows.work()
    assert (flows.result(result), flows.ran("value")) == ("end", [0, 1, 2])


def test_a_replacement_receives_the_signals_that_no_wait_has_taken(flows):
    def flow(self, taken):
        taken = [*taken, self.step.wait_for("item")]
        return taken if len(taken) == 2 else self.replace(self.s(taken))

    result = flows.flow(flow).delay([])
    for value in ("one", "two"):
        flows.app.outbox.signal(result.id, "item", value)
    flows.work()
    assert (flows.unfinished(), result.result) == ({}, ["one", "two"])


def test_a_call_of_a_finished_task_id_does_not_wait_for_ever(flows):
    flows.value.apply_async((1,), task_id="label-17")
    flows.work()
    result = flows._task("flow", lambda self: self.step.call("label", flows.value.s(1).set(task_id="label-17"))).delay()
    flows.work()
    assert result.ready()


def test_a_signal_is_not_written_over_one_that_arrived_after_the_read(flows):
    outbox = flows.app.outbox
    effects = outbox.tenant("default").effects
    result = flows._task("flow", lambda self: self.step.wait_for("item")).delay()
    read = effects.recipient(result.id)
    outbox.signal(result.id, "item", "first")
    assert not effects.deliver(read, [Signal("other", "item", '"second"')])
    flows.work()
    assert flows.result(result) == "first"


def test_a_sender_reads_as_much_however_many_signals_and_steps_the_task_has(flows):
    outbox = flows.app.outbox
    effects = outbox.tenant("default").effects
    result = flows._task("flow", lambda self: [self.step.wait_for("read") for _ in range(99)]).delay()
    sizes = set()
    for total in (10, 20):
        for _ in range(10):
            outbox.signal(result.id, "read", "a longer value")
            outbox.signal(result.id, "unread", "é")
        flows.work()
        found = effects.recipient(result.id)
        assert (found.received, found.signals, found.size) == (2 * total, total, total * len('"é"'.encode()))
        sizes.add(len(bson.encode(effects._effects.find_one(effects._task(result.id), summary_fields("id")))))
    assert len(sizes) == 1


def test_a_signal_and_a_revocation_reach_a_paused_task(timed, kit):
    outbox = timed.app.outbox
    task = timed._task("flow", lambda self: self.step.wait_for("go", timeout="1h"))
    signalled, revoked = task.delay(), task.delay()
    kit.drain_and_run_all()
    outbox.pause_bot("flow", **OPERATOR)
    outbox.signal(signalled.id, "go", "in time")
    kit.run_for("2h")
    assert not signalled.ready()
    outbox.revoke(revoked.id)
    outbox.resume_bot("flow", **OPERATOR)
    kit.drain_and_run_all()
    assert (timed.result(signalled), timed.row(revoked)["outcome"]) == ("in time", "revoked")


def test_a_task_that_is_revoked_while_it_starts_a_call_revokes_that_child(flows):
    def flow(self):
        flows.app.outbox.revoke(self.request.id)
        self.step.call("child", flows.value.s("later").set(countdown=3600))

    result = flows.flow(flow).delay()
    flows.work()
    assert (flows.row(result)["outcome"], flows.unfinished(), flows.runs) == ("revoked", {}, [])


_STEP = {"name": "go", "kind": "wait_for", "at": "2030-01-01T00:00:00Z"}
DAMAGE = {
    "steps that are text": {"steps": "text"},
    "steps that are null": {"steps": None},
    "steps in a list": {"steps": [_STEP]},
    "a position that is no number": {"steps": {"first": _STEP}},
    "a step without a name": {"steps": {"0": {"kind": "run"}}},
    "an unknown kind": {"steps": {"0": {**_STEP, "kind": "other"}}},
    "children that are no ids": {"steps": {"0": {**_STEP, "children": [1]}}},
    "a step that took a missing signal": {"steps": {"0": {**_STEP, "signal": 5}}},
    "signals that are text": {"signals": "text"},
    "a signal without a value": {"signals": {"0": {"signal_id": "a", "name": "go"}}},
    "a count that is text": {"received": "many"},
    "a count that is a number in text": {"received": "1"},
}


@pytest.mark.promise("E45")
@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_steps_or_signals_dead_letter_only_their_task(app, mongo_harness, damage):
    flows = Flows(app)
    task = flows._task("flow", lambda self: self.step.wait_for("go"))
    before, damaged, after = (task.delay() for _ in range(3))
    for result in (before, damaged, after):
        app.outbox.signal(result.id, "go", 1)
    mongo_harness.change("trigger_effects", flows.effect_id(damaged.id), **DAMAGE[damage])
    if isinstance(DAMAGE[damage].get("signals", DAMAGE[damage].get("received")), str):
        with pytest.raises(InvalidInputError, match="is malformed"):
            app.outbox.signal(damaged.id, "go")
    else:  # A sender reads neither steps nor the values of signals.
        app.outbox.signal(damaged.id, "go")
    flows.work()
    assert (flows.result(before), flows.result(after)) == (1, 1)
    assert (flows.unfinished(), flows.row(damaged)["error_class"]) == ({"failed": 1}, MALFORMED_ROW)
    app.outbox.discard_letters(flows.effect_id(damaged.id), **OPERATOR)
    flows.work()
    assert flows.unfinished() == {}
