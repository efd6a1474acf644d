"""An operator's retry of a task that has finished steps after its error."""

import shlex
from contextlib import suppress
from functools import partial

import pytest
from celery.exceptions import TimeLimitExceeded

from outbox_core import InvalidInputError
from tests.workflows.releases import OPERATOR, Service

pytestmark = pytest.mark.promise("T29")


def order(service, step, *, in_step=True, handlers=("refund",)):
    service.do(step, "charge")
    try:
        if not in_step and "ship" in service.flows.broken:
            service.flows.do("ship")
        service.do(step, "ship")
    except OSError:
        for name in handlers:
            service.do(step, name)
        raise


def refunded(flows, *, in_step=True, handlers=("refund",), **options):
    service = Service(flows, **options)
    flows.broken.add("ship")
    service.start(partial(order, service, in_step=in_step, handlers=handlers))
    flows.broken.clear()
    assert (service.state, service.done) == ("failed", ["charge", *handlers])
    return service


def edit(service, update):
    service.outbox.store.database["trigger_effects"].update_one({"_id": service.row.effect_id}, update)


ROUTES = {
    "id": lambda service: partial(service.outbox.find_tasks("one").change, "retry"),
    "filter": lambda service: partial(service.outbox.find_tasks(name="process").change, "retry"),
    "error": lambda service: partial(service.outbox.find_tasks(error="OSError").change, "retry"),
    "letter": lambda service: partial(service.outbox.replay_letters, service.row.effect_id),
    "letters": lambda service: service.outbox.dead_letters().replay,
}


@pytest.mark.long_variants
@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
@pytest.mark.parametrize("in_step", [True, False])
def test_a_retry_is_refused_until_it_names_each_step(timed, route, in_step):
    service = refunded(timed, in_step=in_step, handlers=("refund", "tell 'em"))
    retry = partial(route(service), **OPERATOR)
    for dry_run in (True, False):
        report = retry(despite=["refund"], dry_run=dry_run)
        assert (report.settled, report.failed, report.needs_despite) == (0, 1, ("tell 'em",))
        assert shlex.split(report.failures[service.row.effect_id].partition("add ")[2]) == ["--despite", "tell 'em"]
        with pytest.raises(InvalidInputError, match="no selected failed task has finished a step 'refnud'"):
            retry(despite=["refund", "tell 'em", "refnud"], dry_run=dry_run)
    assert service.state == "failed"
    assert retry(despite=["refund", "tell 'em"]).settled == 1
    assert not any(step.handled_by for step in service.row.set_aside_steps)
    timed.work()
    assert (service.state, service.done[-1]) == ("succeeded", "ship")


def test_a_retry_by_filter_skips_only_the_refused_task(timed):
    service = refunded(timed)
    timed.broken.add("charge")
    service.task.apply_async(task_id="two")
    timed.work()
    for dry_run in (True, False):
        report = service.outbox.find_tasks(name="process").change("retry", **OPERATOR, dry_run=dry_run)
        assert (report.settled, list(report.failures)) == (1, [service.row.effect_id])


@pytest.mark.parametrize(("is_nested", "from_start"), [(False, False), (True, False), (False, True)])
@pytest.mark.parametrize("raises", [False, True])
def test_a_retry_of_a_called_task_names_the_steps_that_have_handled_its_failure(timed, raises, is_nested, from_start):
    def code(step):
        try:
            step.call("ship", (middle.s() if is_nested else shipping).set(task_id="called"))
        except OSError:
            service.do(step, "refund")
            if raises:
                raise

    service = Service(timed)
    shipping = timed.value.si("ship")

    @partial(type(timed.app).task, timed.app, name="middle", bind=True, shared=False)
    def middle(task):
        task.step.call("ship", shipping)

    timed.broken.add("ship")
    service.start(code)
    timed.broken.clear()
    failed = service.outbox.find_tasks(name=timed.value.name, state="failed")
    retry = partial(failed.change, "retry", from_start=from_start, **OPERATOR)
    for dry_run in (True, False):
        report = retry(dry_run=dry_run)
        assert (report.settled, report.needs_despite) == (0, ("refund",))
    assert "its caller process (one) finished the step 'refund'" in "".join(report.failures.values())
    assert retry(despite=["refund"]).settled == 1
    timed.work()
    assert service.done == ["refund", "ship"]


def test_despite_applies_only_to_a_retry(timed):
    with pytest.raises(InvalidInputError, match="applies only to"):
        refunded(timed).change("cancel", despite=["refund"])


def test_allow_exempts_a_whole_task(timed):
    service = refunded(timed, in_step=False, allow="handled-step-retried:process")
    report = service.change("retry")
    assert (report.needs_despite, report.warnings, service.state) == ((), (), "succeeded")


def test_allow_exempts_one_step(timed):
    service = refunded(timed, handlers=("notify", "refund"), allow=["handled-step-retried:process/notify"])
    assert service.change("retry").needs_despite == ("refund",)
    service.change("retry", despite=["refund"])
    assert service.state == "succeeded"


@pytest.mark.parametrize(
    ("options", "needed"),
    [({"from_start": True}, ()), ({"from_step": "refund"}, ()), ({"from_step": "notify"}, ("refund",))],
)
def test_a_restart_needs_only_the_steps_that_it_keeps(timed, options, needed):
    service = refunded(timed, handlers=("refund", "notify"))
    assert service.change("retry", **options, dry_run=True).needs_despite == needed
    assert service.change("retry", **options).needs_despite == needed
    assert service.state == ("failed" if needed else "succeeded")


def mailed(flows):
    service = Service(flows)
    flows.broken.add("ship")
    service.start(lambda step: (flows.value.delay("mail"), service.do(step, "ship")))
    flows.broken.clear()
    assert (service.state, service.done) == ("failed", ["mail"])
    return service


def test_a_recorded_call_needs_no_name_and_is_not_repeated(timed):
    service = mailed(timed)
    assert service.change("retry").needs_despite == ()
    assert (service.state, service.done) == ("succeeded", ["mail", "ship"])


def test_a_call_outside_a_step_must_be_named_if_an_earlier_release_has_failed_for_it(timed):
    service = mailed(timed)
    edit(service, {"$set": {"done_after.steps": ["call-outside-step"]}, "$unset": {"sent": ""}})
    counted = service.outbox.find_tasks(name="process").change("retry", **OPERATOR, dry_run=True)
    assert counted.needs_despite == service.change("retry").needs_despite == ("call-outside-step",)
    service.release(lambda step: service.do(step, "ship"))
    service.change("retry", despite=["call-outside-step"])
    assert (service.state, service.done) == ("succeeded", ["mail", "ship"])


@pytest.mark.parametrize("is_named_at_once", [True, False])
def test_a_failure_of_the_last_release_is_left_to_the_worker_unless_it_is_named(timed, is_named_at_once):
    service = refunded(timed)
    position = next(at for at, step in service.row.steps.items() if step.name == "refund")
    edit(service, {"$unset": {"done_after": "", f"steps.{position}.blocks_retry": ""}})
    if not is_named_at_once:
        assert "--despite refund" in service.change("retry").warnings[0]
        assert service.change("retry").needs_despite == ("refund",)
    service.change("retry", despite=["refund"])
    assert service.done == ["charge", "refund", "ship"]


def test_a_killed_run_is_judged_by_its_steps_and_not_by_an_earlier_list(timed):
    service = refunded(timed, in_step=False)
    edit(service, {"$set": {"done_after": {"claim_id": "earlier", "steps": [], "refuses_retry": True}}})
    assert service.change("retry").needs_despite == ("refund",)


def test_an_interruption_is_judged_by_the_last_steps(timed):
    service = Service(timed)

    def code(step):
        with suppress(OSError):
            order(service, step, in_step=False)
        raise TimeLimitExceeded(1)

    timed.broken.add("ship")
    service.start(code)
    assert service.change("retry").needs_despite == ("refund",)


def test_erasure_removes_the_names(timed):
    service = refunded(timed)
    service.change("erase")
    assert "refund" not in str(service.row.document)


def test_the_details_of_a_task_give_the_command(timed):
    service = refunded(timed, handlers=("say  $(no)",))
    assert "`outbox tasks retry one --despite 'say  $(no)' --why REASON`" in service.outbox.task("one").reasons[-1]
    assert service.change("retry", despite=["say $(no)"]).settled == 1  # As a table shows it.


def call_order(service, **options):
    child = service.task.s().set(task_id="one")
    service.release(partial(order, service, in_step=options.pop("in_step", False)))
    service.flows.broken.add("ship")
    caller = service.flows._task("caller", lambda self: self.step.call("order", child), **options)
    return caller.apply_async(task_id="caller")


@pytest.mark.long_variants
@pytest.mark.parametrize("in_step", [True, False])
@pytest.mark.parametrize("retried", ["caller", "one"])
def test_a_caller_needs_the_steps_of_its_called_task(timed, retried, in_step):
    service = Service(timed)
    call_order(service, in_step=in_step)
    timed.work()
    timed.broken.clear()
    retry = partial(service.outbox.find_tasks(retried).change, "retry", **OPERATOR)
    assert retry().needs_despite == ("refund",)
    assert retry(despite=["refund"]).settled == 1
    timed.work()
    assert (service.outbox.task("caller").task.state, service.done) == ("succeeded", ["charge", "refund", "ship"])


def test_an_automatic_retry_of_a_caller_checks_its_called_task(timed, kit):
    service = Service(timed)
    call_order(service, autoretry_for=(OSError,), default_retry_delay=60)
    timed.work()
    timed.broken.clear()
    kit.run_to_the_end()
    assert service.done == ["charge", "refund"]
    retry = partial(service.outbox.find_tasks("caller").change, "retry", **OPERATOR)
    assert retry().needs_despite == ("refund",)
    retry(despite=["refund"])
    timed.work()
    assert (service.outbox.task("caller").task.state, service.done) == ("succeeded", ["charge", "refund", "ship"])


def test_a_handler_whose_last_step_fails_needs_its_earlier_steps(timed):
    service = Service(timed)
    timed.broken.update({"ship", "notify"})
    service.start(partial(order, service, in_step=False, handlers=("refund", "notify")))
    assert service.change("retry").needs_despite == ("refund",)


def test_retrying_a_called_task_does_not_continue_a_caller_that_has_refunded(timed):
    service = Service(timed)

    def code(step):
        try:
            timed.do("ship")
        except OSError:
            service.do(step, "refund")
            step.call("notify", timed.value.s("notify").set(task_id="notice"))
            raise

    timed.broken.update({"ship", "notify"})
    service.start(code)
    timed.broken.clear()
    service.outbox.find_tasks("notice").change("retry", **OPERATOR)
    timed.work()
    assert (service.state, service.done) == ("failed", ["refund", "notify"])
    assert service.change("retry").needs_despite == ("refund",)
