"""The checks of code that a resumed or retried run would repeat, skip or undo."""

from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery import current_task, group

from outbox_core import OutboxWarning
from outbox_core.tasks.steps.arguments import by_name, hash_arguments
from tests.tasks.steps.releases import Service

pytestmark = pytest.mark.promise("T29")


@pytest.fixture
def service(timed):
    return Service(timed)


SENDS = {
    "task": lambda flows: flows.value.delay("mail"),
    "ordinary": lambda flows: flows.plain.apply_async(("mail",), task_id="fixed"),
    "canvas": lambda flows: group(flows.value.s("mail")).delay(),
    "event": lambda flows: flows.app.outbox.publish("mailed"),
    "append": lambda flows: flows.app.outbox.append("default", type="mailed"),
    "signal": lambda flows: flows.app.outbox.signal("one", "mailed"),
}
WITH_IDS = {
    "task": lambda flows: flows.value.apply_async(("mail",), task_id="fixed"),
    "canvas": lambda flows: (flows.value.s("mail").set(task_id="a") | flows.total.s().set(task_id="b")).delay(),
    "event": lambda flows: flows.app.outbox.publish("mailed", event_id="fixed"),
    "signal": lambda flows: flows.app.outbox.signal("one", "mailed", signal_id="fixed"),
}


def sent(service, kit):
    return len(service.done) + len(kit.events()) + len(service.row.signals)


@pytest.mark.long_variants
@pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)
def test_call_outside_step_fires_before_the_repetition_even_if_the_task_catches_it(service, kit, send):
    def code(step):
        with suppress(Exception):
            send(service.flows)
        step.sleep("later", 1)

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, sent(service, kit)) == ("failed", 1)
    assert "call-outside-step:process" in service.error


def test_without_strict_the_call_is_repeated_with_a_warning(timed, kit):
    service = Service(timed, strict=False)
    service.start(lambda step: (timed.value.delay("mail"), step.sleep("later", 1)))
    with pytest.warns(OutboxWarning, match="a call of value is made outside a step"):
        kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail", "mail"])


@pytest.mark.parametrize("send", WITH_IDS.values(), ids=WITH_IDS)
def test_call_outside_step_passes_with_an_id(service, kit, send):
    service.start(lambda step: (send(service.flows), step.sleep("later", 1)))
    kit.run_to_the_end()
    assert (service.state, sent(service, kit)) == ("succeeded", 1)


def test_call_outside_step_passes_in_a_step_and_after_the_last_wait(service, kit):
    def code(step):
        step.run("mail", lambda: service.flows.value.delay("first").id)
        step.sleep("later", 1)
        service.flows.value.delay("second")

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["first", "second"])


def reserving(release, step):
    try:
        step.wait_for("paid")
    finally:
        release(step)


def test_call_while_suspending_fires(service):
    service.start(partial(reserving, lambda _: service.flows.value.apply_async(("release",), task_id="release")))
    assert (service.state, service.done) == ("failed", [])
    assert "call-while-suspending:process" in service.error


def test_call_while_suspending_passes_for_a_step(service):
    service.start(partial(reserving, lambda step: service.do(step, "release")))
    assert service.done == []
    service.signal("paid")
    assert (service.state, service.done) == ("succeeded", ["release"])


def test_a_shutdown_leaves_a_clean_up_call_to_the_next_run(service, monkeypatch):
    answers = iter([True])
    monkeypatch.setattr(service.outbox.tasks, "is_leaving", lambda: next(answers, False))

    def code(step):
        try:
            service.do(step, "ship")
        finally:
            service.flows.value.delay("release")

    service.start(code)
    assert (service.state, service.done) == ("succeeded", ["ship", "release"])


def charging(service, orders, name_of, step):
    for order in [one for one in orders if one not in service.done]:
        with suppress(ValueError):
            step.run(name_of(order), service.flows.do, order)


@pytest.mark.parametrize(("orders", "done"), [("ab", "a"), ("abc", "a"), ("acb", "ac")])
def test_step_arguments_changed_fires_for_a_loop_over_a_query(service, orders, done):
    service.flows.broken.add("b")
    service.start(partial(charging, service, orders, lambda _: "charge"))
    service.flows.broken.clear()
    service.change("retry")
    assert (service.state, service.done) == ("failed", list(done))
    assert "step-arguments-changed:process" in service.error


def test_step_arguments_changed_fires_for_a_loop_of_calls(service):
    def code(step):
        for order in [one for one in "abc" if one not in service.done]:
            step.call("charge", service.flows.value.s(order))

    service.start(code)
    assert (service.state, service.done) == ("failed", ["a"])


def test_step_arguments_changed_passes_with_the_id_in_the_name(service):
    service.flows.broken.add("b")
    service.start(partial(charging, service, "abc", lambda order: f"charge {order}"))
    service.flows.broken.clear()
    service.change("retry")
    assert (service.state, service.done) == ("succeeded", ["a", "b", "c"])


def test_step_arguments_changed_passes_for_a_single_step_and_for_times(service, kit):
    def code(step):
        step.run("once", str, uuid4())
        for _ in range(2):
            step.run("poll", str, datetime.now(UTC))
            step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert service.state == "succeeded"


def test_step_arguments_changed_passes_for_an_argument_that_is_new_in_each_run(service, kit):
    def code(step):
        token = uuid4()
        for order in "abc":
            step.run("charge", lambda *_: service.flows.do(order), order, token)  # noqa: B023 - it runs at once
            step.sleep("pause", 1)

    service.flows.broken.add("b")
    service.start(code)
    kit.run_to_the_end()
    service.flows.broken.clear()
    service.change("retry")
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["a", "b", "c"])


def charge_and_pause(service, step):
    for order in [one for one in "ab" if one not in service.done]:
        step.run("charge", service.flows.do, order)
        step.sleep("pause", 1)


def test_result_of_other_arguments_fires_for_a_loop_with_one_item_left(service, kit):
    service.start(partial(charge_and_pause, service))
    with pytest.warns(OutboxWarning, match="step 'charge' with new arguments.*result-of-other-arguments:process"):
        kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["a"])


def test_result_of_other_arguments_fires_before_a_replacement(service, kit):
    def charge_and_replace(step):
        charge_and_pause(service, step)
        current_task.replace(service.flows.value.si("replacement"))

    service.start(charge_and_replace)
    with pytest.warns(OutboxWarning, match="step 'charge' with new arguments"):
        kit.run_to_the_end()


def test_result_of_other_arguments_passes_for_a_time(service, kit, recwarn):
    service.start(lambda step: (step.run("note", max, datetime.now(UTC), datetime.now(UTC)), step.sleep("pause", 1)))
    kit.run_to_the_end()
    assert (service.state, list(recwarn)) == ("succeeded", [])


def test_step_arguments_changed_fires_if_the_first_use_of_a_name_is_removed(service):
    def code(step):
        step.wait_for("go")
        service.do(step, "email", "invoice")

    service.start(lambda step: (service.do(step, "email", "welcome"), code(step)))
    service.release(code)
    service.signal("go")
    assert "step-arguments-changed:process" in service.error


def capturing(value):
    return lambda: value


class Order:
    def __init__(self, **fields):
        vars(self).update(fields)

    def charge(self): ...

    def __getattr__(self, name):
        raise AssertionError(name)


@pytest.mark.parametrize(
    ("first", "second", "differs"),
    [
        ((str, Order(id=1, paid=False)), (str, Order(id=1, paid=True)), False),
        ((str, Order(id=1)), (str, Order(id=2)), True),
        ((Order(id=1).charge,), (Order(id=2).charge,), True),
        ((partial(str, 1),), (partial(str, 2),), True),
        ((str, {"_id": 1, "paid": False}), (str, {"_id": 1, "paid": True}), False),
        ((str, {"a": 1, "b": 2}), (str, {"b": 2, "a": 1}), False),
        ((str, {"sku": "a"}), (str, {"sku": "\udc80"}), True),
        ((str, SimpleNamespace(nonce="a")), (str, SimpleNamespace(nonce="b")), False),
        ((str, 1), (str, 1, "added"), False),
        ((str, [1, [2]]), (str, [1, [3]]), True),
        ((capturing(1),), (capturing(2),), True),
        ((capturing(Order(id=1)),), (capturing(Order(id=2)),), True),
        ((capturing([]),), (capturing([1]),), False),
        ((str, 10**5000), (str, 10**5000 + 1), True),
    ],
)
def test_the_hash_of_arguments_has_what_identifies_an_item(first, second, differs):
    old, new = (by_name(hash_arguments(function, args, {})) for function, *args in (first, second))
    assert any(old[name] != new[name] for name in old.keys() & new.keys()) is differs


def refunding(service, ship, step, *, reraises=True):
    try:
        return ship(step)
    except OSError:
        service.do(step, "refund")
        if reraises:
            raise
    raise LookupError


@pytest.mark.long_variants
@pytest.mark.parametrize("how", ["run", "call"])
@pytest.mark.parametrize("retries", [(), (OSError,)])
def test_handled_step_retried_fires(timed, kit, how, retries):
    service = Service(timed, autoretry_for=retries)
    ship = {"run": lambda step: service.do(step, "ship"), "call": lambda step: step.call("ship", timed.value.s("ship"))}
    timed.broken.add("ship")
    service.start(partial(refunding, service, ship[how]))
    timed.broken.clear()
    kit.run_to_the_end()
    assert ("step 'ship' is retried, although step 'refund' has handled" in service.error) == bool(retries)
    assert service.change("retry").needs_despite == ("refund",)
    assert (service.state, service.done) == ("failed", ["refund"])
    service.change("retry", from_start=True)
    assert service.done == ["refund", "ship"]


def test_handled_step_retried_passes_for_a_new_exception(service):
    service.flows.broken.add("ship")
    service.start(partial(refunding, service, lambda step: service.do(step, "ship"), reraises=False))
    service.flows.broken.clear()
    service.change("retry")
    assert (service.done, service.error) == (["refund"], "LookupError: ")


def test_handled_step_retried_passes_for_collected_errors(service):
    def code(step):
        errors = []
        for name in "ab":
            try:
                service.do(step, name)
            except OSError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("some have failed", errors)

    service.flows.broken.add("a")
    service.start(code)
    assert service.row.error_step == "a"
    service.flows.broken.clear()
    service.change("retry", despite=["b"])
    assert (service.state, service.done) == ("succeeded", ["b", "a"])


def test_step_not_reached_fires_for_a_renamed_step(service):
    service.flows.broken.add("ship")
    service.start(lambda step: (service.do(step, "charge"), service.do(step, "ship")))
    service.flows.broken.clear()
    service.release(lambda step: (service.do(step, "pay"), service.do(step, "ship")))
    with pytest.warns(OutboxWarning, match="did not reach step 'charge'") as caught:
        service.change("retry")
    warning, code = caught.pop(OutboxWarning), service.task.run.__code__
    assert (warning.filename, warning.lineno) == (code.co_filename, code.co_firstlineno)
    assert [service.row.steps[position].name for position in service.row.unreached_steps] == ["charge"]


def test_step_not_reached_passes_for_the_handler_of_a_retried_step(timed):
    service = Service(timed, allow=["handled-step-retried"])
    timed.broken.add("ship")
    service.start(partial(refunding, service, lambda step: service.do(step, "ship")))
    timed.broken.clear()
    service.change("retry")
    assert (service.state, service.done) == ("succeeded", ["refund", "ship"])


def test_step_not_reached_passes_for_a_removed_step(service):
    def code(step):
        step.wait_for("review")
        step.wait_for("payment")
        service.do(step, "ship")

    service.start(lambda step: (service.do(step, "scan"), code(step)))
    service.release(code)
    service.signal("review")
    service.flows.broken.add("ship")
    service.signal("payment")
    service.flows.broken.clear()
    service.change("retry")
    assert (service.state, service.row.unreached_steps) == ("succeeded", {"0"})
