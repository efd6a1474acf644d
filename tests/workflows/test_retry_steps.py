"""`retry_steps`: a step is retried before the task's function sees its error."""

import asyncio
import threading
from collections import Counter
from contextlib import suppress

import pytest

from outbox_core import RetryLater, StepTimeoutError
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T31")

RETRIES = {"autoretry_for": (ConnectionError,), "default_retry_delay": 0, "max_retries": 2}
ALWAYS = 1_000


class Gateway:
    """Counts the tries of each operation, and fails the first ones."""

    def __init__(self):
        self.tries = Counter()

    def __call__(self, name, failures=0, error=ConnectionError):
        self.tries[name] += 1
        if self.tries[name] <= failures:
            raise error(name)
        return name


@pytest.fixture
def gateway():
    return Gateway()


def serving(flows, **options):
    return Service(flows, **{**RETRIES, **options})


def saga(gateway, failures, error=ConnectionError):
    def code(step):
        try:
            step.run("ship", gateway, "ship", failures, error)
        except Exception:
            step.run("refund", gateway, "refund", 2)
            raise

    return code


def test_a_handler_does_not_see_an_error_that_a_retry_cures(flows, gateway):
    service = serving(flows)
    service.start(saga(gateway, 2))
    assert (service.state, gateway.tries) == ("succeeded", {"ship": 3})


def test_the_last_error_reaches_the_handler_whose_steps_get_new_retries(flows, gateway):
    service = serving(flows)
    service.start(saga(gateway, ALWAYS))
    assert (service.state, gateway.tries) == ("failed", {"ship": 3, "refund": 3})
    assert service.row.error_step == "ship"


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "shipments"),
    [
        ({}, 3),
        ({"retry_steps": False}, 1),
        ({"retry_steps": True}, 3),
        ({"dont_autoretry_for": (ConnectionError,)}, 1),
        ({"retry_kwargs": {"max_retries": 4}}, 5),
        ({"max_retries": 0}, 1),
    ],
)
def test_the_options_decide_how_often_a_step_is_tried_before_the_fallback(timed, gateway, options, shipments):
    def code(step):
        with suppress(ConnectionError):
            step.run("ship", gateway, "ship", ALWAYS)

    service = serving(timed, **options)
    service.start(code)
    assert (service.state, gateway.tries["ship"]) == ("succeeded", shipments)


def test_autoretry_for_from_an_annotation_retries_steps(timed, gateway):
    timed.app.conf.task_annotations = {"process": RETRIES}
    vars(timed.app).pop("annotations", None)
    service = Service(timed)
    service.start(saga(gateway, 1))
    assert (service.state, gateway.tries) == ("succeeded", {"ship": 2})


def test_a_last_error_is_not_retried_when_it_is_wrapped(timed, gateway):
    def code(step):
        try:
            step.run("ship", gateway, "ship", ALWAYS)
        except ConnectionError as error:
            step.sleep("pause", 0)
            raise ConnectionError("gave up") from error

    service = serving(timed)
    service.start(code)
    assert (service.state, gateway.tries) == ("failed", {"ship": 3})


@pytest.mark.parametrize(("allow", "state"), [((), "failed"), ("handled-step-retried:process/refund", "succeeded")])
def test_an_error_between_steps_is_not_retried_once_a_step_has_followed_it(timed, gateway, allow, state):
    def code(step):
        try:
            gateway("address", 1)
        except ConnectionError:
            step.run("refund", gateway, "refund")
            raise

    service = serving(timed, allow=allow)
    service.start(code)
    assert (service.state, gateway.tries["refund"]) == (state, 1)


def test_a_step_of_such_a_handler_is_not_retried_because_the_next_run_might_skip_the_handler(timed, gateway):
    def code(step):
        try:
            gateway("address", 1)
            step.run("ship", gateway, "ship")
        except ConnectionError:
            step.run("refund", gateway, "refund")
            step.run("notify", gateway, "notify", 1)

    service = serving(timed)
    service.start(code)
    assert (service.state, gateway.tries) == ("failed", {"address": 1, "refund": 1, "notify": 1})


def test_allowing_one_step_does_not_allow_the_next_one(timed, gateway):
    def code(step):
        try:
            step.run("ship", gateway, "ship", 1)
        except ConnectionError:
            step.run("notify", gateway, "notify")
            step.run("refund", gateway, "refund")
            raise service.task.retry() from None

    service = serving(timed, retry_steps=False, allow="handled-step-retried:process/notify")
    service.start(code)
    assert (service.state, gateway.tries["ship"]) == ("failed", 1)
    assert "although step 'refund'" in service.error


def test_an_error_between_steps_is_retried_if_no_step_has_followed_it(timed, gateway):
    service = serving(timed)
    service.start(lambda step: (step.run("charge", gateway, "charge"), gateway("address", 2)))
    assert (service.state, gateway.tries) == ("succeeded", {"charge": 1, "address": 3})


def test_a_function_that_catches_everything_is_still_retried(timed, gateway):
    def code(step):
        with suppress(BaseException):
            step.run("ship", gateway, "ship", 1)

    service = serving(timed)
    service.start(code)
    assert (service.state, gateway.tries) == ("succeeded", {"ship": 2})


def test_a_timeout_and_the_error_of_a_call_arrive_at_once(timed, gateway):
    child = timed.app.task(name="child")(lambda: gateway("child", ALWAYS))

    def code(step):
        with suppress(StepTimeoutError):
            step.wait_for("answer", timeout=0)
        with suppress(ConnectionError):
            step.call("child", child.s())

    service = serving(timed, autoretry_for=(Exception,))
    service.start(code)
    assert (service.state, gateway.tries, service.row.retries) == ("succeeded", {"child": 1}, 0)


def test_parallel_steps_finish_before_the_retry(flows, gateway):
    async def slow():
        await asyncio.sleep(0.05)
        return gateway("slow")

    async def code(step):
        try:
            await asyncio.gather(step.run("quick", gateway, "quick", 1), step.run("slow", slow))
        except Exception:  # noqa: BLE001 - the mistake under test
            await step.run("undo", gateway, "undo")

    service = serving(flows, is_async=True)
    service.start(code)
    assert (service.state, gateway.tries) == ("succeeded", {"quick": 2, "slow": 1})


def test_the_steps_of_another_branch_do_not_make_an_error_final(timed, gateway):
    async def code(step):
        has_failed = asyncio.Event()

        async def call():
            await asyncio.sleep(0.05)
            try:
                await step.run("pay", gateway, "pay", 1, KeyError)
            finally:
                has_failed.set()

        async def other():
            await step.run("first", gateway, "first")
            await has_failed.wait()
            await step.run("second", gateway, "second")

        error, _ = await asyncio.gather(call(), other(), return_exceptions=True)
        if error is not None:
            raise ConnectionError from error

    service = serving(timed, is_async=True)
    service.start(code)
    assert (service.state, gateway.tries) == ("succeeded", {"pay": 2, "first": 1, "second": 1})


def test_a_step_that_fails_after_the_function_has_returned_is_not_retried(timed, gateway):
    def code(step):
        has_begun = threading.Event()

        def late():
            has_begun.set()
            threading.Event().wait(0.1)
            gateway("late", ALWAYS)

        def branch():
            with suppress(ConnectionError):
                step.run("late", late)

        threading.Thread(target=branch).start()
        has_begun.wait()

    service = serving(timed)
    service.start(code)
    assert (service.state, gateway.tries) == ("succeeded", {"late": 1})


def test_a_handler_does_not_see_retry_later_until_the_task_has_waited_for_too_long(timed, kit, gateway):
    def busy():
        gateway("ship")
        raise RetryLater(7 * 3_600)

    def code(step):
        try:
            step.run("ship", busy)
        except Exception:  # noqa: BLE001 - the mistake under test
            step.run("refund", gateway, "refund")

    service = serving(timed, autoretry_for=())
    service.start(code)
    kit.run_for("20h")
    assert gateway.tries == {"ship": 3}
    kit.run_for("10h")
    assert (service.state, gateway.tries["refund"]) == ("succeeded", 1)


def failing_later(gateway, name, failures):
    async def function():
        await asyncio.sleep(0.2)
        return gateway(name, failures)

    return function


@pytest.mark.parametrize("has_undo", [True, False])
def test_a_step_that_the_task_has_given_up_is_not_retried(timed, gateway, has_undo):
    async def code(step):
        try:
            card = step.run("card", gateway, "card", ALWAYS, ValueError)
            await asyncio.gather(card, step.run("hotel", failing_later(gateway, "hotel", 1)))
        except ValueError:
            if has_undo:
                await step.run("undo", gateway, "undo")
                await asyncio.sleep(0.4)

    service = serving(timed, is_async=True)
    service.start(code)
    assert (service.state, gateway.tries["card"], gateway.tries["hotel"]) == ("succeeded", 1, 1)


def test_a_retry_does_not_repeat_a_parallel_step_whose_error_is_not_retried(flows, gateway):
    async def code(step):
        card = step.run("card", gateway, "card", ALWAYS, ValueError)
        hotel = step.run("hotel", failing_later(gateway, "hotel", 2))
        results = await asyncio.gather(card, hotel, return_exceptions=True)
        await step.run("report", gateway, repr(results))

    service = serving(flows, is_async=True)
    service.start(code)
    assert gateway.tries == {"card": 1, "hotel": 3, "[ValueError('card'), 'hotel']": 1}


async def waiting_for(step):
    await asyncio.wait_for(step, 0.2)


async def within_timeout(step):
    async with asyncio.timeout(0.2):
        await step


@pytest.mark.parametrize("limited", [waiting_for, within_timeout])
def test_a_step_that_has_timed_out_is_not_repeated_after_its_fallback(flows, gateway, limited):
    async def primary():
        gateway("primary")
        await asyncio.sleep(60)

    async def code(step):
        try:
            await limited(step.run("primary", primary))
        except TimeoutError:
            await step.run("fallback", gateway, "fallback")
        await step.wait_for("delivered")

    service = serving(flows, is_async=True)
    service.start(code)
    service.signal("delivered")
    assert (service.state, gateway.tries) == ("succeeded", {"primary": 1, "fallback": 1})


@pytest.mark.long_variants
@pytest.mark.parametrize("how", ["retry", "later", "autoretry", "crash"])
def test_the_task_does_not_go_on_by_itself_after_a_step_has_handled_another_error(timed, kit, gateway, how):
    def code(step):
        try:
            gateway("address", 1)
            step.run("ship", gateway, "ship")
        except ConnectionError as error:
            step.run("refund", gateway, "refund")
            if how == "retry":
                raise service.task.retry(exc=error) from None
            raise {"later": RetryLater(1), "autoretry": error, "crash": SystemExit()}[how] from error

    service = serving(timed, retry_steps=False)
    service.start(code)
    kit.run_for("10m")
    assert (service.state, gateway.tries["ship"]) == ("failed", 0)
    assert ("ConnectionError: address" if how == "autoretry" else "handled-step-retried") in service.error
    assert "handled-step-retried:process" in str(service.row.document)
    assert service.change("retry").failed
    service.change("retry", despite=["refund"])
    assert (service.state, gateway.tries["ship"]) == ("succeeded", 1)


def test_a_step_that_returns_a_result_set_is_not_repeated(timed, gateway):
    service = serving(timed, autoretry_for=(Exception,))
    service.start(lambda step: step.run("send", lambda: gateway("send") and timed.app.ResultSet([])))
    assert (service.state, gateway.tries) == ("failed", {"send": 1})
