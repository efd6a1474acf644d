"""A retry never repeats finished work."""

import asyncio
import threading
import time
from contextvars import copy_context
from datetime import timedelta

import pytest
from celery import chord, group

from outbox_core.workflows.gate import RunGate
from tests.engine.workflows.store.operating import change, state

pytestmark = pytest.mark.promise("T16")


def failed_call(flows, function=lambda self, signature: self.step.call("pay", signature)):
    """Start a task whose call has failed at the child `b`, in a chain in a chord."""
    value = flows.value
    inner = chord([value.si("a") | value.si("b").set(task_id="b"), value.si("c")], value.si("d"))
    flows.broken.add("b")
    result = flows._task("caller", lambda self: function(self, group(inner, value.si("e")))).delay()
    flows.work()
    assert (state(flows, result.id), state(flows, "b")) == ("failed", "failed")
    flows.broken.clear()
    return result.id


@pytest.mark.long_variants
@pytest.mark.parametrize("retried", ["caller", "child", "both", "caller of a cancelled child"])
def test_retrying_a_caller_or_its_child_runs_each_task_once(flows, retried):
    caller = failed_call(flows)
    if "cancelled" in retried:
        change(flows, "cancel", "b")
    change(flows, "retry", *{"child": ["b"], "both": ["b", caller]}.get(retried, [caller]))
    assert sorted(flows.ran("value")) == ["a", "b", "c", "d", "e"]
    assert (state(flows, caller), flows.unfinished()) == ("succeeded", {})


def test_a_caller_that_ran_a_step_after_the_failure_waits_for_its_own_retry(flows):
    def pay(self, signature):
        try:
            return self.step.call("pay", signature)
        except OSError:
            self.step.run("refund", flows.do, "refund")
            raise

    caller = failed_call(flows, pay)
    change(flows, "retry", "b", despite=["refund"])
    assert state(flows, caller) == "failed"
    change(flows, "retry", caller, despite=["refund"])
    assert (state(flows, caller), flows.ran("value").count("b")) == ("succeeded", 1)


def test_a_child_that_fails_again_fails_its_caller_again(flows):
    caller = failed_call(flows)
    flows.broken.add("b")
    change(flows, "retry", caller)
    assert (state(flows, caller), sorted(flows.ran("value"))) == ("failed", ["a", "c", "e"])


def test_a_wrapped_failure_is_tried_again_although_a_step_followed_it(flows):
    def charge(self):
        try:
            return self.step.run("charge", flows.do, "charge")
        except OSError as error:
            self.step.run("alert", flows.do, "alert")
            raise RuntimeError from error

    flows.broken.add("charge")
    result = flows.flow(charge).delay()
    flows.work()
    flows.broken.clear()
    change(flows, "retry", result.id, despite=["alert"])
    assert flows.ran("value") == ["alert", "charge"]


def test_each_finished_step_renews_the_retries_and_the_request_keeps_counting(flows):
    seen = []

    def send(week):
        if week not in flows.broken:
            flows.broken.add(week)
            raise OSError

    def course(self):
        seen.append(self.request.retries)
        for week in range(3):
            self.step.run(f"week {week}", send, week)
        raise OSError

    flows.flow(course, autoretry_for=(OSError,), max_retries=1, default_retry_delay=0).delay()
    flows.work()
    assert (seen, flows.unfinished()) == ([0, 1, 2, 3, 4], {"failed": 1})


@pytest.mark.long
def test_only_an_operator_repeats_a_function_whose_result_was_refused(flows):
    def charge(self):
        self.step.run("charge", lambda: flows.do("charge") and object())

    retrying = {"autoretry_for": (Exception,), "default_retry_delay": 0}
    child = flows.flow(charge, **retrying)
    result = flows._task("caller", lambda self: self.step.call("child", child.s()), **retrying).delay()
    flows.work()
    assert flows.ran("value") == ["charge"]
    change(flows, "retry", result.id)
    assert flows.ran("value") == ["charge"] * 2


@pytest.mark.parametrize("cancelling", [False, True])
def test_a_run_ends_only_when_its_overlapping_steps_have(flows, cancelling):
    def charge():
        asyncio.run(asyncio.sleep(0.1))
        return flows.do("charge")

    async def fulfil(self):
        steps = [self.step.run("charge", charge), self.step.run("reserve", reserve, self.request.retries)]
        if cancelling:
            async with asyncio.TaskGroup() as tasks:
                for step in steps:
                    tasks.create_task(step)
        else:
            await asyncio.gather(*steps)

    async def reserve(retries):
        await asyncio.sleep(0.02)
        if not retries:
            raise OSError

    flows.app.task(name="fulfil", bind=True, autoretry_for=(Exception,), default_retry_delay=0)(fulfil).delay()
    flows.work()
    assert (flows.ran("value"), flows.unfinished()) == (["charge"], {})


def test_a_run_that_returns_waits_for_the_step_of_another_thread(flows, monkeypatch):
    started = threading.Event()
    is_ending = threading.Event()
    close = RunGate.close
    monkeypatch.setattr(RunGate, "close", lambda gate: is_ending.set() or close(gate))

    def charge():
        started.set()
        is_ending.wait(30)
        time.sleep(0.1)
        return flows.do("charge")

    def fulfil(self):
        threading.Thread(target=copy_context().run, args=(self.step.run, "charge", charge)).start()
        started.wait(30)

    result = flows.flow(fulfil).delay()
    flows.work()
    row = flows.row(result)
    is_ending.set()
    assert len(row["steps"]) == 1


def test_a_chord_waits_for_a_member_that_is_replayed(timed, kit):
    def slow(self, name):
        timed.do(name)
        self.step.sleep("work", 60 if name == "a" else 10)

    task = timed.flow(slow)
    timed.broken.add("a")
    chord([task.s("a").set(task_id="a"), task.s("b")], timed.total.s().on_error(timed.errback.s())).delay()
    timed.work()
    timed.broken.clear()
    change(timed, "retry", "a")
    kit.run_to_the_end()
    assert (timed.ran("errback"), len(timed.ran("total"))) == ([], 1)


def test_a_chords_large_results_last_as_long_as_its_body_sleeps(timed, kit):
    def body(self, results):
        self.step.sleep("a year", "365d")
        return timed.do(len(results))

    large = timed._task("large", lambda _: "x" * (timed.app.outbox.runtime.limits.max_event_bytes // 2))
    chord([large.s(), large.s()], timed.flow(body).s()).delay()
    timed.work()
    kit.advance(timedelta(days=364))
    timed.value.delay("expires what it can")
    kit.run_to_the_end()
    assert timed.ran("value")[-1] == 2
