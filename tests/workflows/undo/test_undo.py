"""`add_undo`: a call that ends without success has its undos called, once and last first."""

from contextlib import suppress

import pytest
from celery import group
from celery.exceptions import Ignore, TaskRevokedError

from outbox_core import InvalidInputError
from outbox_core.errors import WriteConflictError
from outbox_core.tasks.store.effects.changes import Changes
from tests.workflows.releases import OPERATOR
from tests.workflows.undo.trips import DeclinedError, Trips, raising, waiting

pytestmark = pytest.mark.promise("T32")


@pytest.fixture
def trips(flows):
    return Trips(flows)


def booking(trips, then):
    def code(step):
        trips.book(step, "room")
        trips.book(step, "broken")
        step.add_undo("pay", trips.undo.s("pay"))
        return then(step)

    return code


ALL = [("pay", None), ("broken", "broken-17"), ("room", "room-17")]


@pytest.mark.long_variants
@pytest.mark.parametrize("way", ["revoke", "cancel", "terminate"])
def test_a_stopped_call_is_undone_last_first_and_past_a_failure(trips, way):
    trips.start(booking(trips, waiting))
    assert trips.undone == []
    if way == "revoke":
        trips.outbox.revoke("one")
    else:
        trips.change(way)
    trips.settle()
    assert (trips.state, trips.undone, trips.unfinished()) == ("cancelled", ALL, [])
    assert [task.name for task in trips.outbox.find_tasks(state="failed")] == ["release"]


@pytest.mark.parametrize(("error", "state"), [(OSError(), "failed"), (DeclinedError(), "raised")])
def test_a_call_that_fails_in_the_run_that_has_added_them_is_undone(trips, error, state):
    trips.start(booking(trips, lambda step: step.run("pay", raising(error))))
    trips.settle()
    assert (trips.state, trips.undone) == (state, ALL)


@pytest.mark.parametrize("then", [lambda _: None, raising(Ignore())])
def test_a_call_that_succeeds_or_is_ignored_is_not_undone(trips, then):
    trips.start(booking(trips, then))
    trips.settle()
    assert (trips.undone, trips.unfinished()) == ([], [])


@pytest.mark.parametrize(("on_failure", "error"), [(False, OSError()), (True, InvalidInputError("too large"))])
def test_a_failure_that_stays_retryable_is_undone_when_it_is_cancelled(trips, on_failure, error):
    trips.start(lambda step: (trips.book(step, "room", on_failure=on_failure), raising(error)()))
    assert trips.change("retry").settled == 1
    trips.settle()
    assert (trips.state, trips.undone) == ("failed", [])
    trips.change("cancel")
    trips.settle()
    assert (trips.state, trips.undone) == ("cancelled", [("room", "room-17")])


@pytest.mark.parametrize("options", [{}, {"from_start": True}])
def test_an_undone_call_cannot_be_retried_and_is_not_undone_again(trips, options):
    trips.start(lambda step: (trips.book(step, "room"), 1 / 0))
    report = trips.change("retry", **options)
    assert "it was undone" in "".join(report.failures.values())
    trips.change("cancel")
    trips.settle()
    assert trips.undone == [("room", "room-17")]


def test_a_worker_refuses_an_undone_call_that_an_earlier_release_has_retried(trips):
    runs = []
    trips.start(lambda step: (runs.append(1), trips.book(step, "room"), 1 / 0))
    trips.edit({"$set": {"state": "pending"}})
    trips.resume()
    assert (trips.state, len(runs), len(trips.undone)) == ("failed", 1, 1)


def test_a_repeated_name_pairs_with_the_next_step_and_the_latest_can_be_dropped(trips):
    def code(step):
        for seat in (1, 2, 3):
            step.add_undo("seat", trips.undo.s("seat"))
            step.run("seat", int, seat)
        step.drop_undo("seat")
        step.wait_for("go")
        step.wait_for("go")

    trips.start(code)
    trips.signal("go")
    trips.change("cancel")
    trips.settle()
    assert trips.undone == [("seat", 2), ("seat", 1)]


def test_a_call_whose_undos_were_all_dropped_stays_retryable(trips):
    trips.start(lambda step: (trips.book(step, "room"), step.drop_undo("room"), 1 / 0))
    assert (trips.change("retry").settled, trips.undone) == (1, [])


@pytest.mark.parametrize("options", [{"from_start": True}, {"from_step": "room"}])
def test_a_dropped_undo_is_added_again_if_an_operator_repeats_its_step(trips, options):
    runs = []

    def code(step):
        runs.append(trips.book(step, "room"))
        if len(runs) == 1:
            step.drop_undo("room")
        raise OSError

    trips.start(code)
    trips.change("retry", **options)
    trips.settle()
    assert trips.undone == [("room", "room-17")]


def test_a_step_that_finishes_after_a_revocation_gives_its_result(trips):
    def code(step):
        step.add_undo("rent", trips.undo.s("rent"))
        step.run("rent", lambda: (trips.outbox.revoke("one"), "machine")[1])

    trips.start(code)
    trips.settle()
    assert (trips.state, trips.undone) == ("cancelled", [("rent", "machine")])


@pytest.mark.parametrize(("wrap", "result"), [(lambda one: one, "machine"), (group, ["machine"])])
def test_a_called_task_that_finishes_after_a_revocation_gives_its_result(trips, wrap, result):
    rent = trips.define("rent", lambda: (trips.outbox.revoke("one"), "machine")[1])
    trips.start(lambda step: (step.add_undo("rent", trips.undo.s("rent")), step.call("rent", wrap(rent.s()))))
    trips.settle()
    assert (trips.state, trips.undone) == ("cancelled", [("rent", result)])


@pytest.mark.parametrize("is_awaited", [True, False])
def test_an_async_task_need_not_await_an_undo(flows, is_awaited):
    trips = Trips(flows, is_async=True)

    async def code(step):
        added = step.add_undo("rent", trips.undo.s("rent"))
        if is_awaited:
            await added
        await step.run("rent", lambda: trips.row.has_undo)
        step.add_undo("last", trips.undo.s("last"))
        raise OSError

    trips.start(code)
    trips.settle()
    assert trips.undone == [("last", None), ("rent", True)]


def test_a_replacement_inherits_the_undos_with_their_results(trips):
    def later(step):
        step.drop_undo("car")
        trips.book(step, "room")
        step.wait_for("go")

    replacement = trips.define("later", later, has_steps=True)

    def code(step):
        trips.book(step, "car")
        step.add_undo("room", trips.undo.s("first room"))
        step.run("room", str, "first")
        trips.task.replace(replacement.s())

    trips.start(code)
    trips.change("cancel")
    trips.settle()
    assert trips.undone == [("room", "room-17"), ("first room", "first")]


def test_a_canvas_cannot_replace_a_task_with_an_undo(trips):
    value = trips.flows.value
    trips.start(lambda step: (trips.book(step, "room"), trips.task.replace(value.si(1) | value.si(2))))
    assert "can be replaced only by one durable task" in trips.error
    assert (trips.done, trips.undone) == ([], [])


def test_an_undo_has_the_arguments_of_the_run_that_does_its_step(trips):
    regions = ["eu", "us"]

    def code(step):
        region = regions.pop(0)
        step.add_undo("rent", trips.undo.s(region), on_failure=False)
        step.run("rent", lambda: {"us": "machine"}[region])
        step.wait_for("never")

    trips.start(code)
    trips.change("retry")
    trips.change("cancel")
    trips.settle()
    assert trips.undone == [("us", "machine")]


@pytest.mark.parametrize("options", [{"from_start": True}, {"from_step": "room"}])
def test_a_retry_may_not_forget_the_result_that_an_undo_needs(trips, options):
    trips.start(lambda step: (trips.book(step, "room", on_failure=False), 1 / 0))
    assert "its undo needs the result of step 'room'" in "".join(trips.change("retry", **options).failures.values())


# Callers and keys


def test_a_caller_that_cannot_repeat_its_undone_task_is_undone(flows):
    trips = Trips(flows, autoretry_for=(KeyError,), default_retry_delay=0)
    child = trips.define("child", lambda step: (trips.book(step, "inner"), {}["stock"]), has_steps=True)
    trips.start(lambda step: (trips.book(step, "outer"), step.call("both", group(flows.value.s(1), child.s()))))
    trips.settle()
    assert (trips.state, [name for name, _ in trips.undone]) == ("failed", ["inner", "outer"])


def test_an_undo_cannot_wait_for_the_key_of_a_task_that_waits_for_it(flows):
    trips = Trips(flows, ordering_key=lambda: "order")
    keyed = trips.define("keyed", lambda: None, ordering_key=lambda: "order")
    undo = trips.define("nested", lambda step, _: step.call("keyed", keyed.s()), has_steps=True)
    child = trips.define("child", lambda step: (step.add_undo("work", undo.s()), 1 / 0), has_steps=True)
    trips.start(lambda step: step.call("child", child.s()))
    trips.settle()
    assert (trips.state, trips.unfinished()) == ("failed", [])
    assert "holds this ordering key" in next(iter(trips.outbox.find_tasks(name="nested"))).error


def test_a_called_task_is_undone_before_its_caller(trips):
    child = trips.define("child", lambda step: (trips.book(step, "inner"), step.wait_for("go")), has_steps=True)
    middle = trips.define("middle", lambda step: step.call("child", child.s()), has_steps=True)
    trips.start(lambda step: (trips.book(step, "outer"), step.call("middle", middle.s())))
    trips.change("cancel")
    trips.settle()
    assert ([name for name, _ in trips.undone], trips.unfinished()) == (["inner", "outer"], [])


@pytest.mark.parametrize(("then", "error"), [(raising(KeyError("sold out")), KeyError), (waiting, TaskRevokedError)])
def test_a_caller_learns_of_the_end_after_the_undo(trips, then, error):
    child = trips.define("child", lambda step: (trips.book(step, "inner"), then(step)), has_steps=True)

    def code(step):
        with suppress(error):
            step.call("child", child.s().set(task_id="child"))
        return step.run("count", trips.flows.do, len(trips.undone))

    trips.start(code)
    trips.outbox.revoke("child")
    trips.settle()
    assert (trips.state, trips.done) == ("succeeded", [1])


def test_a_called_task_does_not_wait_for_the_undo_of_its_caller(trips):
    """The caller's undo runs first, and marks the failed task below the called one."""
    charge = trips.define("charge", raising(OSError()))

    def work(step):
        trips.book(step, "inner")
        with suppress(OSError):
            step.call("charge", charge.s())
        waiting(step)

    child = trips.define("child", work, has_steps=True)
    trips.start(lambda step: (trips.book(step, "outer"), step.call("child", child.s())))
    trips.change("cancel")
    trips.settle()
    assert ([name for name, _ in trips.undone], trips.unfinished()) == (["inner", "outer"], [])


def test_a_called_task_that_was_ignored_is_not_undone_with_its_caller(trips):
    child = trips.define("child", lambda step: (trips.book(step, "inner"), raising(Ignore())()), has_steps=True)
    trips.start(lambda step: (trips.book(step, "outer"), step.call("child", child.s())))
    trips.settle()
    assert trips.undone == [("outer", "outer-17")]


def test_a_retried_caller_makes_a_new_call_instead_of_an_undone_one(trips):
    ids = []

    def work(step):
        ids.append(child.request.id)
        trips.book(step, "inner")
        return 1 / (len(ids) - 1)

    child = trips.define("child", work, has_steps=True)
    trips.start(lambda step: step.call("child", child.s()))
    trips.settle()
    trips.change("retry")
    assert (trips.state, len(set(ids)), len(trips.undone)) == ("succeeded", 2, 1)


def test_the_failed_tasks_of_an_undone_call_are_undone_too(trips):
    plain = trips.define("charge", raising(OSError()))
    kept = trips.define("kept", lambda step: (trips.book(step, "inner", on_failure=False), 1 / 0), has_steps=True)
    trips.start(lambda step: (trips.book(step, "outer"), step.call("both", group(plain.s(), kept.s()))))
    trips.settle()
    assert [name for name, _ in trips.undone] == ["inner", "outer"]
    report = trips.outbox.find_tasks(state="failed").change("retry", **OPERATOR)
    assert (report.settled, report.failed) == (0, 3)


@pytest.mark.parametrize("then", [waiting, raising(OSError())])
def test_the_next_call_of_the_ordering_key_follows_the_undo_which_may_have_that_key(flows, then):
    trips = Trips(flows, ordering_key=lambda: "order")
    refund = trips.define("refund", lambda _: flows.do("refund"), ordering_key=lambda _: "order")
    trips.release(lambda step: (step.add_undo("pay", refund.s()), then(step)))
    trips.task.apply_async(task_id="one")
    flows.value.apply_async(("next",), ordering_key="order")
    flows.work()
    trips.outbox.revoke("one")
    trips.settle()
    assert (trips.done, trips.unfinished()) == (["refund", "next"], [])


def test_an_undo_whose_task_is_gone_fails_visibly_after_the_others(trips):
    gone = trips.define("gone", lambda _: trips.flows.do("gone"))
    trips.start(lambda step: (trips.book(step, "room"), step.add_undo("pay", gone.s()), step.wait_for("go")))
    removed = trips.flows.app.tasks.pop("gone")
    trips.change("cancel")
    trips.settle()
    (failed,) = trips.outbox.find_tasks(state="failed")
    assert (failed.name, trips.undone) == ("outbox.undo", [("room", "room-17")])
    trips.flows.app.tasks["gone"] = removed
    trips.outbox.find_tasks(failed.task_id).change("retry", **OPERATOR)
    trips.settle()
    assert (trips.done, len(trips.undone)) == (["gone"], 1)


@pytest.mark.parametrize("action", ["cancel", "terminate"])
def test_a_repeated_cancellation_of_everything_leaves_the_undos(trips, action):
    slow = trips.define("slow", lambda step, _: (step.wait_for("go"), trips.do(step, "released")), has_steps=True)
    trips.start(lambda step: (step.add_undo("rent", slow.s()), step.wait_for("never")))
    for _ in range(2):
        report = trips.outbox.find_tasks(tenant="default").change(action, **OPERATOR)
        trips.settle()
    assert (report.settled, report.failed, len(report.warnings)) == (0, 0, 1)
    (undo,) = trips.outbox.find_tasks(name="slow")
    trips.outbox.signal(undo.task_id, "go")
    trips.settle()
    assert (trips.done, trips.unfinished()) == (["released"], [])


@pytest.mark.long
@pytest.mark.parametrize(("count", "undone_first"), [(20, 0), (1, 2)])
def test_the_undos_of_a_cancellation_in_bulk_wait_behind_other_work(timed, kit, count, undone_first):
    trips = Trips(timed)
    child = trips.define("child", lambda step: (trips.book(step, "inner"), step.wait_for("go")), has_steps=True)
    trips.release(lambda step: (trips.book(step, "outer"), step.call("child", child.s())))
    for _ in range(count):
        trips.task.delay()
    kit.drain_and_run_all()
    trips.outbox.find_tasks(name="process").change("cancel", **OPERATOR)
    effects = trips.outbox.store.database["trigger_effects"]
    first = effects.count_documents({"state": "pending", "bot_id": {"$in": ["child", "outbox.undo"]}, "rank": 0})
    kit.run_for("1m")
    assert (first, len(trips.undone), trips.unfinished()) == (undone_first, 2 * count, [])


def test_a_cancellation_outlasts_the_transaction_of_a_killed_command(timed, monkeypatch):
    trips = Trips(timed)
    trips.start(booking(trips, waiting))
    clock = trips.outbox.runtime.clock
    unlocked_at = clock.monotonic() + 90
    cancel_many = Changes.cancel_many

    def locked(*args):
        if clock.monotonic() < unlocked_at:
            raise WriteConflictError("locked")
        return cancel_many(*args)

    monkeypatch.setattr(Changes, "cancel_many", locked)
    assert trips.change("cancel").settled == 1
    assert trips.undone == ALL


# Bad input

MISTAKES = {
    "not a signature": (lambda _, step: step.add_undo("pay", print), "one durable task"),
    "ordinary task": (lambda trips, step: step.add_undo("pay", trips.flows.plain.s()), "one durable task"),
    "canvas": (lambda trips, step: step.add_undo("pay", group(trips.undo.s("a"))), "one durable task"),
    "on_failure": (lambda trips, step: step.add_undo("pay", trips.undo.s("a"), on_failure="no"), "True or False"),
    "inside a step": (lambda trips, step: step.run("a", step.add_undo, "pay", trips.undo.s("a")), "cannot be inside"),
    "no parameter": (lambda trips, step: step.add_undo("pay", trips.task.s()), "as its first argument"),
    "fixed id": (lambda trips, step: step.add_undo("pay", trips.undo.s("a").set(task_id="u")), "option task_id"),
    "two for one step": (
        lambda trips, step: [step.add_undo("pay", trips.undo.s(name)) for name in "ab"],
        "an earlier undo still waits",
    ),
    "unknown name": (lambda _, step: step.drop_undo("pay"), "has no undo 'pay'"),
    "after its step": (
        lambda trips, step: (step.run("pay", int), step.add_undo("pay", trips.undo.s("a"))),
        "undo-after-step",
    ),
}


@pytest.mark.long_variants
@pytest.mark.parametrize(("mistake", "says"), MISTAKES.values(), ids=MISTAKES)
def test_a_mistake_fails_the_task_before_its_work(timed, mistake, says):
    trips = Trips(timed)
    trips.start(lambda step: (mistake(trips, step), trips.do(step, "work")))
    assert (trips.state, trips.done, trips.undone) == ("failed", [], [])
    assert says in trips.error


def test_undo_after_step_passes_in_a_loop_that_adds_one_only_later(timed):
    def code(step):
        step.run("pay", int)
        trips.book(step, "pay")

    trips = Trips(timed)
    trips.start(code)
    assert trips.state == "succeeded"


@pytest.mark.parametrize(("allow", "state"), [((), "failed"), ("undo-after-step:process", "succeeded")])
def test_undo_after_step_fires_at_the_end_unless_it_is_allowed(timed, allow, state):
    trips = Trips(timed, allow=allow)
    trips.start(lambda step: (step.run("pay", int), step.add_undo("pay", trips.undo.s("pay"))))
    assert (trips.state, "undo-after-step" in trips.error) == (state, not allow)
