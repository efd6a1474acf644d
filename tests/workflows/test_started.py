"""`step.start`, `Call`, and a `receive` that waits for the first of several calls and signals."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest
from celery import group
from celery.exceptions import Ignore, TaskRevokedError

from outbox_core import Call
from outbox_core.engine.workflows.steps import MAX_STEP_BYTES, StepKind
from outbox_core.engine.workflows.store.steps_mongo import StepWrites
from outbox_core.errors import InvalidInputError, RetryLater
from outbox_core.workflows.calls import end_call
from tests.workflows.small_pages import pages_of_two_steps
from tests.workflows.started import Order

pytestmark = [pytest.mark.promise("T13"), pytest.mark.long_variants]


@pytest.fixture
def order(timed, kit):
    return Order(timed, kit)


def name_of(first):
    return first and first.name


# What comes first


@pytest.mark.parametrize(
    ("seconds", "signal_after", "expected"), [(60, 120, "job"), (120, 60, "stop"), (600, 600, None)]
)
def test_receive_returns_the_call_the_signal_or_nothing(order, seconds, signal_after, expected):
    def code(step):
        first = step.receive("first", [step.start("job", order.job("a", seconds)), "stop"], timeout=300)
        step.sleep("later", "30m")
        return name_of(first)

    order.run(code, signal_after)
    order.signal("stop")
    assert (order.after(), order.state) == (expected, "succeeded")


def test_what_has_happened_during_another_wait_is_returned_in_its_order(order):
    def code(step):
        sources = [step.start("slow", order.job("a", 300)), step.start("fast", order.job("b", 60)), "stop"]
        step.sleep("away", 600)
        names = []
        for _ in range(3):
            first = step.receive("next", sources)
            sources.remove(first if isinstance(first, Call) else "stop")
            names.append(first.name)
        return names

    order.run(code, 120)
    order.signal("stop")
    assert order.after() == ["fast", "stop", "slow"]


def test_an_ended_call_stays_ended_and_receive_does_not_raise_its_error(order):
    def code(step):
        call = step.start("job", order.job("a"))
        looks = [step.receive("look", call, timeout=0), step.receive("next", call), step.receive("next", call)]
        return [*map(name_of, looks), str(call.get(propagate=False))]

    order.broken.add("a")
    assert order.run(code) == [None, "job", "job", "a is down"]


@pytest.mark.parametrize("close", [False, True])
def test_a_call_that_ends_after_the_timeout_is_not_returned_to_a_late_run(order, close):
    def code(step):
        return name_of(step.receive("first", [step.start("job", order.job("a", 120)), "x"], timeout=60, close=close))

    order.start(code)
    order.outbox.pause_tasks("process", by="operator", why="a test")
    order.after("10m")
    order.outbox.resume_tasks("process", by="operator", why="a test")
    assert (order.after(), order.state, order.done) == (None, "succeeded", ["a"])


def test_a_closed_inbox_does_not_end_a_wait_for_calls(order):
    def code(step):
        step.receive("close", "x", timeout=0, close=True)
        return name_of(step.receive("first", [step.start("job", order.job("a")), "x"]))

    assert order.run(code) == "job"


def test_a_signal_that_still_waits_in_its_line_precedes_a_later_call(order):
    def code(step):
        call = step.start("job", order.job("a"))
        return name_of(step.receive("first", [call, "stop"]))

    order.start(code)
    order.outbox.run_in_transaction("default", lambda _: order.outbox.signal("one", "stop"))
    effects = order.outbox.store.database["trigger_effects"]
    held = order.outbox.store.maintenance.now() + timedelta(minutes=5)
    effects.update_many({"bot_id": "outbox.signal"}, {"$set": {"not_before": held}})
    order.after(120)
    assert (order.state, order.done, order.after()) == ("suspended", ["a"], "stop")


@pytest.mark.parametrize("rival", ["call", "signal", "timeout"])
def test_a_call_counts_from_its_end_although_its_report_waits_behind_other_work(order, rival, monkeypatch):
    def code(step):
        calls = [step.start("late", order.job("b", 120 if rival == "call" else 900)), step.start("job", order.job("a"))]
        return name_of(step.receive("first", [*calls, "stop"], timeout=120 if rival == "timeout" else None))

    def wait_behind_other_work(app, run, body, chord_id, outcome, ended_at):
        if outcome == ["a"] and run.now() < ended_at + timedelta(minutes=5):
            raise RetryLater(timedelta(minutes=1), "other work")
        return end_call(app, run, body, chord_id, outcome, ended_at)

    monkeypatch.setattr("outbox_core.running.builtins.end_call", wait_behind_other_work)
    order.run(code, 100)
    if rival == "signal":
        order.signal("stop")
    assert order.after() == "job"


def test_the_end_of_a_call_does_not_change_the_time_before_its_get(order):
    seen = set()

    def code(step):
        call = step.start("job", order.job("a", 600))
        began = step.now()
        step.sleep("first", 60)
        seen.add((began, step.now()))
        call.get()
        return (step.now() - began).total_seconds()

    assert 600 <= order.run(code) < 610
    assert len(seen) == 1


def test_a_call_has_the_id_of_its_task_its_group_or_the_end_of_its_chain(order):
    def code(step):
        job = order.job
        signatures = [job("a"), job("b") | order.quick("c"), group(job("d")), group()]
        calls = [step.start("job", signature) for signature in signatures]
        return [[call.id, call.get()] for call in calls]

    ids, values = zip(*order.run(code), strict=True)
    assert values == ("a", "c", ["d"], [])
    assert [order.task.AsyncResult(one).result for one in ids[:2]] == ["a", "c"]
    assert ids[2:] == (order.row.steps["2"].chord_id, "")


def test_an_async_workflow_awaits_start_get_and_revoke(timed, kit):
    order = Order(timed, kit, is_async=True)

    async def code(step):
        starts = (step.start(what, order.job(what, seconds)) for what, seconds in [("a", 600), ("b", 60), ("c", 900)])
        slow, fast, _forgotten = await asyncio.gather(*starts)
        first = await step.receive("first", [slow, fast])
        await slow.revoke()
        return await first.get(), type(await slow.get(propagate=False)).__name__

    assert (order.run(code), order.done) == (["b", "TaskRevokedError"], ["b", "c"])


def test_an_eager_workflow_runs_each_call_in_place(order):
    def code(step):
        calls = [step.start(what, order.job(what)) for what in "ab"]
        with pytest.raises(OSError, match="b is down"):
            calls[1].get()
        calls[1].revoke()
        return step.receive("first", calls).get(), str(calls[1].get(propagate=False))

    order.broken.add("b")
    order.release(code)
    assert order.task.apply().get() == ("a", "b is down")


@pytest.mark.parametrize("is_revoked", [False, True])
def test_an_eager_workflow_raises_the_error_of_a_call_that_it_has_not_awaited(order, is_revoked):
    def code(step):
        calls = [step.start(what, order.job(what)) for what in "ab"]
        if is_revoked:
            calls[1].revoke()
        return "done"

    order.broken.add("b")
    order.release(code)
    result = order.task.apply()
    assert (result.state, str(result.result)) == (("SUCCESS", "done") if is_revoked else ("FAILURE", "b is down"))


def test_a_workflow_that_is_called_as_a_function_can_receive_its_calls(order):
    def first(task):
        return task.step.receive("first", [task.step.start("job", order.job(what)) for what in "ab"]).get()

    assert order.flows.flow(first)() == "a"


# Results and errors


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize("order_of_gets", [(True, False, True), (False, True, False)])
def test_each_get_has_its_own_propagate_in_every_run(order, is_group, order_of_gets):
    seen = set()

    def code(step):
        step.run("first", int)
        call = step.start("job", group(order.job("a"), order.job("b")) if is_group else order.job("b"))
        for number, propagate in enumerate(order_of_gets):
            try:
                seen.add((number, repr(call.get(propagate=propagate))))
            except OSError as error:
                seen.add((number, f"raised {error}"))
            for _ in range(5):
                step.run("work", order.flows.do, "work")
            step.sleep("next run", 1)

    order.broken.add("b")
    with pages_of_two_steps():
        order.run(code)
    outcome = "['a', OSError('b is down')]" if is_group else "OSError('b is down')"
    assert sorted(seen) == [(at, "raised b is down" if one else outcome) for at, one in enumerate(order_of_gets)]
    assert (order.state, order.done.count("work")) == ("succeeded", 15)


def test_many_large_results_can_arrive_before_the_next_run(order):
    large = order.flows._task("large", lambda _self, letter: letter * 200_000)

    def code(step):
        calls = [step.start("job", large.s(chr(ord("A") + number))) for number in range(25)]
        step.sleep("away", 60)
        return sum(len(call.get()) for call in calls)

    assert order.run(code) == 25 * 200_000 > MAX_STEP_BYTES


def test_a_large_result_reaches_a_caller_that_is_stored_without_a_queue(order):
    def large(task):
        task.step.sleep("work", 60)
        return "x" * 300_000

    signature = order.flows.flow(large).s()
    order.start(lambda step: len(step.call("job", signature)))
    order.edit({"$unset": {"queue": ""}})
    assert order.after() == 300_000


def test_calls_that_end_at_the_same_time_need_not_repeat_their_writes(flows, monkeypatch):
    order = Order(flows, None)
    end_call, ends = StepWrites.end_call, []

    def end_after_signal(self, *args, **options):
        order.outbox.signal("one", "other")
        ends.append((end_call(self, *args, **options), end_call(self, *args, **options)))
        return ends[-1][0]

    def code(step):
        call = step.start("job", order.quick("a"))
        step.wait_for("go")
        return call.get()

    monkeypatch.setattr(StepWrites, "end_call", end_after_signal)
    order.start(code)
    order.signal("go")
    assert (ends, order.task.AsyncResult("one").get(1)) == ([(True, False)], "a")


# How the workflow ends


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("is_broken", [False, True])
def test_the_end_waits_for_an_open_call_and_raises_its_error(order, is_replaced, is_broken):
    def code(step):
        step.start("job", order.job("a", 600))
        if is_replaced:
            raise order.task.replace(order.quick("next"))
        return "next"

    order.broken.update("a" * is_broken)
    order.run(code, 300)
    assert order.state == "suspended"
    assert str(order.after()) == ("a is down" if is_broken else "next")
    assert order.done == ([] if is_broken else ["a", "next"][: 1 + is_replaced])


def test_the_end_does_not_raise_an_error_that_the_workflow_has_caught(order):
    def code(step):
        try:
            return step.start("job", order.job("a")).get()
        except OSError:
            return "caught"

    order.broken.add("a")
    assert (order.run(code), order.state) == ("caught", "succeeded")


def test_the_end_does_not_wait_for_a_revoked_call_which_then_does_nothing(order):
    def code(step):
        done, waiting = step.start("job", order.quick("a")), step.start("job", order.job("b", 600))
        step.receive("first", done)
        waiting.revoke()
        done.revoke()
        return done.get()

    assert (order.run(code, 1), order.after(), order.done) == ("a", "a", ["a"])


def test_a_retry_that_does_not_raise_does_not_wait(order):
    def code(step):
        step.start("job", order.job("a", 600))
        if not order.task.request.retries:
            return order.task.retry(countdown=1, throw=False)
        return order.do(step, "retried")

    assert (order.run(code), order.done) == ("retried", ["retried", "a"])


@pytest.mark.parametrize("ending", [Ignore, KeyError])
@pytest.mark.parametrize("waits", [False, True])
def test_ignore_and_an_expected_error_revoke_the_open_calls(timed, kit, ending, waits):
    order = Order(timed, kit, throws=(KeyError,))

    def code(step):
        started.append(step.start("job", order.job("a", 600)).id)
        if waits:
            step.sleep("first", 60)
        raise ending

    started = []
    order.run(code)
    assert (order.done, order.task.AsyncResult(started[0]).state) == ([], "REVOKED")


def test_a_call_that_is_revoked_with_its_running_workflow_stays_open_for_a_retry(order):
    def stop():
        if "stopped" not in order.done:
            order.flows.do("stopped")
            order.outbox.revoke("one")
            order.flows.work()

    def code(step):
        call = step.start("job", order.job("a", 600))
        step.run("stop", stop)
        return call.get()

    assert isinstance(order.run(code), TaskRevokedError)
    assert not order.row.steps["0"].has_result


def test_an_undo_stops_the_call_that_a_failed_called_task_has_left_running(order):
    def middle(task):
        task.step.start("job", order.job("a", 7_200))
        raise OSError

    def code(step):
        step.add_undo("middle", order.quick("undo").set(immutable=True))
        step.call("middle", signature)

    signature = order.flows.flow(middle).s()
    order.run(code, 60)
    assert order.done == ["undo"]
    order.after("3h")
    assert order.done == ["undo"]


@pytest.mark.parametrize("stop", ["revoke", "deadline"])
def test_stopping_a_failed_workflow_stops_its_open_calls(order, stop):
    def code(step):
        step.start("job", order.job("a", 1_800))
        raise OSError

    order.release(code)
    order.task.apply_async(task_id="one", **({"deadline": "10m"} if stop == "deadline" else {}))
    order.after(60)
    if stop == "revoke":
        order.outbox.revoke("one")
    order.after()
    assert order.done == []


@pytest.mark.parametrize("is_called", [False, True])
def test_revoke_leaves_another_call_that_has_the_id(order, is_called):
    taken = order.job("other").set(task_id="taken")
    (order.flows.flow(lambda task: task.step.call("job", taken)).s() if is_called else taken).delay()
    order.flows.work()
    order.run(lambda step: step.start("job", order.job("a").set(task_id="taken")).revoke())
    assert order.done == ["other"]


@pytest.mark.parametrize("kept", ["key", "undos", "nothing"])
def test_the_end_waits_for_a_revoked_call_only_to_keep_its_key_or_its_undos(timed, kit, kept):
    order = Order(timed, kit, **({"ordering_key": lambda: "key"} if kept == "key" else {}))

    def rent(task):
        task.step.add_undo("rent", order.job("undo", 600).set(immutable=True))
        task.step.sleep("work", "1d")

    def code(step):
        if kept == "undos":
            step.add_undo("rent", order.quick("own undo").set(immutable=True))
        call = step.start("rent", signature)
        step.sleep("first", 1)
        call.revoke()
        raise order.task.replace(order.quick("next"))

    signature = order.flows.flow(rent).s()
    assert order.run(code) == "next"
    assert order.done == (["next", "undo"] if kept == "nothing" else ["undo", "next"])


def test_a_workflow_with_a_key_does_not_wait_for_a_revoked_call_that_has_not_begun(timed, kit):
    order = Order(timed, kit, ordering_key=lambda: "key")
    order.start(lambda step: step.start("job", order.quick("a").set(queue="unused")).revoke())
    assert (order.state, order.row.document["claims"]) == ("succeeded", 1)


# Retries


def test_revoking_a_call_that_has_failed_does_not_prevent_its_retry(timed, kit):
    order = Order(timed, kit, autoretry_for=(OSError,), default_retry_delay=600)

    def code(step):
        call = step.start("job", order.job("a") | order.quick("b"))
        try:
            return call.get()
        finally:
            call.revoke()

    order.broken.add("a")
    order.run(code, 300)
    order.broken.clear()
    assert (order.after(), order.done) == ("b", ["a", "b"])


@pytest.mark.parametrize("uses_id", [False, True])
def test_an_undone_call_starts_again_unless_the_task_has_used_its_id(timed, kit, uses_id):
    order = Order(timed, kit, autoretry_for=(Exception,), default_retry_delay=600)

    def rent(task):
        task.step.add_undo("rent", order.quick("undo").set(immutable=True))
        return task.step.run("rent", order.flows.do, "a")

    def code(step):
        try:
            call = step.start("rent", signature)
        except InvalidInputError:  # The refusal must fail the task although it is caught.
            return "no rent"
        step.run("save", str, uses_id and call.id)
        return call.get()

    signature = order.flows.flow(rent).s()
    order.broken.add("a")
    order.run(code, 300)
    order.broken.clear()
    result = order.after()
    if uses_id:
        assert "has used the old one" in str(result)
        order.change("retry", from_step="rent")
    assert (order.after(), order.done) == ("a", ["undo", "a"])


def booking(order):
    def code(step):
        calls = [step.start("flight", order.job("flight", 600)), step.start("hotel", order.job("hotel", 60))]
        first = step.receive("first", calls)
        step.run("notice", order.flows.do, f"heard from {first.name} at {step.now():%M}")
        return [first.get(), calls[0].get()]

    return code


@pytest.mark.parametrize("retried", ["workflow", "call"])
@pytest.mark.parametrize("pages", [suppress, pages_of_two_steps])
def test_a_kept_workflow_keeps_its_calls_and_repeats_only_the_one_whose_error_it_raised(order, retried, pages):
    order.broken.add("hotel")
    with pages():
        assert str(order.run(booking(order))) == "hotel is down"
        notice, flight = order.done
        order.broken.clear()
        task_id = "one" if retried == "workflow" else order.row.set_aside_steps[0].children[0]
        order.outbox.find_tasks(task_id).change("retry", by="operator", why="a test")
        assert (order.after(), order.done) == (["hotel", "flight"], [notice, flight, "hotel"])
    assert order.row.steps["1"].name == "hotel"


def test_a_call_in_a_parallel_branch_runs_again_before_the_finished_steps(timed, kit):
    order = Order(timed, kit, is_async=True)

    async def code(step):
        calls = await asyncio.gather(*(step.start(what, order.job(what)) for what in "ab"))
        await order.do(step, "notice")
        return [await call.get() for call in calls]

    order.broken.add("a")
    order.run(code)
    order.broken.clear()
    order.change("retry")
    assert (order.after(), order.done) == (["a", "b"], ["notice", "b", "a"])


@pytest.mark.parametrize(("acts", "expected"), [(False, "a"), (True, "a is down")])
def test_an_error_that_was_first_returned_is_retried_unless_a_step_has_acted_on_it(timed, kit, acts, expected):
    order = Order(timed, kit, autoretry_for=(OSError,), default_retry_delay=600)

    def code(step):
        call = step.start("job", order.job("a"))
        if isinstance(call.get(propagate=False), OSError) and acts:
            order.do(step, "refund")
        return call.get()

    order.broken.add("a")
    order.run(code, 300)
    order.broken.clear()
    assert (str(order.after()), order.done) == (expected, ["refund" if acts else "a"])


def test_calls_that_end_give_a_failing_step_no_more_retries(timed, kit):
    order = Order(timed, kit, autoretry_for=(OSError,), default_retry_delay=60, max_retries=2)
    tries = []

    def code(step):
        for number in range(5):
            step.start("job", order.job("a", 30 + 60 * number))
        step.run("fail", lambda: (tries.append(1), order.flows.do("b")))

    order.broken.add("b")
    assert (str(order.run(code)), len(tries), order.done) == ("b is down", 3, ["a"] * 5)


def test_a_start_in_a_handler_has_handled_the_error(timed, kit):
    order = Order(timed, kit, autoretry_for=(OSError,), default_retry_delay=1, retry_steps=False)

    def code(step):
        try:
            order.do(step, "charge")
        except OSError:
            order.broken.clear()
            step.start("refund", order.job("refund"))
            raise

    order.broken.add("charge")
    assert (str(order.run(code)), order.done) == ("charge is down", ["refund"])


# Releases


@pytest.mark.parametrize("first", [0, 1])
def test_a_release_can_change_a_call_into_a_start_and_back(order, first):
    codes = [lambda step: step.call("job", order.job("a")), lambda step: step.start("job", order.job("a")).get()]
    order.start(codes[first])
    order.release(codes[1 - first])
    order.resume()
    assert (order.held_at, order.after(), order.done) == ("", "a", ["a"])


@pytest.mark.parametrize("seconds", [1, 7_200])
@pytest.mark.parametrize("change", ["omits the start", "adds a step", "omits the choice"])
def test_a_changed_workflow_is_held_whether_or_not_its_call_has_ended(order, change, seconds):
    def code(step, change=""):
        chosen = step.start("chosen", order.quick("a"))
        step.receive("first", ["x"] if change == "omits the choice" else [chosen])
        if change == "adds a step":
            order.do(step, "new")
        if change != "omits the start":
            step.start("job", order.job("b", seconds))
        return step.wait_for("go")

    order.run(code, 60)
    order.release(lambda step: code(step, change))
    order.signal("go", "done")
    assert order.held_at
    order.release(code)
    assert (order.after("3h"), order.done) == ("done", ["a", "b"])


def test_a_patch_before_a_start_is_false_whether_or_not_the_call_has_ended(order):
    def code(step, *, is_new=False):
        if not is_new:
            step.start("job", order.job("a", 600))
            return order.task.retry(countdown=60)
        is_patched = step.patched("new")
        step.start("job", order.job("a", 600))
        return is_patched

    order.start(code)
    order.release(lambda step: code(step, is_new=True))
    assert order.after() is False


def test_an_undo_between_a_start_and_its_get_is_too_late(order):
    def code(step):
        call = step.start("job", order.job("a"))
        step.add_undo("job", order.quick("undo"))
        return call.get()

    assert "follows its step" in str(order.run(code))


def test_a_call_outside_steps_before_a_get_is_made_once(order):
    def code(step):
        call = step.start("job", order.job("a"))
        order.quick("before").delay()
        call.get()
        order.quick("after").delay()
        step.sleep("next run", 1)

    order.run(code)
    assert (order.state, order.done) == ("succeeded", ["before", "a", "after"])


# Bad input

MISTAKES = {
    "step.start takes a signature": lambda step, _call, order: step.start("bad", order.task),
    "step.start needs a durable task": lambda step, _call, order: step.start("bad", order.flows.plain.s("a")),
    "step 'bad' cannot be inside step": lambda step, _call, order: step.run("x", step.start, "bad", order.quick("a")),
    "needs at least one": lambda step, _call, _order: step.receive("bad", []),
    "only calls from this run's": lambda step, call, order: step.receive("bad", order.task.AsyncResult(call.id)),
    "get of call 'job' cannot be inside": lambda step, call, _order: step.run("bad", call.get),
    "revoke of call 'job' cannot be inside": lambda step, call, _order: step.run("bad", call.revoke),
    "propagate must be True or False": lambda _step, call, _order: call.get(10),
    "terminate must be True or False": lambda _step, call, _order: call.revoke(terminate="yes"),
    "use `call.id`": lambda step, call, _order: step.run("bad", lambda: [call]),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_gets_one_error_that_is_not_retried(timed, kit, message):
    order = Order(timed, kit, autoretry_for=(Exception,), default_retry_delay=1)
    runs = []

    def code(step):
        runs.append(1)
        MISTAKES[message](step, step.start("job", order.job("b")), order)

    error = order.run(code)
    assert (type(error), len(runs), order.done) == (InvalidInputError, 1, ["b"])
    assert message in str(error)


@pytest.mark.parametrize("use", [lambda step, call: step.receive("first", call), lambda _step, call: call.get()])
def test_the_call_of_an_earlier_run_is_refused(order, use):
    calls = []

    def code(step):
        calls.append(step.start("job", order.job("a")))
        step.sleep("next run", 1)
        return use(step, calls[0])

    assert type(order.run(code)) is InvalidInputError


def test_two_overlapping_gets_point_to_receive(timed, kit):
    order = Order(timed, kit, is_async=True)

    async def code(step):
        calls = [await step.start(what, order.job(what)) for what in "ab"]
        await asyncio.gather(*(call.get() for call in calls))

    assert "pass them to one `receive`" in str(order.run(code))


def test_a_start_is_stored_as_a_call(order):
    order.start(lambda step: step.start("job", order.job("a")))
    assert [step.kind for step in order.row.steps.values()] == [StepKind.CALL]
