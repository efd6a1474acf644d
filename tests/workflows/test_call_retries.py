"""What a retried caller does about a call whose tasks were stopped, have changed or are gone."""

import pytest
from celery import chain, group

from tests.engine.workflows.store.operating import change, state

pytestmark = pytest.mark.promise("T16")


def failed_caller(flows, signature_of, *broken):
    flows.broken.update(broken)
    result = flows._task("caller", lambda self: self.step.call("pay", signature_of())).delay()
    flows.work()
    assert state(flows, result.id) == "failed"
    flows.broken.clear()
    return result


@pytest.mark.parametrize("how", ["revoke", "cancel"])
def test_an_automatic_retry_does_not_run_a_stopped_child(flows, how):
    def pay(self):
        self.step.call("pay", flows.value.si("payout").set(task_id="payout", countdown=600))

    result = flows.flow(pay, autoretry_for=(Exception,), max_retries=2, default_retry_delay=0).delay()
    flows.work()
    if how == "revoke":
        flows.app.outbox.revoke("payout")
        flows.work()
    else:
        change(flows, "cancel", "payout")
    assert (state(flows, result.id), state(flows, "payout"), flows.runs) == ("failed", "cancelled", [])


def test_retrying_a_child_does_not_continue_a_revoked_caller(flows):
    def fulfil(self):
        try:
            self.step.call("pay", flows.value.si("pay").set(task_id="pay"))
        except OSError:
            flows.app.outbox.revoke(self.request.id)
            raise
        self.step.run("ship", flows.do, "ship")

    flows.broken.add("pay")
    flows.flow(fulfil).delay()
    flows.work()
    flows.broken.clear()
    change(flows, "retry", "pay")
    assert flows.ran("value") == ["pay"]


@pytest.mark.parametrize("canvas", [chain, group])
def test_a_call_without_finished_work_starts_anew_with_other_arguments(flows, canvas):
    cards = ["old", "older"]
    result = failed_caller(flows, lambda: canvas(*map(flows.value.si, cards)), *cards)
    cards[0] = "new"
    change(flows, "retry", result.id)
    assert (state(flows, result.id), sorted(flows.ran("value"))) == ("succeeded", ["new", "older"])


@pytest.mark.long_variants
@pytest.mark.parametrize(("canvas", "now"), [(group, "bc"), (group, "a"), (chain, "ac")])
def test_a_changed_call_that_has_partly_succeeded_is_refused_until_its_tasks_are_retried(flows, canvas, now):
    sellers = list("ab")
    result = failed_caller(flows, lambda: canvas(*(flows.value.si(one).set(task_id=one) for one in sellers)), "b")
    sellers[:] = now
    change(flows, "retry", result.id)
    assert "now calls other tasks or arguments" in flows.row(result)["last_error"]
    assert flows.ran("value") == ["a"]
    change(flows, "retry", "b")
    change(flows, "retry", result.id)
    assert (state(flows, result.id), flows.ran("value")) == ("succeeded", ["a", "b"])


def test_a_group_may_leave_out_the_members_that_have_succeeded(flows):
    def unpaid():
        return group(flows.value.si(seller) for seller in "abc" if seller not in flows.ran("value"))

    result = failed_caller(flows, unpaid, "b")
    change(flows, "retry", result.id)
    assert (state(flows, result.id), sorted(flows.ran("value"))) == ("succeeded", ["a", "b", "c"])


@pytest.mark.parametrize("sellers", ["b", "ab"])
def test_a_child_that_is_no_longer_stored_starts_anew_or_is_reported(timed, kit, sellers):
    result = failed_caller(timed, lambda: group(timed.value.si(one).set(task_id=one) for one in sellers), "b")
    change(timed, "cancel", "b")
    kit.run_for("8d")
    kit.outbox.twin.storage.expire("trigger_effects", at_once=True)
    change(timed, "retry", result.id)
    if sellers == "b":
        assert (state(timed, result.id), timed.ran("value")) == ("succeeded", ["b"])
    else:
        assert "retry with --from-start" in timed.row(result)["last_error"]


def test_one_retry_runs_the_whole_chain_of_a_cancelled_caller(timed, kit):
    value = timed.value
    inner = chain(value.si("a").set(countdown=600), value.si("b"), value.si("c"))
    middle = timed._task("middle", lambda self: self.step.call("inner", inner))
    result = timed._task("outer", lambda self: self.step.call("middle", middle.si().set(task_id="middle"))).delay()
    timed.work()
    change(timed, "cancel", "middle")
    kit.run_for("1m")
    change(timed, "retry", result.id)
    assert (state(timed, result.id), timed.ran("value")) == ("succeeded", ["a", "b", "c"])
