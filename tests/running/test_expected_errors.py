"""An exception in `throws` is a task's answer."""

import pytest
from celery import chord
from celery.exceptions import ChordError

from outbox_core import DurableTask
from tests.engine.workflows.store.operating import state
from tests.tasks.canvas.shop import OPERATOR

pytestmark = pytest.mark.promise("T20")


@pytest.fixture
def order(flows):
    flows.broken.add("sold out")
    return flows._task("order", lambda _, what: flows.do(what), throws=(OSError,), ordering_key=lambda _: "cart")


def test_an_expected_error_reaches_the_caller_and_the_error_links_and_is_no_dead_letter(flows, order):
    result = order.apply_async(("sold out",), link_error=flows.errback.s(), link=flows.value.si("link"))
    order.delay("next")
    flows.work()
    flows.work()
    assert (result.state, type(result.result)) == ("FAILURE", OSError)
    assert (sorted(flows.runs), flows.unfinished()) == ([("errback", result.id), ("value", "next")], {})
    outbox = flows.app.outbox
    (task,) = outbox.find_tasks(state="raised")
    assert (task.task_id, task.error) == (result.id, "OSError: sold out is down")
    assert result.id not in [task.task_id for task in outbox.find_tasks(state="succeeded")]
    assert "succeeded" not in repr(outbox.task(result.id))
    assert outbox.find_tasks(name="order").change("retry", **OPERATOR).settled == 0


def test_an_expected_error_fails_a_chord_and_reaches_a_calling_task(flows, order):
    def checkout(self):
        try:
            self.step.call("order", order.si("sold out"))
        except OSError as error:
            return flows.do(str(error))

    body = chord([order.si("sold out"), flows.value.si(1)], flows.total.s()).delay()
    flows.flow(checkout).delay()
    for _ in range(3):
        flows.work()
    assert (type(body.result), flows.unfinished()) == (ChordError, {})
    assert "sold out is down" in flows.ran("value")


def test_an_expected_error_ends_the_task_that_its_chain_has_replaced(flows, order):
    result = flows._task("start", lambda self: self.replace(order.si("sold out") | flows.value.si(1))).delay()
    for _ in range(2):
        flows.work()
    assert (result.state, bool(flows.row(result)["done_at"])) == ("FAILURE", True)


def test_retries_come_first_and_other_errors_are_still_dead_letters(flows):
    options = {"throws": (OSError,), "autoretry_for": (OSError,), "max_retries": 2, "default_retry_delay": 0}
    flows.broken.add("down")
    retried = flows._task("retried", lambda _: flows.do("down"), **options).delay()
    broken = flows._task("broken", lambda _: 1 / 0, **options).delay()
    flows.work()
    assert (state(flows, retried.id), flows.row(retried)["retries"], state(flows, broken.id)) == ("raised", 2, "failed")


@pytest.mark.parametrize(("typing", "state"), [(True, "pending"), (False, "failed")])
def test_wrong_arguments_wait_for_other_workers_only_if_callers_check_them(app, kit, typing, state):
    @app.task(name="shop.welcome", base=DurableTask, typing=typing, shared=False)
    def welcome(user): ...

    app.outbox_installation.tasks.has_other_workers = True
    app.send_task("shop.welcome", ["ann"], {"language": "de"})
    kit.drain_and_run_all()
    assert [effect.state for effect in kit.effects()] == [state]
