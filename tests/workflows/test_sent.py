"""The calls, events and signals that a workflow makes outside its steps are made once, or the workflow stops."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context
from functools import partial
from itertools import count

import pytest
from celery import chord, group

from outbox_core import EffectNotFoundError, InvalidInputError, OutboxWarning
from outbox_core.errors import RunCancelledError
from outbox_core.tasks.sending.outgoing import Outgoing
from outbox_core.tasks.threads import active_runs
from outbox_core.workflows import sent as records
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T29")

RETRIES = {"autoretry_for": (OSError,), "default_retry_delay": 60}
SENDS = {
    "task": lambda flows: flows.value.delay("mail").id,
    "fixed id": lambda flows: flows.value.apply_async(("mail",), task_id="fixed").id,
    "group": lambda flows: group(flows.value.s("mail")).delay().as_tuple(),
    "chain": lambda flows: (flows.total.s([1]) | flows.value.si("mail")).delay().as_tuple(),
    "chord": lambda flows: chord([flows.total.s([1])])(flows.value.si("mail")).id,
    "event": lambda flows: flows.app.outbox.publish("mailed"),
    "append": lambda flows: flows.app.outbox.append("default", type="mailed"),
    "signal": lambda flows: flows.app.outbox.signal("one", "mailed"),
}

is_held_for_call = partial(pytest.warns, OutboxWarning, match="task process is held.*call-outside-step:process")


@pytest.fixture
def service(timed):
    return Service(timed, **RETRIES)


def made(service, kit):
    return service.done.count("mail") + len(kit.events()) + len(service.row.signals)


def as_if_suspended_by_0_8(service):
    service.edit({"$unset": {"sent": ""}, "$set": {"open_wait.follows_no_call": False}})


# Calls that are skipped


@pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)
def test_call_outside_step_passes_and_each_run_gets_the_same_result(service, kit, send):
    seen = []
    service.start(lambda step: (seen.append(send(service.flows)), step.sleep("first", 1), step.sleep("second", 1)))
    kit.run_to_the_end()
    assert (service.state, made(service, kit), seen[-3:]) == ("succeeded", 1, [seen[0]] * 3)


def test_a_call_is_recorded_in_either_store_and_is_no_step(flows):
    service = Service(flows)
    service.start(lambda step: (flows.value.delay("mail"), step.wait_for("go"), flows.value.delay("mail")))
    service.signal("go")
    assert (service.state, service.done, len(service.row.steps)) == ("succeeded", ["mail", "mail"], 1)


def test_a_task_without_steps_stores_no_record_and_repeats_its_call_in_a_retry(service, kit):
    service.flows.broken.add("database")
    service.start(lambda _: (service.flows.value.delay("mail"), service.flows.do("database")))
    service.flows.broken.clear()
    kit.run_to_the_end()
    assert (service.done.count("mail"), "sent" in service.row.document) == (2, False)


def test_a_call_before_a_step_that_is_retried_is_made_once(service, kit):
    service.flows.broken.add("ship")
    service.start(lambda step: (service.flows.value.delay("mail"), service.do(step, "ship")))
    service.flows.broken.clear()
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail", "ship"])


def test_a_call_is_recorded_before_the_next_step_begins(service, kit):
    crashes = iter([True])

    def ship():
        if next(crashes, False):
            raise RunCancelledError

    with suppress(RunCancelledError):
        service.start(lambda step: (service.flows.value.delay("mail"), step.run("ship", ship)))
    kit.advance("10m")
    service.outbox.tenant("default").effects.reclaim()
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail"])


def test_equal_calls_in_a_loop_are_each_made_once(service, kit):
    def code(step):
        for _ in range(3):
            service.flows.value.delay("mail")
            service.flows.value.delay("mail")
            step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, made(service, kit)) == ("succeeded", 6)


def test_many_calls_are_recorded_in_chunks_and_a_new_one_is_not_skipped(flows, monkeypatch):
    monkeypatch.setattr(records, "_CHARS_PER_TEXT", 2_000)
    service = Service(flows)

    def code(users, step):
        with service.outbox.batch():
            for user in range(users):
                flows.value.apply_async((user,), countdown=3_600)
        step.wait_for("go")

    service.start(partial(code, 43))
    assert [bool(one["chunk_id"]) for one in service.row.document["sent"].values()] == [True, True, False]
    service.release(partial(code, 44))
    with is_held_for_call():
        service.signal("go")
    service.release(partial(code, 43))
    service.resume()
    assert (service.state, len(list(service.outbox.find_tasks(name="value")))) == ("succeeded", 43)


def test_a_call_that_a_batch_still_holds_is_recorded_only_when_it_is_stored(service, kit):
    recorded = []

    def code(step):
        with service.outbox.batch():
            service.flows.value.delay("mail")
            step.run("look", lambda: recorded.append("sent" in service.row.document))
            step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done, recorded) == ("succeeded", ["mail"], [False])


def test_a_call_that_was_refused_does_not_hold_the_workflow(service, kit):
    def code(step):
        with suppress(EffectNotFoundError):
            service.outbox.signal("unknown", "hello")
        step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert service.state == "succeeded"


def test_a_call_is_still_skipped_after_a_release_has_removed_the_step_before_it(service):
    def code(step):
        service.flows.value.delay("mail")
        step.wait_for("go")

    service.start(lambda step: (service.do(step, "scan"), code(step)))
    service.release(code)
    service.change("run", accept_changes=True)
    service.signal("go")
    assert (service.state, service.done) == ("succeeded", ["scan", "mail"])


@pytest.mark.parametrize("later_steps", [[], ["second"]])
def test_an_equal_call_after_the_finished_steps_does_not_use_an_unmatched_record(service, kit, later_steps):
    def code(step):
        if not service.task.request.retries:
            service.flows.value.delay("mail")
        step.run("first", int)
        if not service.task.request.retries:
            service.task.retry()
        for name in later_steps:
            step.run(name, int)
        service.flows.value.delay("mail")

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail", "mail"])


def test_each_parallel_branch_makes_its_call_once(timed, kit):
    service = Service(timed, is_async=True, **RETRIES)
    timed.broken.add("charge b")

    async def handle(step, order):
        await service.do(step, f"charge {order}")
        await timed.value.adelay(f"mail {order}")
        await service.do(step, f"ship {order}")

    service.start(lambda step: asyncio.gather(*(handle(step, order) for order in "abc")))
    timed.broken.clear()
    kit.run_to_the_end()
    expected = sorted(f"{what} {order}" for what in ("charge", "mail", "ship") for order in "abc")
    assert (service.state, sorted(service.done)) == ("succeeded", expected)


@pytest.mark.parametrize(
    ("options", "again"),
    [({}, []), ({"from_step": "scan"}, ["after"]), ({"from_start": True}, ["after", "before"])],
)
def test_an_operators_retry_repeats_only_the_calls_after_the_steps_that_it_repeats(flows, options, again):
    service = Service(flows)

    def code(step):
        flows.value.delay("before")
        step.run("scan", int)
        flows.value.delay("after")
        service.do(step, "ship")

    flows.broken.add("ship")
    service.start(code)
    flows.broken.clear()
    service.change("retry", **options)
    assert (service.state, sorted(service.done)) == ("succeeded", sorted(["before", "after", "ship", *again]))


def test_an_alert_about_an_error_before_the_finished_steps_is_sent(service, kit):
    def code(step):
        try:
            service.flows.do("database")
            step.run("scan", int)
            step.sleep("pause", 1)
        except OSError:
            service.flows.value.delay("alert")
            raise

    service.start(code)
    service.flows.broken.add("database")
    kit.run_for(2)
    service.flows.broken.clear()
    kit.run_to_the_end()
    assert (service.state, service.done.count("alert")) == ("succeeded", 1)


def test_a_later_run_sees_that_its_call_was_a_duplicate(service, kit):
    seen = []
    send = partial(service.flows.value.apply_async, ("mail",), task_id="fixed")
    send()
    service.start(lambda step: (seen.append(send().duplicate), step.sleep("pause", 1)))
    kit.run_to_the_end()
    assert seen == [True, True]


class User:
    def __init__(self, name):
        self.name = name


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, True),
        (User("ann"), User("ann"), True),
        (User("ann"), User("bob"), False),
        (9.99, 19.99, False),
        ({1: "a", "b": 2}, {1: "a", "b": 2}, True),
        ({(1, 2): "a"}, {(1, 2): "b"}, False),
    ],
)
def test_calls_are_compared_by_the_content_of_their_arguments(first, second, is_same):
    one, other = (
        records.digest_of(Outgoing("a call", partial(list, [arg]), int, int, None)) for arg in (first, second)
    )
    assert (one == other) is is_same


def test_a_branch_that_outlives_a_suspension_leaves_its_call_to_the_next_run(timed, kit):
    service = Service(timed, is_async=True)
    is_suspended, has_called = threading.Event(), threading.Event()

    async def beside():
        await asyncio.to_thread(is_suspended.wait, 30)
        with pytest.raises(InvalidInputError, match="outlived the run") if not has_called.is_set() else nullcontext():
            timed.value.delay("mail")
        has_called.set()

    async def code(step):
        branch = asyncio.create_task(beside())
        await step.sleep("pause", 1)
        await branch

    service.start(code)
    is_suspended.set()
    assert has_called.wait(30)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail"])


def test_a_call_beside_a_step_that_is_retried_is_made_once(timed, kit):
    service = Service(timed, is_async=True, autoretry_for=(ConnectionError,))
    errors = [ConnectionError()]

    async def code(step):
        has_begun, has_called = asyncio.Event(), asyncio.Event()

        async def flaky():
            has_begun.set()
            await has_called.wait()
            if errors:
                raise errors.pop()

        async def beside():
            await has_begun.wait()
            timed.value.delay("mail")
            has_called.set()

        await asyncio.gather(step.run("flaky", flaky), beside())

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail"])


def test_a_step_whose_timeout_has_led_to_a_call_times_out_in_later_runs_too(timed):
    service = Service(timed, is_async=True)
    durations = iter([30, 0])

    async def code(step):
        try:
            await asyncio.wait_for(step.run("slow", asyncio.sleep, next(durations)), 0.05)
        except TimeoutError:
            timed.value.delay("too slow")
        else:
            timed.value.delay("in time")
        await step.wait_for("go")

    service.start(code)
    service.signal("go")
    assert (service.state, service.done) == ("succeeded", ["too slow"])


def test_a_task_may_page_by_retrying_with_new_arguments(timed, kit):
    def pages(self, page=0):
        if page < 2:
            timed.value.delay(f"before {page}")
            self.step.run(f"page {page}", int)
            timed.value.delay(f"after {page}")
            self.retry((page + 1,))

    result = timed.flow(pages).delay()
    kit.run_to_the_end()
    assert (result.state, sorted(timed.ran("value"))) == ("SUCCESS", ["after 0", "after 1", "before 0", "before 1"])


# Calls that may repeat work


def with_new_argument(flows, numbers):
    flows.value.delay(f"mail {next(numbers)}")


def in_transaction(flows, _numbers):
    flows.app.outbox.run_in_transaction("default", lambda opened: flows.value.apply_async(("mail 0",), session=opened))


@pytest.mark.parametrize("send", [with_new_argument, in_transaction])
def test_call_outside_step_fires_and_holds_the_workflow_until_it_is_patched(service, kit, cli, send):
    send = partial(send, service.flows, count())

    def code(step):
        with suppress(Exception):
            send()
        step.sleep("pause", 1)

    service.start(code)
    assert "a call of value outside a step" in cli("tasks", "check", "--yes", code=1)
    with is_held_for_call():
        kit.run_for(100)
    assert (service.state, service.done) == ("suspended", ["mail 0"])
    assert "make it in a step" in cli("tasks", "show", "one")
    service.release(lambda step: (step.patched("mail") and step.run("mail", send), step.sleep("pause", 1)))
    kit.run_for(100)
    assert (service.state, service.done) == ("succeeded", ["mail 0"])


@pytest.mark.parametrize("send", [with_new_argument, in_transaction])
@pytest.mark.parametrize("finished", [[], ["pack"]])
def test_such_a_call_fails_a_retried_workflow(service, kit, send, finished):
    send = partial(send, service.flows, count())

    def code(step):
        with suppress(InvalidInputError):
            send()
        for name in finished:
            step.run(name, int)
        service.do(step, "ship")

    service.flows.broken.add("ship")
    service.start(code)
    service.flows.broken.clear()
    kit.run_to_the_end()
    assert (service.state, service.done) == ("failed", ["mail 0"])
    assert "Make it in a step" in service.error


@pytest.mark.parametrize(
    ("then", "is_direct"),
    [
        (lambda step: step.wait_for("go"), True),
        (lambda step: step.sleep("pause", 1), False),
        (lambda _: None, True),
        (lambda _: None, False),
    ],
    ids=["signal", "sleep", "retry", "retry with a function"],
)
@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
def test_a_refused_workflow_continues_once_its_calls_are_in_steps(service, kit, then, is_direct):
    numbers = count()
    delay = service.flows.value.delay

    def code(send, step):
        for _ in range(2):
            send(step, f"mail {next(numbers)}")
        step.run("pack", int)
        then(step)
        service.do(step, "ship")

    service.flows.broken.add("ship")
    service.start(partial(code, lambda _step, text: delay(text)))
    service.flows.broken.clear()
    service.signal("go")
    kit.run_for(100)
    assert service.state in {"suspended", "failed"}
    service.release(partial(code, lambda step, text: step.run("mail", delay if is_direct else partial(delay), text)))
    service.change("retry")
    kit.run_for(100)
    assert (service.state, service.done) == ("succeeded", ["mail 0", "mail 1", "ship"])


@pytest.mark.parametrize("releases", [[2], [1, 2]], ids=["together", "in turn"])
@pytest.mark.parametrize("between", [[], ["scan"]])
@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
def test_several_refused_calls_can_be_moved_into_steps(service, kit, releases, between):
    numbers = count()

    def code(moved, step):
        for index, send in enumerate([service.flows.value.delay, service.outbox.publish]):
            args = (f"mail {next(numbers)}",) if index == 0 else ("mailed", {"number": next(numbers)})
            step.run(f"send {index}", send, *args) if index < moved else send(*args)
            for name in between:
                step.run(name, int)
        step.wait_for("go")
        step.run("last", service.flows.value.delay, "last")

    service.start(partial(code, 0))
    service.signal("go")
    for moved in releases:
        assert service.state == "suspended"
        service.release(partial(code, moved))
        kit.run_for(100)
    assert (service.state, service.done, len(kit.events())) == ("succeeded", ["mail 0", "last"], 1)


@pytest.mark.parametrize(
    ("fix", "state"),
    [
        (lambda flows, step: step.run("mail", flows.value.delay, "mail 0"), "succeeded"),
        (lambda flows, step: step.patched("mail") and step.run("mail", in_transaction, flows, None), "succeeded"),
        (lambda flows, step: step.run("mail", in_transaction, flows, None), "failed"),
    ],
    ids=["only the call", "with a patch", "without a patch"],
)
def test_no_fix_repeats_the_call_of_a_transaction(service, kit, fix, state):
    service.flows.broken.add("ship")
    service.start(lambda step: (in_transaction(service.flows, None), service.do(step, "ship")))
    service.flows.broken.clear()
    kit.run_to_the_end()
    service.release(lambda step: (fix(service.flows, step), service.do(step, "ship")))
    service.change("retry")
    assert (service.state, service.done.count("mail 0")) == (state, 1)


@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
@pytest.mark.parametrize("is_in_step", [False, True])
def test_the_call_for_a_new_item_does_not_take_the_record_of_another(service, kit, is_in_step):
    members = ["ann", "bob"]
    delay = service.flows.value.delay

    def code(send, step):
        for member in members:
            send(step, member)
        step.wait_for("go")

    service.start(partial(code, lambda _step, member: delay(member)))
    members[:] = ["bob", "cy"]
    service.signal("go")
    if is_in_step:
        service.release(partial(code, lambda step, member: step.run(f"mail:{member}", delay, member)))
    kit.run_for(100)
    assert (service.state, service.done) == ("suspended", ["ann", "bob"])
    service.change("run", accept_changes=True)
    assert (service.state, service.done) == ("succeeded", ["ann", "bob", "cy"])


def test_a_release_may_move_a_call_into_a_step(service, cli):
    service.start(lambda step: (service.flows.value.delay("mail"), step.wait_for("go")))
    service.release(lambda step: (step.run("mail", service.flows.value.delay, "mail"), step.wait_for("go")))
    assert "not stored" not in cli("tasks", "check", "--yes")
    service.signal("go")
    assert (service.state, service.done) == ("succeeded", ["mail"])


@pytest.mark.parametrize(
    "pay",
    [
        lambda service, _: service.flows.value.delay("pay"),
        lambda service, step: step.run("pay", service.flows.value.delay, "pay"),
        lambda service, step: service.do(step, "pay"),
    ],
    ids=["call", "step with a call", "step"],
)
def test_work_from_beyond_the_wait_does_not_take_the_place_of_a_recorded_call(service, pay):
    service.start(lambda step: (service.flows.value.delay("ask"), step.wait_for("review")))
    service.release(partial(pay, service))
    with pytest.warns(OutboxWarning, match="is held"):
        service.signal("review", value=False)
    assert (service.state, service.done) == ("suspended", ["ask"])


def test_a_new_call_before_a_finished_step_fails_a_retried_workflow(service, kit):
    def code(step):
        step.run("pack", int)
        service.do(step, "ship")

    service.flows.broken.add("ship")
    service.start(code)
    service.release(lambda step: (service.flows.value.delay("mail"), code(step)))
    kit.run_to_the_end()
    assert (service.state, service.done) == ("failed", [])
    assert "outside a step before step 'pack'" in service.error


def test_allow_makes_the_call_with_its_new_arguments(timed, kit):
    service = Service(timed, allow="call-outside-step:process")
    numbers = count()
    service.start(lambda step: (with_new_argument(timed, numbers), step.sleep("pause", 1)))
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail 0", "mail 1"])


# Workflows that release 0.8.0 has suspended


def in_handler(flows, numbers):
    try:
        flows.app.conf["missing"]
    except KeyError:
        with_new_argument(flows, numbers)


@pytest.mark.parametrize("send", [with_new_argument, in_transaction, in_handler])
def test_calls_without_a_record_are_skipped_in_all_later_runs(service, kit, send):
    send = partial(send, service.flows, count())
    service.start(lambda step: (send(), step.sleep("first", 1), service.flows.value.delay("new"), step.sleep("end", 1)))
    as_if_suspended_by_0_8(service)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail 0", "new"])


def test_such_a_workflow_may_go_on_adding_undos_after_their_steps(service, kit):
    def code(step):
        for item in "ab":
            step.sleep("pause", 1)
            service.do(step, f"book {item}")
            step.add_undo(f"book {item}", service.flows.total.s())

    service.start(code)
    as_if_suspended_by_0_8(service)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["book a", "book b"])


def test_a_call_that_replaces_a_sleep_is_not_taken_for_one_that_was_made(service, kit):
    service.start(lambda step: step.sleep("trial", 1))
    as_if_suspended_by_0_8(service)
    service.release(lambda _: service.flows.value.delay("bill"))
    with pytest.warns(OutboxWarning, match="is held"):
        kit.run_for(10)
    service.change("run", accept_changes=True)
    assert (service.state, service.done) == ("succeeded", ["bill"])


# Clean-up


def releasing(service, work, step):
    try:
        work(step)
    finally:
        service.flows.value.delay("release")
        service.outbox.revoke("timer")


@pytest.mark.parametrize("work", [lambda _, step: step.wait_for("go"), lambda service, step: service.do(step, "ship")])
def test_a_finally_block_makes_its_calls_only_when_the_task_really_leaves_it(service, kit, work):
    timer = service.flows.value.apply_async(("timer",), task_id="timer", countdown=3_600)
    service.flows.broken.add("ship")
    service.start(partial(releasing, service, partial(work, service)))
    assert (service.done, str(service.outbox.task(timer.id).task.state)) == ([], "scheduled")
    service.flows.broken.clear()
    service.signal("go")
    kit.run_to_the_end()
    assert (service.state, service.done.count("release"), "timer" in service.done) == ("succeeded", 1, False)


def test_a_cancelled_task_makes_the_calls_of_its_finally_block(service):
    def work(step):
        step.run("first", lambda: bool(service.outbox.revoke("one")))
        service.do(step, "second")

    service.start(partial(releasing, service, work))
    assert (service.state, service.done) == ("cancelled", ["release"])


def test_a_shutdown_leaves_a_clean_up_call_to_the_next_run(service, monkeypatch):
    answers = iter([True])
    monkeypatch.setattr(service.outbox.tasks, "is_leaving", lambda: next(answers, False))
    service.start(partial(releasing, service, lambda step: service.do(step, "ship")))
    assert (service.state, service.done) == ("succeeded", ["ship", "release"])


# Calls by `before_start`, and by threads that lack the task's context


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


def test_a_thread_makes_each_call_once(timed, kit, service):
    ids = []

    def code(step):
        for _ in range(3):
            ids.append(in_thread(timed.value.delay, "mail").id)
            step.run("inside", in_thread, lambda: timed.value.delay("mail").id)
            step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done, len(set(ids))) == ("succeeded", ["mail"] * 6, 3)


def in_daemon(function, *args):
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    thread.join()


def in_callback(function, *args):
    is_added = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(is_added.wait, 30).add_done_callback(lambda _: function(*args))
        is_added.set()


def test_a_thread_that_a_step_has_started_makes_each_of_its_calls(timed, kit, service):
    def code(step):
        for _ in range(3):
            has_ended = threading.Event()
            thread = threading.Thread(target=lambda event=has_ended: event.wait(30) and timed.value.delay("mail"))
            step.run("start", thread.start)
            has_ended.set()
            if thread.ident:
                thread.join()
            step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail"] * 3)


def test_a_job_of_the_body_makes_its_call_once_during_a_step(timed, kit, service):
    def code(step):
        has_begun = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            job = pool.submit(lambda: has_begun.wait(30) and timed.value.delay("mail"))
            step.run("beside", lambda: has_begun.set() or job.result().id)
            has_begun.set()
        step.sleep("pause", 1)

    service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail"])


@pytest.mark.parametrize("way", ["own executor", "shared executor", "daemon", "nested", "callback"])
def test_a_thread_makes_its_call_once_beside_other_runs(timed, kit, service, monkeypatch, way):
    monkeypatch.setitem(active_runs, object(), (timed.value, Context()))
    shared = ThreadPoolExecutor(1)
    start = {
        "own executor": in_thread,
        "shared executor": lambda *call: shared.submit(*call).result(),
        "daemon": in_daemon,
        "nested": partial(in_daemon, in_thread),
        "callback": in_callback,
    }[way]
    with shared:
        service.start(lambda step: (start(timed.value.delay, "mail"), step.sleep("pause", 1)))
        kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["mail"])


def test_a_thread_that_the_task_has_not_started_is_no_part_of_it(timed, kit, service):
    service.start(lambda step: (Context().run(in_thread, timed.value.delay, "heartbeat"), step.sleep("pause", 1)))
    kit.run_to_the_end()
    assert service.done == ["heartbeat"] * 2


def test_before_start_repeats_only_a_call_with_new_arguments(timed, kit):
    runs = count()

    def before_start(*_args):
        timed.value.delay("started")
        timed.value.delay(f"run {next(runs)}")

    service = Service(timed, before_start=before_start)
    service.start(lambda step: [step.sleep("pause", 1) for _ in range(2)])
    assert len(service.row.document["sent"]) == 1
    kit.run_to_the_end()
    assert (service.state, sorted(service.done)) == ("succeeded", ["run 0", "run 1", "run 2", "started"])
