"""No started call goes on unnoticed after the workflow above it has ended."""

import pytest
from celery import group
from celery.exceptions import Ignore

from tests.workflows.releases import OPERATOR
from tests.workflows.started import Order

pytestmark = pytest.mark.promise("T18")


@pytest.fixture
def order(timed, kit):
    """`order.failing` is the signature of a task that starts the job "left", and then fails."""
    order = Order(timed, kit)

    def fails(task):
        task.step.start("job", order.job("left", 600))
        raise OSError

    order.failing = timed.flow(fails).s
    return order


@pytest.mark.parametrize("how", ["revoke", "cancel"])
@pytest.mark.parametrize("is_group", [False, True])
def test_a_stop_reaches_the_calls_of_a_failed_task_at_once(order, how, is_group):
    def code(step):
        step.start("part", group(order.failing(), order.job("member", 600)) if is_group else order.failing())
        step.wait_for("never")

    order.run(code, 60)
    if how == "revoke":
        order.outbox.revoke("one")
    else:
        order.outbox.find_tasks("one").change(how, **OPERATOR)
    jobs = [task.task_id for task in order.outbox.find_tasks() if task.name.endswith("job")]
    assert [row.is_revoked for row in order.outbox.tenant("default").effects.relatives(jobs)] == [True] * (1 + is_group)


@pytest.mark.parametrize("how", ["revoke", "ignore", "discard"])
def test_a_workflow_that_gives_up_a_failed_call_stops_what_that_has_started(order, how):
    def code(step):
        call = step.receive("ended", step.start("part", order.failing()))
        if how == "ignore":
            raise Ignore
        return call.revoke() if how == "revoke" else call.get()

    order.run(code, 60)
    if how == "discard":
        order.change("cancel")
    order.after()
    assert order.done == []


@pytest.mark.promise("T30")
def test_an_allowed_early_return_is_held_while_a_started_call_is_unfinished(timed, kit):
    order = Order(timed, kit, allow=["step-not-reached"])
    order.start(lambda step: step.receive("first", [step.start("job", order.job("a", 600)), "stop"]))
    order.release(lambda _step: None)
    order.signal("stop")
    assert order.held_at


@pytest.mark.parametrize("terminate", [False, True])
def test_revoke_passes_on_terminate(order, terminate):
    def code(step):
        call = step.start("job", order.job("a").set(task_id="job"))
        call.revoke(terminate=terminate)
        return order.outbox.tenant("default").effects.relatives(["job"])[0].is_terminated

    assert order.run(code) is terminate


def test_revoke_passes_through_two_failed_tasks(order):
    def middle(task):
        task.step.call("part", order.failing())

    signature = order.flows.flow(middle).s()
    order.run(lambda step: step.receive("ended", step.start("middle", signature)).revoke())
    assert (order.state, order.done) == ("succeeded", [])
