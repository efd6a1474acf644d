"""`step.now()` is the same in every run."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from datetime import timedelta

import pytest

from outbox_core import StepTimeoutError
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T12")


def test_it_advances_with_each_kind_of_step_and_is_the_same_in_every_run(timed, kit):
    seen = defaultdict(set)
    start = kit.now
    child = timed.app.task(name="child")(lambda: kit.advance(7))

    def code(step):
        def note(place):
            seen[place].add((step.now() - start).total_seconds())

        note("start")
        step.run("work", lambda: kit.advance(1) and None)
        note("work")
        step.sleep("pause", 10)
        note("sleep")
        step.sleep("past", start)
        note("past")
        with suppress(StepTimeoutError):
            step.wait_for("nothing", timeout=5)
        note("timeout")
        step.call("child", child.s())
        note("call")
        step.wait_for("go")
        note("signal")
        step.sleep("end", 1)

    service = Service(timed)
    service.start(code)
    kit.advance(99)  # The worker is late for the end of the sleep.
    kit.run_for(100)
    service.signal("go")
    kit.run_for(5)
    assert service.state == "succeeded"
    expected = {"start": 0, "work": 1, "sleep": 11, "past": 100, "timeout": 105, "call": 112, "signal": 200}
    assert seen == {place: {seconds} for place, seconds in expected.items()}


def test_the_start_survives_a_retry_that_has_stored_no_step(flows):
    seen = []

    def code(step):
        seen.append(step.now())
        if len(seen) < 3:
            raise ConnectionError

    service = Service(flows, autoretry_for=(ConnectionError,), default_retry_delay=0)
    service.start(code)
    assert (service.state, len(seen), len(set(seen))) == ("succeeded", 3, 1)


def test_a_call_that_began_without_it_starts_at_its_first_step(timed, kit):
    seen = []
    start = kit.now
    service = Service(timed)
    service.start(lambda step: step.sleep("pause", 10))
    service.release(lambda step: (seen.append(step.now()), step.sleep("pause", 10)))
    kit.run_for(20)
    assert seen == [start]


def test_a_retry_from_the_start_begins_at_a_new_time(timed, kit):
    seen = []
    service = Service(timed)
    service.start(lambda step: (seen.append(step.now()), 1 / 0))
    kit.advance(60)
    service.change("retry")
    service.change("retry", from_start=True)
    assert [at - seen[0] for at in seen] == [timedelta(0), timedelta(0), timedelta(seconds=60)]


def test_a_parallel_branch_may_not_use_it(timed):
    async def code(step):
        async def branch():
            return step.now()

        await asyncio.gather(branch())

    service = Service(timed, is_async=True)
    service.start(code)
    assert service.state == "failed"
    assert "call it before starting the branch" in service.error


def test_a_deadline_ends_in_an_eager_call(timed):
    def code(step):
        deadline = step.now() + timedelta(hours=3)
        pauses = 0
        while step.now() < deadline:
            step.sleep("pause", step.now() + timedelta(hours=1))
            pauses += 1
        return pauses

    service = Service(timed)
    service.release(code)
    assert service.task.apply().get() == 3
