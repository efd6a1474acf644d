"""The checks of code that a resumed or retried run would repeat, skip or undo."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery import current_task
from celery.exceptions import Ignore

from outbox_core import OutboxWarning, install
from outbox_core.tasks.values.hashing import by_name, hash_arguments
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T29")


@pytest.fixture
def service(timed):
    return Service(timed)


def charging(service, orders, name_of, step):
    for order in [one for one in orders if one not in service.done]:
        with suppress(ValueError):
            step.run(name_of(order), service.flows.do, order)


@pytest.mark.parametrize(("orders", "done"), [("ab", "a"), ("abc", "a"), ("acb", "ac")])
def test_step_arguments_changed_fires_for_a_loop_over_a_query(service, kit, orders, done):
    service.flows.broken.add("b")
    service.start(partial(charging, service, orders, lambda _: "charge"))
    service.flows.broken.clear()
    service.change("retry")
    kit.run_for(3)
    assert (service.state, service.done) == ("failed", list(done))
    assert "step-arguments-changed:process" in service.error


def test_step_arguments_changed_fires_for_a_loop_of_calls(service, kit):
    def code(step):
        for order in [one for one in "abc" if one not in service.done]:
            step.call("charge", service.flows.value.s(order))

    service.start(code)
    kit.run_for(3)
    assert (service.state, service.done) == ("failed", ["a"])


def test_a_loop_over_a_query_with_ids_in_its_names_goes_on_if_the_app_allows_changes(service):
    service.flows.broken.add("b")
    service.start(partial(charging, service, "abc", lambda order: f"charge {order}"))
    service.flows.broken.clear()
    service.change("retry")
    assert (service.state, service.done) == ("failed", ["a"])
    install(service.flows.app, allow="workflow-changed:process")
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


def test_a_new_token_in_each_step_costs_one_second_look(service, kit, cli):
    runs = []

    def code(step):
        runs.append(kit.now)
        for order in "abcd":
            step.run("charge", lambda order, _token: service.flows.do(order), order, uuid4())
            step.sleep("pause", 10)

    service.start(code)
    kit.run_for(1)
    service.resume()
    assert cli("tasks", "check", "--yes", "--json")["departures"] == []
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", list("abcd"))
    assert [(later - earlier).total_seconds() for earlier, later in pairwise(runs)].count(2) == 1


def test_a_new_token_does_not_hide_a_shifted_item(service, kit):
    def code(step):
        for order in [one for one in "abc" if one not in service.done]:
            step.run("charge", lambda order, _token: service.flows.do(order), order, uuid4())
            step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("failed", ["a"])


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


def test_step_arguments_changed_fires_if_a_use_of_a_name_is_moved(service, kit):
    def code(first, second, step):
        service.do(step, "email", first)
        step.wait_for("go")
        service.do(step, "email", second)

    service.start(partial(code, "welcome", "invoice"))
    service.release(partial(code, "invoice", "welcome"))
    service.signal("go")
    kit.run_for(3)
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
@pytest.mark.parametrize("retried_by", ["nothing", "autoretry_for", "the task"])
def test_handled_step_retried_fires(timed, kit, how, retried_by):
    service = Service(timed, autoretry_for=(OSError,) * (retried_by == "autoretry_for"), retry_steps=False)
    ship = {"run": lambda step: service.do(step, "ship"), "call": lambda step: step.call("ship", timed.value.s("ship"))}

    def code(step):
        try:
            refunding(service, ship[how], step)
        except OSError:
            if retried_by == "the task":
                service.task.retry(countdown=1)
            raise

    timed.broken.add("ship")
    service.start(code)
    timed.broken.clear()
    kit.run_to_the_end()
    is_refused = "step 'ship' is retried, although step 'refund' has handled" in service.error
    assert is_refused == (retried_by == "the task")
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


def guarded(service, step):
    if "charge" in service.done:
        return
    service.do(step, "charge")
    step.wait_for("packed") if service.waits else None
    service.do(step, "ship")


def interrupt(service, code, *, waits):
    """Start a workflow, and let it continue after a signal or after an operator's retry."""
    service.waits = waits
    service.flows.broken.add("ship")
    service.start(partial(code, service))
    service.flows.broken.clear()
    service.signal("packed") if waits else service.change("retry")


@pytest.mark.parametrize("way_out", ["allow", "accept", "patch"])
def test_step_not_reached_fires_and_holds_a_run_that_returns_before_its_wait(service, cli, way_out):
    with pytest.warns(OutboxWarning, match=r"process is held.*in a step.*\[step-not-reached:process\]"):
        interrupt(service, guarded, waits=True)
    assert (service.state, service.done) == ("suspended", ["charge"])
    assert "`step-not-reached:process`" in " ".join(cli("tasks", "show", "one").split())
    if way_out == "allow":
        install(service.flows.app, allow="step-not-reached:process")
    elif way_out == "patch":
        service.release(lambda step: (service.do(step, "charge"), step.wait_for("packed"), service.do(step, "ship")))
    service.change("run", accept_changes=True) if way_out == "accept" else service.resume()
    assert (service.state, "ship" in service.done) == ("succeeded", way_out == "patch")


def test_ignore_before_the_wait_is_held_like_a_return(service):
    def code(service, step):
        guarded(service, step)
        raise Ignore

    with pytest.warns(OutboxWarning, match="step-not-reached"):
        interrupt(service, code, waits=True)
    assert service.state == "suspended"


def guarded_call(service, step):
    if "charge" not in service.done:
        service.flows.value.delay("charge")
        service.do(step, "ship")


@pytest.mark.parametrize("code", [guarded, guarded_call])
def test_a_retried_run_that_returns_before_finished_work_fails(service, code):
    interrupt(service, code, waits=False)
    assert (service.state, service.done) == ("failed", ["charge"])
    assert "step-not-reached:process" in service.error
    install(service.flows.app, allow="step-not-reached:process")
    service.change("retry")
    assert service.state == "succeeded"


def test_an_accepted_change_does_not_exempt_a_later_return(service):
    service.start(lambda step: step.wait_for("old"))
    service.waits = False
    service.release(lambda step: (step.wait_for("new"), guarded(service, step)))
    service.change("run", accept_changes=True)
    service.flows.broken.add("ship")
    service.signal("new")
    service.change("retry")
    assert "step-not-reached:process" in service.error


def test_a_retried_run_is_not_replaced_before_its_finished_steps(service):
    def code(service, step, *, replaces=False):
        service.do(step, "first")
        if replaces:
            service.task.replace(service.flows.value.s("second"))
        service.do(step, "second")
        service.do(step, "ship")

    service.flows.broken.add("ship")
    service.start(partial(code, service))
    service.release(partial(code, service, replaces=True))
    service.change("retry")
    assert (service.state, service.done) == ("failed", ["first", "second"])
    assert "it called replace before step 'second'" in service.error


@pytest.mark.parametrize(
    ("refused", "says"),
    [
        (lambda step: [step.run("more", int) for _ in range(4)], "task process: a task has at most 3 steps"),
        (lambda step: step.run("outer", step.run, "inner", int), "cannot be inside step 'outer'"),
        (lambda step: step.run("charge", object), "step 'charge'"),
    ],
    ids=["too many steps", "nested step", "result that cannot be stored"],
)
def test_a_task_cannot_catch_the_refusal_of_a_step(timed, monkeypatch, refused, says):
    monkeypatch.setattr("outbox_core.workflows.table.MAX_STEPS", 3)
    service = Service(timed, autoretry_for=(Exception,))

    def code(step):
        with suppress(Exception):
            refused(step)
        with suppress(Exception):
            timed.value.delay("refund")

    service.start(code)
    assert (service.state, service.done) == ("failed", [])
    assert says in service.error


def test_a_race_of_two_waits_fails_although_nothing_awaits_the_error(timed):
    service = Service(timed, is_async=True)

    async def code(step):
        waits = [asyncio.create_task(step.wait_for("cancel")), asyncio.create_task(step.sleep("period", 60))]
        await asyncio.gather(*waits, return_exceptions=True)

    service.start(code)
    assert service.state == "failed"
    assert "a task waits for one thing at a time" in service.error


def test_step_not_reached_passes_for_the_handler_of_a_retried_step(timed):
    service = Service(timed, allow=["handled-step-retried"])
    timed.broken.add("ship")
    service.start(partial(refunding, service, lambda step: service.do(step, "ship")))
    timed.broken.clear()
    service.change("retry")
    assert (service.state, service.done) == ("succeeded", ["refund", "ship"])


def test_a_shortened_loop_is_found_although_an_earlier_release_has_left_no_unfinished_items(service, kit):
    def code(step):
        for order in [one for one in "ab" if one not in service.done]:
            step.run("charge", service.flows.do, order)

    service.flows.broken.add("b")
    service.start(code)
    service.outbox.store.database["trigger_effects"].update_many({}, {"$unset": {"unfinished_items": ""}})
    service.flows.broken.clear()
    for _ in range(2):
        service.change("retry")
        kit.run_for(3)
        assert (service.state, service.done) == ("failed", ["a"])


def test_a_retried_call_keeps_the_old_path_of_a_patch_before_a_finished_step(service):
    service.flows.broken.add("last")
    service.start(lambda step: [service.do(step, "old"), service.do(step, "last")])
    service.release(lambda step: [service.do(step, "new" if step.patched("p") else "old"), service.do(step, "last")])
    service.flows.broken.clear()
    service.change("retry")
    assert (service.state, service.done) == ("succeeded", ["old", "last"])


def test_a_call_that_code_without_its_patch_has_continued_stays_on_the_old_path(service, kit):
    def code(step, *, has_patch=True):
        is_new = has_patch and step.patched("p")
        step.wait_for("first")
        service.do(step, "new" if is_new else "old")
        step.wait_for("second")

    service.start(code)
    service.release(partial(code, has_patch=False))
    service.signal("first")
    service.release(code)
    service.signal("second")
    kit.run_for(3)
    assert (service.state, service.done) == ("succeeded", ["old"])
