"""What a release may change about the undos of calls in progress."""

import asyncio

import pytest

from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T30")


def order(service, name="charge", *, adds=True, drops=False, wait="paid"):
    def code(step):
        if adds:
            step.add_undo(name, service.flows.value.si("refund"))
        if drops:
            step.drop_undo(name)
        service.do(step, name)
        step.wait_for(wait)

    return code


@pytest.mark.parametrize("change", [{"name": "hold"}, {"drops": True, "wait": "other"}], ids=["renames", "drops"])
def test_a_release_that_is_held_changes_no_undo(flows, change):
    service = Service(flows)
    service.start(order(service))
    service.release(order(service, **change))
    service.resume()
    assert service.held_at
    service.release(order(service))
    service.resume()
    service.change("cancel")
    assert service.done == ["charge", "refund"]


def test_a_retry_that_fails_its_check_adds_no_undo(flows):
    def first(step):
        step.add_undo("charge", flows.value.si("refund"), on_failure=False)
        service.do(step, "charge")
        raise KeyError

    service = Service(flows)
    service.start(first)
    service.release(order(service, "hold"))
    service.change("retry")
    assert "before step 'charge'" in service.error
    service.change("cancel")
    assert service.done == ["charge", "refund"]


def test_a_release_can_add_an_undo_to_a_finished_step(flows):
    service = Service(flows)
    service.start(order(service, adds=False))
    service.release(order(service))
    service.resume()
    service.change("cancel")
    assert service.done == ["charge", "refund"]


def with_undos(service, *names, fails=None):
    def code(step):
        for name in names:
            step.add_undo(name, service.flows.value.si(f"undo {name}"), on_failure=False)
        if fails == "before the step":
            raise KeyError
        step.run("charge", lambda: {}["card"] if fails == "in the step" else service.flows.do("charge"))
        if fails == "after the step":
            raise KeyError
        step.wait_for("paid")

    return code


def test_a_call_is_held_if_a_release_renames_only_its_undo(flows):
    service = Service(flows)
    service.start(with_undos(service, "charge"))
    service.release(with_undos(service, "refund"))
    service.signal("paid")
    assert service.held_at == "a path without undo 'charge'"
    service.change("cancel")
    assert service.done == ["charge", "undo charge"]


def test_an_accepted_change_keeps_both_undos(flows):
    service = Service(flows)
    service.start(with_undos(service, "charge"))
    service.release(with_undos(service, "refund"))
    service.resume()
    service.change("run", accept_changes=True)
    assert not service.held_at
    service.change("cancel")
    assert service.done == ["charge", "undo refund", "undo charge"]


@pytest.mark.parametrize("is_call", [False, True], ids=["step", "call"])
def test_a_renamed_undo_replaces_that_of_a_step_which_is_repeated(flows, is_call):
    def charging(name):
        def code(step):
            step.add_undo(name, flows.value.si(f"undo {name}"), on_failure=False)
            if is_call:
                step.call("charge", flows.value.si("charge"))
            else:
                step.run("charge", flows.do, "charge")
            step.wait_for("paid")

        return code

    service = Service(flows)
    flows.broken.add("charge")
    service.start(charging("charge"))
    flows.broken.clear()
    service.release(charging("refund"))
    service.change("retry")
    service.resume()
    assert (service.state, service.held_at) == ("suspended", "")
    service.change("cancel")
    assert service.done == ["charge", "undo refund"]


def test_a_retry_fails_if_a_release_renames_only_the_undo_of_a_finished_step(flows):
    service = Service(flows)
    service.start(with_undos(service, "charge", fails="after the step"))
    service.release(with_undos(service, "refund"))
    service.change("retry")
    assert "with another undo in place of 'charge'" in service.error
    service.change("cancel")
    assert service.done == ["charge", "undo charge"]


def test_a_run_that_raises_before_it_could_be_held_adds_no_renamed_undo(flows):
    service = Service(flows)
    service.start(with_undos(service, "charge"))
    service.release(with_undos(service, "refund", fails="before the step"))
    service.resume()
    assert service.state == "failed"
    service.change("cancel")
    assert service.done == ["charge", "undo charge"]


@pytest.mark.parametrize("fails", [None, "in the step", "after the step"])
def test_a_release_can_add_an_undo_before_the_stored_ones(flows, fails):
    service = Service(flows)
    service.start(with_undos(service, "reserve", "charge", fails=fails))
    service.release(with_undos(service, "notify", "reserve", "charge"))
    service.change("retry" if fails else "run")
    assert (service.state, service.held_at) == ("suspended", "")
    service.change("cancel")
    assert sorted(service.done) == ["charge", "undo charge", "undo notify", "undo reserve"]


def test_a_retry_can_try_another_step_with_its_own_undo(flows):
    def rent(name, function):
        def code(step):
            step.add_undo(name, flows.value.si(f"undo {name}"), on_failure=False)
            step.run(name, function)
            step.wait_for("paid")

        return code

    service = Service(flows)
    service.start(rent("first", lambda: {}["machine"]))
    service.release(rent("second", lambda: 1))
    service.change("retry")
    service.resume()
    assert (service.state, service.held_at) == ("suspended", "")
    service.change("cancel")
    assert service.done == ["undo second", "undo first"]


def test_a_call_is_held_if_a_new_undo_takes_the_place_of_one_with_its_name(flows):
    def charging(*with_undo):
        def code(step):
            for part in ("deposit", "balance"):
                if part in with_undo:
                    step.add_undo("charge", flows.value.si(f"undo {part}"))
                service.do(step, "charge", part)
            step.wait_for("paid")

        return code

    service = Service(flows)
    service.start(charging("balance"))
    service.release(charging("deposit", "balance"))
    service.resume()
    assert service.held_at
    service.change("cancel")
    assert service.done == ["deposit", "balance", "undo balance"]


def test_a_release_can_add_an_undo_although_a_handler_has_left_one(flows):
    def first(step):
        service.do(step, "charge")
        try:
            int("no answer")
        except ValueError:
            step.add_undo("ticket", flows.value.si("undo ticket"), on_failure=False)
            service.do(step, "ticket")
            raise

    service = Service(flows)
    service.start(first)
    service.release(with_undos(service, "charge"))
    service.change("retry", despite=["ticket"])
    assert (service.state, service.held_at) == ("suspended", "")
    service.change("cancel")
    assert service.done[2:] == ["undo charge", "undo ticket"]


def test_the_body_adds_an_undo_before_a_branch_has_met_its_own_again(flows):
    async def code(step):
        async def ask():
            if service.done:  # It is slower when the call resumes.
                await has_rented.wait()
            await step.add_undo("ask", flows.value.si("undo ask"))
            await service.do(step, "ask")
            is_asking.set()
            await step.wait_for("answer")

        async def prepare():
            await is_asking.wait()
            await asyncio.sleep(0.2)

        def rent():
            flows.do("rent")
            service.outbox.revoke("one")

        is_asking, has_rented = asyncio.Event(), asyncio.Event()
        branch = asyncio.create_task(ask())
        try:
            await step.run("prepare", prepare)
            await step.add_undo("rent", flows.value.si("undo rent"))
            await step.run("rent", rent)
        finally:
            has_rented.set()
            await branch

    service = Service(flows, is_async=True)
    service.start(code)
    service.signal("answer")
    assert service.done == ["ask", "rent", "undo rent", "undo ask"]
