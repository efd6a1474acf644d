"""`apply_async(undo=...)` gives a call an undo before its first run."""

import pytest
from celery import Task, chord, group, xmap

from outbox_core import Batch, InvalidInputError, install
from outbox_core.testing import OutboxTest
from tests.workflows.releases import OPERATOR

pytestmark = pytest.mark.promise("T32")


class Shop:
    def __init__(self, app):
        self.app = app
        self.outbox = install(app)
        self.ledger = []
        self.release = self.define("release", lambda _self, what="call": self.ledger.append(f"undo {what}"))
        self.job = self.define("job", self._job)

    def define(self, name, code, **options):
        def function(self, *args):
            return code(self, *args)

        return type(self.app).task(self.app, function, name=name, bind=True, shared=False, **options)

    def _job(self, task, ending="succeed"):
        self.ledger.append("ran")
        if ending == "add and fail":
            task.step.add_undo("work", self.release.si("step"))
        if ending == "drop and fail":
            task.step.drop_undo("apply_async")
        if ending == "replace":
            return task.replace(task.s("fail"))
        if ending == "retry" and not task.request.retries:
            raise task.retry(countdown=0)
        return ending == "succeed" or 1 / 0


@pytest.fixture
def shop(app, kit):  # noqa: ARG001 - it redirects the app
    return Shop(app)


@pytest.mark.parametrize("stop", ["revoke", "cancel", "deadline", "expires"])
def test_a_call_that_never_runs_is_undone(shop, kit, stop):
    options = {"deadline": {"deadline": 1}, "expires": {"expires": 1}}.get(stop, {})
    result = shop.job.apply_async(undo=shop.release.s(), countdown=60, **options)
    if stop == "revoke":
        shop.outbox.revoke(result.id)
    if stop == "cancel":
        shop.outbox.find_tasks(result.id).change("cancel", **OPERATOR)
    kit.run_to_the_end()
    assert shop.ledger == ["undo call"]


@pytest.mark.parametrize(
    ("ending", "ledger"),
    [
        ("succeed", ["ran"]),
        ("fail", ["ran", "undo call"]),
        ("add and fail", ["ran", "undo step", "undo call"]),
        ("drop and fail", ["ran"]),
        ("replace", ["ran", "ran", "undo call"]),
        ("retry", ["ran", "ran", "undo call"]),
    ],
)
def test_it_runs_last_after_a_failure(shop, kit, ending, ledger):
    shop.job.apply_async((ending,), undo=shop.release.s())
    kit.run_to_the_end()
    assert shop.ledger == ledger


def test_a_transactional_task_is_undone(shop, kit):
    shop.define("book", lambda _self: 1 / 0, transactional=True).apply_async(undo=shop.release.s())
    kit.run_to_the_end()
    assert shop.ledger == ["undo call"]


def test_a_called_task_is_undone_although_its_caller_holds_the_key_of_the_undo(shop, kit):
    undo = shop.release.s().set(ordering_key="order")
    caller = shop.define("caller", lambda self: self.step.call("job", shop.job.s("fail").set(undo=undo)))
    result = caller.apply_async(ordering_key="order")
    kit.run_to_the_end()
    assert (result.state, shop.ledger) == ("FAILURE", ["ran", "undo call"])


def test_no_retry_of_a_caller_runs_a_task_again_after_the_undo_that_it_gave(shop, kit):
    def code(self):
        self.step.run("reserve", shop.ledger.append, "reserved")
        self.step.call("job", shop.job.s("fail").set(undo=shop.release.s()))

    result = shop.define("caller", code, autoretry_for=(Exception,)).delay()
    kit.run_to_the_end()
    assert type(result.result) is ZeroDivisionError
    for options, rounds in (({}, 1), ({"from_step": "reserve"}, 2)):
        shop.outbox.find_tasks(result.id).change("retry", **OPERATOR, **options)
        kit.run_to_the_end()
        assert shop.ledger == ["reserved", "ran", "undo call"] * rounds


def test_a_task_without_steps_cannot_lose_its_undo_to_a_canvas(shop, kit):
    result = shop.define("spread", lambda self: self.replace(group(shop.job.s()))).apply_async(undo=shop.release.s())
    kit.run_to_the_end()
    assert (type(result.result), shop.ledger) == (InvalidInputError, [])


REFUSED = {
    "a task": lambda shop, _undo: shop.job.apply_async(undo=shop.release),
    "a text": lambda shop, _undo: shop.job.apply_async(undo="release"),
    "a dict": lambda shop, _undo: shop.job.apply_async(undo={"name": "release"}),
    "a canvas": lambda shop, undo: shop.job.apply_async(undo=undo | undo),
    "other arguments": lambda shop, _undo: shop.job.apply_async(undo=shop.release.s(other=1)),
    "an ordinary undo": lambda shop, _undo: shop.job.apply_async(undo=shop.define("plain", print, base=Task).s()),
    "on an ordinary call": lambda shop, undo: shop.define("plain", print, base=Task).apply_async(undo=undo),
    "on a unique call": lambda shop, undo: shop.job.apply_async(undo=undo, unique_key="one"),
    "on a batch": lambda shop, undo: shop.define("many", print, batch=Batch(size=2)).apply_async(undo=undo),
    "on a group": lambda shop, undo: group(shop.job.s()).apply_async(undo=undo),
    "on a chain": lambda shop, undo: (shop.job.s() | shop.job.s()).set(undo=undo),
    "on a member": lambda shop, undo: group(one for one in (shop.job.s(), shop.job.s().set(undo=undo))).delay(),
    "first in a chain": lambda shop, undo: (shop.job.s().set(undo=undo) | shop.job.s()).delay(),
    "later in a chain": lambda shop, undo: (shop.job.s() | shop.job.s().set(undo=undo)).delay(),
    "on a body": lambda shop, undo: chord([shop.job.s()], shop.job.s().set(undo=undo)).delay(),
    "on a link": lambda shop, undo: shop.job.apply_async(link=shop.job.s().set(undo=undo)),
    "on an item": lambda shop, undo: xmap(shop.job.s().set(undo=undo), [1], app=shop.app).delay(),
}


@pytest.mark.parametrize("call", REFUSED)
def test_an_undo_that_could_not_work_is_refused_and_nothing_is_stored(shop, call):
    with pytest.raises(InvalidInputError, match="undo"):
        REFUSED[call](shop, shop.release.si())
    assert list(shop.outbox.find_tasks()) == []


@pytest.mark.parametrize("has_undo", [False, True])
def test_with_faults_can_cancel_a_call_before_its_first_run(app, has_undo):
    shop = Shop(app)
    seen = []
    for test in OutboxTest.with_faults(app=app, cancel_unstarted=True):
        with test:
            shop.ledger.clear()
            shop.job.apply_async(undo=shop.release.s() if has_undo else None)
            test.run_to_the_end()
            seen.append((test.is_cancelled, list(shop.ledger)))
    assert seen == [(False, ["ran"]), (True, ["undo call"] * has_undo)]
