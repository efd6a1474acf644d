"""Nothing waits for ever for a chain that one of its tasks has stopped."""

import pytest
from celery import chord
from celery.exceptions import ChordError

from outbox_core.errors import DefinitiveError


@pytest.fixture(params=["assigned", "emptied"])
def stop(request, flows):
    def stop(task, *_):
        if request.param == "assigned":
            task.request.chain = None
        else:
            task.request.chain.clear()
        return "found"

    return flows.flow(stop)


def test_the_caller_gets_an_error_that_it_can_handle(flows, stop):
    def ask(task):
        try:
            task.step.call("ask", flows.value.si(1) | stop.s() | flows.value.si(2) | flows.value.si(3))
        except DefinitiveError as error:
            return str(error)

    result = flows.flow(ask).delay()
    flows.work()
    assert flows.result(result).endswith("has stopped its chain")
    assert (flows.ran("value"), flows.unfinished()) == ([1], {})


def test_a_chord_fails_without_calling_its_body(flows, stop):
    result = chord([stop.s() | flows.value.si(1), flows.value.si(2)], flows.total.s()).delay()
    flows.work()
    with pytest.raises(ChordError, match="has stopped its chain"):
        flows.result(result)
    assert flows.runs == [("value", 2)]


@pytest.mark.parametrize("then", ["retry", "replace"])
def test_the_caller_ends_if_the_task_goes_on_without_its_chain(flows, then):
    def leave(task):
        task.request.chain = None
        if then == "replace":
            task.replace(flows.value.si("instead"))
        if not task.request.retries:
            task.retry(countdown=0)

    chain = flows.flow(leave).si() | flows.value.si("never")
    result = flows.flow(lambda task: task.step.call("ask", chain)).delay()
    flows.work()
    assert flows.row(result)["state"] == "failed"
    assert "never" not in flows.ran("value")


def test_a_task_ends_if_the_chain_that_replaced_it_is_stopped(flows, stop):
    result = flows.become.delay(stop.si() | flows.value.si("never"))
    flows.work()
    assert flows.app.outbox.progress(result.id).state == "cancelled"
