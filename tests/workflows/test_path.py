"""A resumed run returns to its open wait, and `patched` keeps a call on its path."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import pairwise

import pytest

from outbox_core import InvalidInputError, OutboxWarning, StepTimeoutError
from outbox_core.errors import RunCancelledError
from outbox_core.workflows.log import StepLog
from tests.workflows.paths import pays, replaces, returns, reviewed, waits_elsewhere
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T30")

ignoring_warnings = pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")


@pytest.fixture
def service(flows):
    return Service(flows)


def sleeps_instead(_service, step):
    step.sleep("review", 0)


def catches(service, step):
    with suppress(BaseException):
        service.do(step, "pay")
    service.task.replace(service.flows.value.s("pay"))


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("changed", "place"),
    [
        (pays, "step 'pay'"),
        (returns, "the end of the task"),
        (waits_elsewhere, "step 'approval'"),
        (replaces, "a call of replace"),
        (sleeps_instead, "step 'review' as a sleep step"),
        (catches, "step 'pay'"),
    ],
)
def test_workflow_changed_fires_and_a_rollback_continues_the_task(service, changed, place):
    service.release(partial(reviewed, service))
    service.task.apply_async(task_id="one", link_error=service.flows.errback.s())
    service.flows.work()
    service.release(partial(changed, service))
    check = "step-not-reached" if changed is returns else "workflow-changed"
    with pytest.warns(OutboxWarning, match=f"before its wait 'review'.*{check}:process"):
        service.signal("review", value=False)
    assert (service.state, service.held_at, service.flows.runs) == ("suspended", place, [("value", "ask")])
    service.release(partial(reviewed, service))
    service.resume()
    assert (service.state, service.done, service.row.open_wait) == ("succeeded", ["ask"], None)


@ignoring_warnings
@pytest.mark.parametrize("option", ["transactional", "batch"])
def test_a_task_that_can_no_longer_have_steps_does_not_run(service, option, monkeypatch):
    service.start(partial(reviewed, service))
    service.release(lambda _: service.flows.do("pay"))
    if option == "batch":
        monkeypatch.setattr(service.task, "outbox_flow", type("Flow", (), {"batch": True}))
    else:
        monkeypatch.setattr(service.task, "transactional", True)
    service.signal("review")
    assert (service.state, service.done) == ("suspended", ["ask"])


@pytest.mark.long
@ignoring_warnings
def test_a_held_task_is_tried_at_growing_intervals_and_keeps_its_history(timed, kit):
    service = Service(timed)
    service.start(partial(reviewed, service))
    history = service.row.history
    times = []
    service.release(lambda _: times.append(kit.now))
    service.signal("review")
    for _ in range(240):
        kit.run_for(1)
    gaps = [round((later - earlier).total_seconds()) for earlier, later in pairwise(times)]
    assert gaps == [1, 1, 2, 4, 8, 16, 32, 60, 60]
    assert service.row.history == history


@pytest.mark.parametrize(("changed", "state"), [(pays, "succeeded"), (waits_elsewhere, "suspended")])
def test_with_allow_a_run_goes_past_its_wait_and_the_wait_is_noted(flows, changed, state):
    service = Service(flows, allow="workflow-changed:process")
    service.start(partial(reviewed, service))
    service.release(lambda step: (service.do(step, "ask"), changed(service, step)))
    service.signal("review")
    assert (service.state, service.row.skipped_wait) == (state, "review")


def test_with_allow_a_new_step_may_precede_the_wait(flows):
    service = Service(flows, allow="workflow-changed:process")
    service.start(partial(reviewed, service))
    service.release(lambda step: (service.do(step, "scan"), reviewed(service, step)))
    service.signal("review", value=True)
    assert (service.done, service.row.skipped_wait) == (["ask", "scan", "pay"], "")


def test_workflow_changed_passes_for_reordered_and_later_steps(service):
    service.start(lambda step: (service.do(step, "scan"), reviewed(service, step)))

    def changed(step):
        service.do(step, "ask")
        service.do(step, "scan")
        step.wait_for("review")
        service.do(step, "archive")

    service.release(changed)
    service.signal("review")
    assert (service.state, service.done) == ("succeeded", ["scan", "ask", "archive"])


@pytest.mark.parametrize("wait", ["sleep", "timeout"])
def test_workflow_changed_passes_for_a_wait_before_a_retry(timed, kit, wait):
    service = Service(timed)
    timed.broken.add("ship")

    def backing_off(step):
        try:
            service.do(step, "ship")
        except OSError:
            with suppress(StepTimeoutError):
                step.sleep("pause", 5) if wait == "sleep" else step.wait_for("repaired", 5)
            raise service.task.retry(countdown=1) from None

    service.start(backing_off)
    timed.broken.clear()
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["ship"])


@ignoring_warnings
@pytest.mark.parametrize("how", ["retry", "failure", "crash"])
def test_the_wait_stays_open_through_a_run_that_does_not_reach_it(timed, kit, how):
    service = Service(timed)
    service.start(partial(reviewed, service))

    def broken(_step):
        if how == "retry":
            raise service.task.retry(countdown=60)
        raise RunCancelledError if how == "crash" else OSError

    service.release(broken)
    with suppress(RunCancelledError):
        service.signal("review")
    service.release(partial(pays, service))
    kit.advance(timedelta(minutes=10))
    service.outbox.tenant("default").effects.reclaim()
    service.change("retry")
    assert (service.held_at, service.done) == ("step 'pay'", ["ask"])


def test_an_error_before_the_wait_keeps_the_failure_that_has_led_to_it(timed, kit):
    service = Service(timed, autoretry_for=(OSError,), retry_steps=False)
    timed.broken.add("ship")

    def escalating(step):
        try:
            service.do(step, "ship")
        except OSError:
            timed.do("database")
            return step.wait_for("decision")

    service.start(escalating)
    timed.broken.add("database")
    service.signal("decision")
    timed.broken.clear()
    kit.run_to_the_end()
    assert (service.state, "ship" in service.done) == ("succeeded", False)


@ignoring_warnings
def test_the_wait_of_a_loop_has_a_number(service):
    def rounds(count, step):
        for _ in range(count):
            step.wait_for("review")
        service.do(step, "pay")

    service.start(partial(rounds, 2))
    service.signal("review")
    service.release(partial(rounds, 1))
    service.resume()
    assert (service.row.open_wait.label, service.held_at) == ("review #2", "step 'pay'")


@ignoring_warnings
def test_a_wait_is_open_before_its_suspension_is_stored(timed, kit, monkeypatch):
    service = Service(timed)

    def crash(*_):
        raise RunCancelledError

    with monkeypatch.context() as patch, suppress(RunCancelledError):
        patch.setattr("outbox_core.workflows.log.StepLog.suspend", crash)
        service.start(partial(reviewed, service))
    service.release(partial(pays, service))
    kit.advance(timedelta(minutes=10))
    service.outbox.tenant("default").effects.reclaim()
    timed.work()
    assert service.held_at == "step 'pay'"


@pytest.mark.parametrize("options", [{"from_start": True}, {"from_step": "ask"}])
def test_a_retry_from_an_earlier_step_drops_the_wait(service, options):
    service.start(partial(reviewed, service))
    service.release(lambda _: 1 / 0)
    service.signal("review")
    service.release(partial(pays, service))
    service.change("retry", **options)
    assert (service.state, service.done) == ("succeeded", ["ask", "pay"])


# Rows that release 0.5.0 has written


@ignoring_warnings
def test_a_suspension_by_an_earlier_release_is_an_open_wait(service):
    service.start(partial(reviewed, service))
    service.edit({"$unset": {"open_wait": ""}})
    service.release(partial(pays, service))
    service.signal("review")
    assert service.held_at == "step 'pay'"


@pytest.mark.parametrize("update", [{"$inc": {"claims": 1}}, {"$set": {"steps": {}}}, {"$set": {"open_wait": "?"}}])
def test_a_wait_that_an_earlier_release_may_have_passed_is_ignored(service, update):
    service.start(partial(reviewed, service))
    service.edit({**update, "$unset": {"waits_for": ""}})
    service.release(lambda step: (service.do(step, "ask"), pays(service, step)))
    service.resume()
    assert service.state == "succeeded"


# Branches


class Overlap:
    """Keeps a step in progress until another branch has reached its wait."""

    def __init__(self, monkeypatch):
        self._has_started = threading.Event()
        self._has_waited = threading.Event()
        suspend = StepLog.suspend

        def suspend_and_tell(*args):
            try:
                suspend(*args)
            finally:
                self._has_waited.set()

        monkeypatch.setattr(StepLog, "suspend", suspend_and_tell)

    def work(self):
        self._has_started.set()
        assert self._has_waited.wait(30)

    def _follow_the_step(self):
        assert self._has_started.wait(30)
        time.sleep(0.05)  # In a resumed run, this lets the step's branch go first.

    def wait_for_review(self, step):
        self._follow_the_step()
        step.wait_for("review")

    async def await_review(self, step):
        await asyncio.to_thread(self._follow_the_step)
        await step.wait_for("review")


async def in_gather(service, overlap, step):
    async def working():
        await step.run("first", overlap.work)
        await service.do(step, "second")

    await asyncio.gather(working(), overlap.await_review(step))


async def beside_the_body(service, overlap, step):
    waiting = asyncio.create_task(overlap.await_review(step))
    await step.run("first", overlap.work)
    await service.do(step, "second")
    await waiting


def in_thread(service, overlap, step):
    def working():
        step.run("first", overlap.work)
        service.do(step, "second")

    with ThreadPoolExecutor(1) as pool:
        pool.submit(working)
        overlap.wait_for_review(step)


@pytest.mark.parametrize("code", [in_gather, beside_the_body, in_thread])
def test_a_branch_that_was_in_progress_may_go_on_before_the_wait(timed, code, cli, monkeypatch):
    service = Service(timed, is_async=code is not in_thread)
    service.start(partial(code, service, Overlap(monkeypatch)))
    assert (service.state, service.done) == ("suspended", [])
    assert cli("tasks", "check", "--yes", "--json")["departures"] == []
    assert service.done == []
    service.signal("review")
    assert (service.state, service.done) == ("succeeded", ["second"])


@ignoring_warnings
def test_a_step_in_a_branch_is_held_if_no_branch_was_in_progress(timed):
    service = Service(timed, is_async=True)

    async def code(second, step):
        await asyncio.gather(service.do(step, "scan"), service.do(step, second))
        await step.wait_for("review")

    service.start(partial(code, "ask"))
    service.release(partial(code, "pay"))
    service.signal("review")
    assert (service.held_at, sorted(service.done)) == ("step 'pay'", ["ask", "scan"])


def fail_beside_a_wait(timed, first_pause, later_pause):
    """Start a workflow in which one branch begins a wait as a step fails in another, then repair the step.

    The pauses delay the error on its way to `gather`, in the first run and in later runs.
    """
    service = Service(timed, is_async=True, autoretry_for=(OSError,), retry_steps=False)
    timed.broken.add("ship")

    async def code(step):
        has_failed = asyncio.Event()

        async def shipping():
            try:
                await service.do(step, "ship")
            except OSError:
                has_failed.set()
                pause = first_pause if timed.broken else later_pause
                if pause:
                    await asyncio.sleep(pause)
                raise

        async def waiting():
            await (has_failed.wait() if timed.broken else asyncio.sleep(0.2))
            await step.sleep("cool-off", 5)

        await asyncio.gather(shipping(), waiting())

    service.start(code)
    timed.broken.clear()
    return service


@pytest.mark.parametrize("pause", [0, 0.05])
def test_a_failure_beside_the_open_wait_is_retried(timed, kit, pause):
    service = fail_beside_a_wait(timed, first_pause=pause, later_pause=pause)
    kit.run_for(timedelta(hours=1))
    assert (service.state, service.done) == ("succeeded", ["ship"])


def test_the_check_lists_a_failure_that_is_stored_beside_the_open_wait(timed, kit, cli):
    service = fail_beside_a_wait(timed, first_pause=1, later_pause=0)
    (found,) = cli("tasks", "check", "--yes", "--json", code=1)["departures"]
    assert found["place"] == "a call of retry"
    service.resume()
    assert (service.state, service.held_at) == ("retrying", "")
    kit.run_for(timedelta(hours=1))
    assert (service.state, service.done) == ("succeeded", ["ship"])


def test_a_step_that_was_cancelled_may_run_again_before_the_wait(timed):
    service = Service(timed, is_async=True)

    async def code(step):
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await step.run("enrich", asyncio.sleep, 30)
        await step.wait_for("first")
        await step.wait_for("second")

    service.start(code)
    service.signal("first")
    service.signal("second")
    assert service.state == "succeeded"


@ignoring_warnings
def test_the_kit_names_a_held_task(timed, kit):
    service = Service(timed)
    service.start(lambda step: step.wait_for("later", 1))
    service.release(partial(pays, service))
    with pytest.raises(AssertionError, match="process is held: it reached step 'pay' before its wait 'later'"):
        kit.run_to_the_end()


# Patches


def patched(service, step):
    if step.patched("no review"):
        service.do(step, "pay")
    else:
        reviewed(service, step)


def test_a_patch_keeps_a_waiting_call_on_the_old_path_and_gives_a_new_call_the_new_one(service):
    service.start(partial(reviewed, service))
    service.start(partial(patched, service), task_id="two")
    assert service.done == ["ask", "pay"]
    service.signal("review", value=False)
    assert (service.state, service.done, service.row.patches) == ("succeeded", ["ask", "pay"], {"no review": False})


def test_a_patch_after_the_open_wait_is_new_and_has_one_answer(service):
    answers = []

    def code(step):
        step.wait_for("start")
        answers.append(step.patched("a.b $c"))
        step.wait_for("next")
        answers.append(step.patched("a.b $c"))

    service.start(lambda step: step.wait_for("start"))
    service.release(code)
    service.signal("start")
    service.signal("next")
    assert answers == [True, True, True]


def test_a_patch_is_old_for_a_retry_with_stored_steps_until_it_runs_from_the_start(service):
    service.flows.broken.add("pay")
    service.start(lambda step: (service.do(step, "scan"), pays(service, step)))
    service.release(lambda step: (service.do(step, "read" if step.patched("read") else "scan"), pays(service, step)))
    service.change("retry")
    assert (service.done, service.row.patches, service.row.error_step) == (["scan"], {"read": False}, "pay")
    service.change("retry", from_start=True)
    assert (service.done, service.row.patches) == (["scan", "read"], {"read": True})


def test_a_patch_is_new_after_a_retry_has_left_the_steps_of_a_handler_behind(timed, kit):
    service = Service(timed)
    timed.broken.add("ship")

    def code(step):
        try:
            service.do(step, "ship")
        except OSError:
            step.sleep("pause", 5)
            raise service.task.retry(countdown=1) from None
        if step.patched("scan"):
            service.do(step, "scan")

    service.start(code)
    timed.broken.clear()
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["ship", "scan"])


def test_a_patch_is_old_while_a_retry_may_return_to_the_steps_of_a_handler(timed):
    service = Service(timed)
    timed.broken |= {"ship", "close"}

    def code(step, *, has_patch):
        try:
            service.do(step, "ship")
        except OSError:
            service.do(step, "credit" if has_patch and step.patched("credit") else "refund")
        service.do(step, "close")

    service.start(partial(code, has_patch=False))
    timed.broken.clear()
    service.release(partial(code, has_patch=True))
    service.change("retry")
    assert (service.state, service.done) == ("succeeded", ["refund", "close"])


def test_a_call_that_the_old_release_has_continued_stays_on_the_old_path(service, cli):
    def code(step, *, has_patch):
        is_new = has_patch and step.patched("scan")
        step.wait_for("review")
        if is_new:
            service.do(step, "scan")
        step.wait_for("review")

    service.start(partial(code, has_patch=True))
    service.release(partial(code, has_patch=False))
    service.signal("review")
    service.release(partial(code, has_patch=True))
    assert cli("tasks", "check", "--yes", "--json")["departures"] == []
    service.signal("review")
    assert (service.state, service.done) == ("succeeded", [])


def test_a_patch_can_be_removed_during_a_rolling_deploy(service):
    def code(step, *, has_patch):
        service.do(step, "read" if not has_patch or step.patched("read") else "scan")
        for _ in range(3):
            step.wait_for("review")

    service.start(partial(code, has_patch=True))
    for has_patch in (False, True, False):
        service.release(partial(code, has_patch=has_patch))
        service.signal("review")
    assert (service.state, service.done) == ("succeeded", ["read"])


@pytest.mark.parametrize(
    ("code", "says"),
    [
        (lambda step: step.run("outer", step.patched, "inner"), "patched('inner') cannot be inside step 'outer'"),
        (lambda step: step.patched(""), "a patch's name must be"),
    ],
)
def test_a_misused_patch_is_refused_and_stores_nothing(service, code, says):
    service.start(code)
    assert (service.state, service.row.patches, service.row.steps) == ("failed", {}, {})
    assert says in service.error
    with pytest.raises(InvalidInputError):
        service.task.apply(throw=True)


def test_an_eager_call_takes_the_new_path(service):
    service.release(lambda step: step.patched("new"))
    assert service.task.apply().get() is True


@pytest.mark.parametrize(("old", "new"), [("1h", "1d"), ("1d", "1h")])
def test_a_wait_keeps_the_timeout_with_which_it_began(timed, kit, old, new):
    service = Service(timed)
    service.start(lambda step: step.receive("next", ["go"], timeout=old))
    service.release(lambda step: step.receive("next", ["go"], timeout=new))
    service.signal("other")
    kit.run_for("2h")
    assert service.state == ("succeeded" if old == "1h" else "suspended")
