"""Which resumed runs may leave out their wait, and which loops are stopped."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

import pytest
from celery import group
from celery.result import AsyncResult, GroupResult
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, make_transient_to_detached, mapped_column

from outbox_core import OutboxWarning, StepTimeoutError
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T29", "T30")


@pytest.fixture
def service(timed):
    return Service(timed)


def test_a_step_may_return_results(flows):
    seen = []

    def code(step):
        one = step.run("one", flows.value.delay, "one")
        many = step.run("many", group(flows.value.s("two")).delay)
        nested = step.run("nested", lambda: {"calls": [flows.value.delay("three")]})
        seen.append((one, many, nested["calls"][0]))
        step.wait_for("go")

    service = Service(flows)
    service.start(code)
    service.signal("go")
    assert (service.state, sorted(service.done)) == ("succeeded", ["one", "three", "two"])
    assert seen[0] == seen[1]
    one, many, nested = seen[1]
    assert (type(one), type(many)) == (flows.app.AsyncResult, flows.app.GroupResult)
    assert isinstance(one, AsyncResult)
    assert isinstance(many, GroupResult)
    assert (one.get(1), many.get(1), nested.get(1)) == ("one", ["two"], "three")


# Runs that do not return to their wait


def resumed(service, kit, first, second):
    service.start(first)
    service.release(second)
    with pytest.warns(OutboxWarning) as warned:
        kit.run_for(100)
    return service.state, str(warned[0].message).rpartition("[")[2].partition(":")[0]


def timing_out(step):
    with suppress(StepTimeoutError):
        step.wait_for("review", timeout=10)


def sleeping(step):
    step.run("charge", int)
    step.sleep("trial", 10)


def test_a_run_may_return_instead_of_a_last_sleep_that_is_over(service, kit):
    assert resumed(service, kit, sleeping, lambda step: step.run("charge", int)) == ("succeeded", "step-not-reached")


@pytest.mark.parametrize("first", [sleeping, timing_out])
def test_a_run_that_returns_earlier_is_held(service, kit, first):
    assert resumed(service, kit, first, lambda _: None) == ("suspended", "step-not-reached")


@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
@pytest.mark.parametrize(("first", "followed"), [(sleeping, ["next"]), (timing_out, [])])
def test_only_after_a_sleep_may_an_allowed_return_have_a_follower(timed, kit, first, followed):
    service = Service(timed, allow="step-not-reached:process")
    service.release(first)
    service.task.apply_async(task_id="one", link=service.flows.value.si("next"))
    kit.drain_and_run_all()
    service.release(lambda _: None)
    kit.run_for(100)
    assert service.done == followed


def test_no_run_may_return_while_a_task_that_it_called_is_unfinished(timed, kit):
    service = Service(timed, allow="step-not-reached:process")
    service.start(lambda step: step.call("later", service.flows.value.s("child").set(countdown=3_600)))
    service.release(lambda _: None)
    service.edit({"$set": {"not_before": kit.now}})
    with pytest.warns(OutboxWarning, match="workflow-changed"):
        service.flows.work()
    assert service.held_at == "the end of the task"


@pytest.mark.parametrize(
    "then",
    [
        lambda service, step: service.do(step, "bill"),
        lambda service, _: service.flows.value.delay("bill"),
        lambda service, _: service.task.replace(service.flows.value.s("bill")),
    ],
    ids=["step", "call", "replace"],
)
def test_a_run_may_go_past_a_sleep_that_is_over(service, kit, then):
    ending = resumed(service, kit, sleeping, lambda step: (step.run("charge", int), then(service, step)))
    assert (ending, service.done) == (("succeeded", "step-not-reached"), ["bill"])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (sleeping, lambda step: step.run("charge card", int)),
        (sleeping, lambda step: (step.run("charge", int), step.sleep("new trial", 10))),
        (timing_out, lambda step: step.run("pay", int)),
    ],
    ids=["renamed step", "renamed sleep", "timeout"],
)
def test_other_runs_are_still_held(service, kit, first, second):
    assert resumed(service, kit, first, second) == ("suspended", "workflow-changed")


def test_a_step_that_is_renamed_in_a_branch_does_not_run_again_after_a_sleep(timed, kit):
    service = Service(timed, is_async=True)

    async def first(step):
        await service.do(step, "charge")
        await step.sleep("trial", 10)

    async def second(step):
        await asyncio.gather(service.do(step, "charge card"), service.do(step, "bill"))

    service.start(first)
    service.release(second)
    with pytest.warns(OutboxWarning, match="workflow-changed"):
        kit.run_for(20)
    assert (service.state, service.done) == ("suspended", ["charge"])


def test_a_sleep_that_is_not_over_holds_the_run_until_it_is(service, kit):
    service.start(lambda step: step.sleep("trial", 600))
    service.release(lambda step: service.do(step, "bill"))
    with pytest.warns(OutboxWarning, match="workflow-changed"):
        service.resume()
    assert service.done == []
    with pytest.warns(OutboxWarning, match="step-not-reached|workflow-changed"):
        kit.run_for(700)
    assert service.done == ["bill"]


# Loops


@dataclass(slots=True)
class Invoice:
    number: int


class Row(NamedTuple):
    id: int
    number: int


class Base(DeclarativeBase):
    pass


class Bill(Base):
    __tablename__ = "bills"
    number: Mapped[int] = mapped_column(primary_key=True)


def loaded_bill(number):
    bill = Bill(number=number)
    make_transient_to_detached(bill)
    return bill


def collecting(service, item, *, fails_in_step):
    """A loop over the invoices that are still unpaid. It is interrupted once, at the fourth."""
    outages = iter([True])

    def interrupt(number):
        if number == 4 and next(outages, False):
            raise ConnectionError

    def charge(invoice):
        interrupt(invoice.number)
        service.flows.do(invoice.number)

    def code(step):
        for number in [number for number in range(1, 7) if number not in service.done]:
            if not fails_in_step:
                interrupt(number)
            step.run("charge", charge, item(number))

    return code


RETRIES = {"autoretry_for": (ConnectionError,), "default_retry_delay": 0}
LOOPS = {
    "unfinished item": (Invoice, True),
    "primary key": (loaded_bill, False),
    "row": (lambda number: Row(number, number), False),
}


@pytest.mark.parametrize(("item", "fails_in_step"), LOOPS.values(), ids=LOOPS)
def test_a_loop_whose_items_have_shifted_fails(flows, item, fails_in_step):
    service = Service(flows, **RETRIES)
    service.start(collecting(service, item, fails_in_step=fails_in_step))
    service.resume()
    assert (service.state, service.done) == ("failed", [1, 2, 3])
    assert "step-arguments-changed:process" in service.error


@pytest.mark.parametrize(("item", "fails_in_step"), LOOPS.values(), ids=LOOPS)
def test_such_a_loop_goes_on_at_once_if_the_check_is_allowed(timed, item, fails_in_step):
    service = Service(timed, allow="step-arguments-changed:process", **RETRIES)
    service.start(collecting(service, item, fails_in_step=fails_in_step))
    assert service.state == "succeeded"


@pytest.mark.parametrize(
    "argument",
    [
        lambda number, _run: Invoice(number),
        lambda _number, _run: Invoice(0),
        lambda number, run: Invoice(number + 10 * run),
        lambda number, run: {"number": number, "at": f"2030-01-01T00:00:0{run}Z"},
    ],
    ids=["same items", "equal items", "changed content", "time of the run"],
)
def test_a_correct_loop_passes(timed, kit, argument):
    runs = count()

    def code(step):
        run = next(runs)
        for number in (1, 2, 3):
            step.run("send", lambda _, fails=(number, run) == (3, 0): fail_if(fails), argument(number, run))

    def fail_if(fails):
        if fails:
            raise ConnectionError

    service = Service(timed, **RETRIES)
    service.start(code)
    kit.run_for(3)
    assert service.state == "succeeded"


def test_the_fields_of_a_mapped_dataclass_are_not_loaded(service):
    class Mapper(MappedAsDataclass, DeclarativeBase):
        pass

    class Order(Mapper):
        __tablename__ = "orders"
        number: Mapped[int] = mapped_column(primary_key=True)
        note: Mapped[str] = mapped_column(init=False)

    order = Order(1)
    make_transient_to_detached(order)
    service.start(lambda step: step.run("charge", lambda: order.number))
    assert service.state == "succeeded"


def test_times_that_differ_between_the_items_identify_them(timed):
    runs = count()

    def code(step):
        first = min(next(runs), 1)
        for hour in (first, first + 1):
            step.run("book", str, {"at": f"2030-01-01T0{hour}:00:00"})
        if not first:
            raise ConnectionError

    service = Service(timed, **RETRIES)
    service.start(code)
    service.resume()
    assert "step-arguments-changed:process" in service.error


@pytest.mark.parametrize(("name", "pages", "state"), [("import", [1], "failed"), ("import {}", [1, 2], "succeeded")])
def test_a_retry_may_not_pass_its_new_argument_to_a_finished_step(flows, name, pages, state):
    def load(self, source, page=1):
        self.step.run("open", str, source)
        self.step.run(name.format(page), flows.do, page)
        if page < 2:
            raise self.retry((source, page + 1), countdown=0)

    result = flows.flow(load).delay("orders")
    flows.work()
    assert (flows.ran("value"), str(flows.app.outbox.task(result.id).task.state)) == (pages, state)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_chain_that_a_step_has_stopped_stays_stopped(timed, kit, is_async):
    service = Service(timed, is_async=is_async)

    def stop():
        service.task.request.chain = None

    async def code(step):
        await step.run("stop", stop)
        await step.sleep("pause", 60)

    service.release(code if is_async else lambda step: [step.run("stop", stop), step.sleep("pause", 60)])
    (service.task.si().set(task_id="one") | timed._task("next", lambda _self: timed.do("next")).si()).delay()
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", [])
