"""What the later runs of a workflow see of its started calls."""

from contextlib import suppress
from datetime import timedelta

import pytest

from outbox_core.engine.workflows.chords import END
from outbox_core.errors import InvalidInputError
from tests.workflows.releases import OPERATOR
from tests.workflows.small_pages import pages_of_two_steps
from tests.workflows.started import Order

pytestmark = pytest.mark.promise("T13")


@pytest.fixture
def order(timed, kit):
    return Order(timed, kit)


def test_the_time_after_a_start_is_the_same_when_its_call_runs_again(order):
    times = set()

    def code(step):
        call = step.start("job", order.job("a"))
        times.add(step.now())
        return call.get()

    order.broken.add("a")
    order.run(code)
    order.broken.clear()
    order.change("retry")
    assert (order.after(), len(times)) == ("a", 1)


def test_the_time_after_a_chosen_call_is_not_the_timeout(order):
    def code(step):
        began = step.now()
        step.receive("first", step.start("job", order.job("a", 60)), timeout=600)
        return step.now() - began < timedelta(seconds=120)

    assert order.run(code) is True


def test_a_start_that_has_failed_raises_in_every_run(order):
    def code(step):
        with pytest.raises(InvalidInputError):
            step.start("job", order.job("a").set(task_id="one"))
        step.sleep("next run", 1)
        return "caught"

    assert order.run(code) == "caught"


def test_a_caught_error_is_raised_again_although_an_operator_has_repaired_the_call(order):
    def code(step):
        call = step.start("job", order.job("a").set(task_id="job"))
        with pytest.raises(OSError, match="a is down"):
            call.get()
        step.wait_for("repaired")
        outcome = call.get(propagate=False)
        step.sleep("next run", 1)
        return outcome

    order.broken.add("a")
    order.run(code)
    order.broken.clear()
    order.outbox.find_tasks("job").change("retry", **OPERATOR)
    order.after()
    order.signal("repaired")
    assert order.after() == "a"


def test_the_steps_after_a_caught_error_stay_when_outcomes_replace_it(order):
    def code(step):
        step.run("first", int)  # Only then can the failed call list pages.
        call = step.start("job", order.job("a"))
        with suppress(OSError):
            call.get()
        for _ in range(6):
            order.do(step, "work")
        call.get(propagate=False)
        step.sleep("next run", 1)
        return "ended"

    order.broken.add("a")
    with pages_of_two_steps():
        assert (order.run(code), order.done) == ("ended", ["work"] * 6)


def test_no_retry_repeats_a_call_on_whose_returned_error_a_step_has_acted(order):
    def code(step):
        call = step.start("job", order.job("a"))
        call.get(propagate=False)
        order.do(step, "refund")
        return call.get()

    order.broken.add("a")
    order.run(code)
    order.broken.clear()
    order.change("retry", despite=["refund"])
    assert (str(order.after()), order.done) == ("a is down", ["refund"])


def test_a_new_step_does_not_take_the_position_of_a_call_that_runs_again(order):
    def repaired(step):
        order.do(step, "repair")
        return step.start("job", order.job("a")).get()

    order.broken.add("a")
    order.run(lambda step: step.start("job", order.job("a")).get())
    order.broken.clear()
    order.release(repaired)
    order.change("retry")
    assert (order.after(), order.done) == ("a", ["repair", "a"])


@pytest.mark.promise("T30")
def test_a_new_step_between_a_start_and_its_open_get_is_held(order):
    def changed(step):
        call = step.start("job", order.job("a", 600))
        order.do(step, "new")
        return call.get()

    order.start(lambda step: step.start("job", order.job("a", 600)).get())
    order.release(changed)
    order.after()
    assert (bool(order.held_at), order.done) == (True, ["a"])


def test_a_result_resumes_a_receive_without_the_end_of_a_chord(order):
    assert order.run(lambda step: step.receive("first", step.start("job", order.quick("a"))).get()) == "a"
    assert END not in {effect.bot_id for effect in order.kit.effects()}
