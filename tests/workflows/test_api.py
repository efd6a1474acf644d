"""Steps, sleeps and calls, on the test kit's clock and on MongoDB."""

import asyncio
import contextvars
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from celery import Task, chord, group, signals
from celery.app.trace import build_tracer
from celery.exceptions import Ignore

from outbox_core import ConfigurationError, InvalidInputError, StepTimeoutError, install
from outbox_core.engine.run.event_loop import task_loop
from outbox_core.engine.workflows import steps as limits
from outbox_core.tasks.current import current_attempt
from tests.tasks.canvas.shop import OPERATOR

pytestmark = pytest.mark.promise("T12")


class DeclinedError(Exception):
    """Calling this class with its `args` would fail."""

    def __init__(self, card, *, code):
        super().__init__(f"{card} was declined")
        self.code = code


def test_a_retry_and_a_replay_repeat_only_the_failed_step(flows):
    keys = []

    def fulfil(self):
        def ship():
            keys.append(self.step.idempotency_key)
            return flows.do("ship")

        return [self.step.run("charge", flows.do, "charge"), self.step.run("ship", ship)]

    flows.broken.add("ship")
    result = flows.flow(fulfil, autoretry_for=(OSError,), max_retries=1, default_retry_delay=0).delay()
    flows.work()
    assert flows.unfinished() == {"failed": 1}
    flows.broken.clear()
    flows.app.outbox.replay_letters(flows.effect_id(result.id), **OPERATOR)
    flows.work()
    assert flows.result(result) == flows.ran("value") == ["charge", "ship"]
    assert (len(keys), len(set(keys))) == (3, 1)


def test_steps_are_found_by_name_after_a_deploy_and_repeated_names_are_numbered(flows):
    install(flows.app, allow="workflow-changed:flow")
    order = ["a", "b", "a"]
    keys = []

    def work(self, name):
        keys.append(self.step.idempotency_key)
        return flows.do(f"{name}{len(flows.runs)}")

    def flow(self):
        values = [self.step.run(name, work, self, name) for name in order]
        self.step.wait_for("go")
        return values

    result = flows.flow(flow).delay()
    flows.work()
    order[:] = ["new", "a", "a", "b"]
    flows.app.outbox.signal(result.id, "go")
    flows.work()
    assert flows.result(result) == ["new3", "a0", "a2", "b1"]
    assert len(set(keys)) == len(keys) == 4


def test_the_first_run_gets_the_stored_form_of_a_result(flows):
    moment = datetime(2031, 1, 1, tzinfo=UTC)

    def flow(self):
        flows.do(self.step.run("pair", lambda: (moment, {1: None})))
        flows.do(self.step.run("nothing", lambda: None))
        self.step.wait_for("go")

    result = flows.flow(flow).delay()
    flows.work()
    flows.app.outbox.signal(result.id, "go")
    flows.work()
    assert flows.ran("value") == [[moment, {"1": None}], None] * 2


def test_a_caught_failure_is_raised_again_with_its_class_and_attributes(flows):
    def charge():
        flows.do("charge")
        raise DeclinedError("visa", code=51)

    def flow(self):
        try:
            self.step.run("charge", charge)
        except DeclinedError as error:
            self.step.wait_for("new card")
            return [str(error), error.code]
        return "paid"

    result = flows.flow(flow).delay()
    flows.work()
    flows.app.outbox.signal(result.id, "new card")
    flows.work()
    assert (flows.result(result), flows.ran("value")) == (["visa was declined", 51], ["charge"])


def test_a_transaction_commits_with_its_step_or_not_at_all(flows):
    def reserve(_transaction):
        flows.total.delay("reserved")
        return flows.do("stock")

    def flow(self):
        reserved = self.step.transaction("reserve", reserve)
        self.step.wait_for("go")
        return reserved

    flows.broken.add("stock")
    result = flows.flow(flow).delay()
    flows.work()
    assert (flows.ran("total"), flows.row(result).get("steps")) == ([], None)
    flows.broken.clear()
    flows.app.outbox.replay_letters(flows.effect_id(result.id), **OPERATOR)
    flows.work()
    flows.app.outbox.signal(result.id, "go")
    flows.work()
    assert (flows.result(result), flows.ran("total")) == ("stock", ["reserved"])


def test_a_renewal_of_the_lease_does_not_abort_a_steps_transaction(app, work, mongo_harness):
    bodies = []

    def reserve(transaction):
        bodies.append(transaction.database["ticks"].insert_one({}, session=transaction.session))
        run = current_attempt.get().run
        assert run.store.effects.renew(run.claim, [run.effect.effect_id], run.limits.effect_lease) == 1

    result = app.task(name="flow", bind=True)(lambda self: self.step.transaction("reserve", reserve)).delay()
    work()
    assert (result.state, len(bodies), len(mongo_harness.raw("ticks"))) == ("SUCCESS", 1, 1)


@pytest.mark.parametrize("method", ["run", "transaction"])
def test_a_run_that_lost_its_claim_stores_nothing_and_stops(timed, kit, method):
    def slow(*_):
        if not timed.runs:
            timed.do("first")
            kit.advance(timedelta(hours=1))
            timed.app.outbox.tenant("default").effects.reclaim()
            return "first"
        return "second"

    def flow(self):
        with suppress(Exception):
            getattr(self.step, method)("slow", slow)
        return self.step.run("next", timed.do, "next")

    result = timed.flow(flow).delay()
    kit.run_to_the_end()
    assert (timed.result(result), timed.ran("value")) == ("next", ["first", "next"])
    assert "second" in timed.row(result)["steps"]["0"]["value"]


@pytest.mark.promise("T13")
def test_the_log_says_that_a_waiting_task_is_suspended(timed, kit, caplog):
    def approve(self):
        self.step.wait_for("approved")

    def ignore():
        raise Ignore

    waiting = timed.flow(approve).delay()
    with caplog.at_level(logging.INFO, "celery.app.trace"):
        kit.drain_and_run_all()
        ignored = timed.app.task(name="ignore")(ignore).delay()
        kit.drain_and_run_all()
    endings = [message.partition("[")[2] for message in caplog.messages]
    assert endings == [f"{waiting.id}] suspended", f"{ignored.id}] ignored"]


def test_a_sleep_uses_no_attempt_or_permit_keeps_its_key_and_outlasts_expiry(timed, kit):
    def nap(self, days):
        with suppress(BaseException):
            self.step.sleep("cool-off", timedelta(days=days))
        return self.step.run("after", timed.do, days)

    task = timed.flow(nap, concurrency=1, time_limit=5)
    result = task.apply_async((30,), ordering_key="order", expires=60, link=timed.total.s())
    same_key = timed.value.apply_async(("same key",), ordering_key="order")
    task.delay(0)
    kit.run_for(timedelta(days=30, seconds=-1))
    assert (timed.ran("value"), timed.ran("total"), same_key.state) == ([0], [], "PENDING")
    kit.run_for(1)
    assert (timed.ran("value"), timed.ran("total")) == ([0, 30, "same key"], [30])
    row = timed.row(result)
    assert (row["claims"], row["attempts"], row["retries"]) == (2, 0, 0)


@pytest.mark.promise("T13")
def test_a_suspension_is_neither_a_success_nor_a_failure(timed, kit):
    heard = []

    def listen(signal, **_):
        heard.append(signal.name)

    def nap(self):
        self.step.sleep("until", kit.now + timedelta(hours=1))

    hooks = {name: lambda *_, name=name: heard.append(name) for name in ("on_failure", "on_retry", "after_return")}
    with ExitStack() as stack:
        for signal in (signals.task_success, signals.task_failure, signals.task_retry):
            signal.connect(listen)
            stack.callback(signal.disconnect, listen)
        timed.flow(nap, autoretry_for=(Exception,), **hooks).apply_async(link_error=timed.errback.s())
        kit.drain_and_run_all()
        assert heard == []
        kit.run_to_the_end()
    assert (heard, timed.runs) == (["task_success", "after_return"], [])


def test_crashes_are_counted_from_the_last_finished_step(timed, kit):
    def flow(self):
        for number in range(12):
            self.step.run("work", timed.do, number)
            if number not in crashed:
                crashed.add(number)
                kit.advance(timedelta(hours=1))
                timed.app.outbox.tenant("default").effects.reclaim()

    crashed = set()
    result = timed.flow(flow).delay()
    kit.run_to_the_end()
    assert (result.state, timed.row(result)["claims"]) == ("SUCCESS", 13)


CALLS = {
    "task": (lambda flows: flows.value.s(1), 1),
    "chain": (lambda flows: flows.value.s(1) | flows.plain.s(2) | flows.value.s(3), 3),
    "group": (lambda flows: group(flows.value.s(1), flows.value.s(2)), [1, 2]),
    "group of one": (lambda flows: group([flows.value.s(1)]), [1]),
    "empty group": (lambda flows: group([], app=flows.app), []),
    "chord": (lambda flows: chord([flows.value.s(1), flows.value.s(2)], flows.total.s()), [1, 2]),
    "chain to a group": (lambda flows: flows.value.s(0) | group(flows.value.s(1), flows.value.s(2)), [1, 2]),
    "replaced": (lambda flows: flows.become.s(flows.value.s(4)), 4),
}


@pytest.mark.long_variants
@pytest.mark.parametrize("kind", CALLS)
def test_a_call_returns_the_result_of_any_signature_and_starts_it_once_each_time(flows, kind):
    build, expected = CALLS[kind]
    signature = build(flows)

    def parent(self):
        return [self.step.call("child", signature) for _ in range(2)]

    result = flows.flow(parent).delay()
    flows.work()
    assert flows.result(result) == [expected] * 2
    assert flows.unfinished() == {}
    assert all(flows.runs.count(run) == 2 for run in flows.runs)


def test_a_childs_failure_is_raised_in_the_parent_and_a_replay_runs_the_child_again(flows):
    def parent(self):
        with suppress(OSError):
            self.step.call("optional", flows.value.s("gift"))
        return self.step.call("label", flows.value.s("label") | flows.value.s("printed"))

    flows.broken |= {"gift", "label"}
    result = flows.flow(parent).delay()
    flows.work()
    with pytest.raises(OSError, match="label is down"):
        flows.result(result)
    flows.broken.clear()
    flows.app.outbox.replay_letters(flows.effect_id(result.id), **OPERATOR)
    flows.work()
    assert (flows.result(result), flows.ran("value")) == ("printed", ["label", "printed"])


@pytest.mark.promise("T13")
@pytest.mark.parametrize("how", ["revoke", "revoke, killed after its first write", "cancel"])
def test_ending_a_waiting_task_revokes_its_unfinished_descendants(flows, how):
    def middle(self):
        later = flows.value.s("later").set(countdown=3600)
        self.step.call("work", group(flows.value.s("now"), later | flows.value.s("after")))

    child = flows.flow(middle)
    result = flows._task("top", lambda self: self.step.call("middle", child.s())).delay()
    flows.work()
    assert flows.unfinished() == {"pending": 3}
    if how == "revoke":
        flows.app.outbox.revoke(result.id)
    elif how == "revoke, killed after its first write":
        flows.app.outbox.tenant("default").effects.revoke([result.id])
    else:
        flows.app.outbox.cancel(flows.effect_id(result.id), **OPERATOR)
    flows.work()
    assert (flows.unfinished(), flows.ran("value")) == ({}, ["now"])


@pytest.mark.promise("T13")
@pytest.mark.parametrize("before_the_step", [True, False])
def test_a_task_that_is_revoked_while_it_runs_does_not_begin_to_wait(flows, before_the_step):
    def flow(self):
        if before_the_step:
            flows.app.outbox.revoke(self.request.id)
        try:
            self.step.sleep("long", "3d")
        finally:  # The empty context stands for another process. The task's own call would be skipped here.
            contextvars.Context().run(flows.app.outbox.revoke, self.request.id)

    result = flows.flow(flow).delay()
    flows.work()
    assert flows.row(result)["outcome"] == "revoked"


def test_a_result_outlasts_the_retention_of_its_child(timed, kit):
    def parent(self):
        return self.step.call("child", timed.value.s(7).set(countdown=1))

    result = timed.flow(parent).delay()
    kit.drain_and_run_all()
    timed.app.outbox.pause_bot("parent", **OPERATOR)
    kit.run_for("200d")
    timed.app.outbox.resume_bot("parent", **OPERATOR)
    kit.drain_and_run_all()
    assert timed.result(result) == 7


def test_an_async_task_awaits_every_kind_of_step(app, flows):
    async def slow(value):
        await asyncio.sleep(0.05)
        return flows.do(value)

    async def flow(self):
        first, answer = await asyncio.gather(self.step.run("slow", slow, "slow"), self.step.wait_for("go"))
        plain = await self.step.run("plain", lambda: [flows.do("plain"), self.step.idempotency_key][0])
        await self.step.sleep("none", 0)
        stored = await self.step.transaction("write", lambda _: flows.do("write"))
        return [first, answer, plain, stored, await self.step.call("child", flows.value.s("child"))]

    result = app.task(name="flow", bind=True)(flow).delay()
    flows.work()
    asyncio.run(app.outbox.asignal(result.id, "go", "yes"))
    flows.work()
    assert flows.result(result) == ["slow", "yes", "plain", "write", "child"]
    assert flows.ran("value") == ["slow", "plain", "write", "child"]


BAD = {
    "its result cannot be stored": lambda self, _: self.step.run("odd", object),
    "above the limit of 16 MiB": lambda self, _: self.step.run("large", lambda: "x" * 17_000_000),
    "limited to 67108864 bytes": lambda self, _: [self.step.run("large", lambda: "x" * 250_000) for _ in range(280)],
    "not the result of a call": lambda self, _: self.step.run("called", "done"),
    "a step's name must be": lambda self, _: self.step.run(print, print),
    "cannot be inside step 'outer'": lambda self, _: self.step.run("outer", self.step.sleep, "inner", 1),
    "is not a duration": lambda self, _: self.step.sleep("nap", "soon"),
    "neither async nor": lambda self, _: self.step.transaction("write", asyncio.sleep),
    "takes a signature": lambda self, flows: self.step.call("child", flows.value),
    "needs a durable task": lambda self, flows: self.step.call("child", flows.plain.s(1)),
    "holds this ordering key": lambda self, flows: self.step.call("child", flows.value.s(1).set(ordering_key="k")),
}


@pytest.mark.long_variants
@pytest.mark.parametrize("says", BAD)
def test_bad_input_fails_the_task_with_one_error(timed, kit, says):
    timed._task("bad", lambda self: BAD[says](self, timed)).apply_async(ordering_key="k")
    kit.drain_and_run_all()
    kit.assert_dead("bad", says=says)
    assert len(kit.effects()) == 1


def test_the_number_of_steps_is_limited(timed, kit, monkeypatch):
    assert limits.MAX_STEPS == 50_000
    monkeypatch.setattr("outbox_core.workflows.table.MAX_STEPS", 50)
    timed._task("endless", lambda self: [self.step.run("turn", timed.do, 1) for _ in range(10**6)]).delay()
    kit.drain_and_run_all()
    kit.assert_dead("endless", says="at most 50 steps")
    assert len(timed.runs) == 50


@pytest.mark.parametrize("module", ["table", "log"])
def test_what_stays_in_the_document_is_limited(timed, kit, monkeypatch, module):
    monkeypatch.setattr(f"outbox_core.workflows.{module}.MAX_ENTRIES", 5)
    other = timed._task("other", lambda _self: None)

    def endless(self):
        while True:
            other.delay()
            with suppress(ZeroDivisionError):
                self.step.run("turn", divmod, 1, 0)

    timed.flow(endless).delay()
    kit.drain_and_run_all()
    kit.assert_dead("endless", says="at most 5 steps")


def test_a_name_cannot_change_its_kind_even_if_changes_are_allowed(timed, kit):
    install(timed.app, allow="workflow-changed")
    methods = iter(["sleep", "wait_for"])
    timed._task("changed", lambda self: getattr(self.step, next(methods))("same", 5)).delay()
    kit.run_to_the_end()
    kit.assert_dead("changed", says="was stored by sleep, not wait_for")


def test_tasks_that_cannot_store_steps_say_why(app, timed, kit):
    def body(self):
        return self.step.run("one", int)

    with pytest.raises(ConfigurationError, match="not durable"):
        timed._task("ordinary", body, base=Task).apply(throw=True)
    timed._task("atomic", body, transactional=True).delay()
    kit.drain_and_run_all()
    kit.assert_dead("atomic", says="remove transactional=True from atomic, and then use self.step.transaction")
    traced = build_tracer("sent", timed._task("sent", body), app=app)("id", (), {}, {"id": "id", "delivery_info": {}})
    assert "running from a broker message" in str(traced.info.retval)
    outer = timed._task("outer", lambda _self: app.tasks["sent"](), base=Task)
    traced = build_tracer("outer", outer, app=app)("id", (), {}, {"id": "id", "delivery_info": {}})
    assert "the ordinary task outer has called it as a function" in str(traced.info.retval)
    assert timed._task("own", lambda self: self.step, step=5).apply().get() == 5


@pytest.mark.parametrize("how", ["apply", "call"])
def test_an_eager_call_runs_its_steps_in_place(timed, kit, how):
    def flow(self):
        self.step.sleep("skipped", "3d")
        with pytest.raises(StepTimeoutError):
            self.step.wait_for("nobody")
        with pytest.raises(InvalidInputError, match="only inside"):
            _ = self.step.idempotency_key
        pair = self.step.run("pair", lambda: (1, 2))
        return [pair, self.step.transaction("write", lambda _: 3), self.step.call("child", timed.value.s(4))]

    task = timed.flow(flow)
    assert (task.apply(throw=True).get() if how == "apply" else task()) == [[1, 2], 3, 4]
    assert kit.effects() == []


ERRORS = [
    DeclinedError("visa", code=Decimal("5.5")),
    FileNotFoundError(2, "No such file", "orders.csv"),
    ExceptionGroup("both", [KeyError("k"), DeclinedError("amex", code=1)]),
]


@pytest.mark.long_variants
@pytest.mark.parametrize("error", ERRORS, ids=repr)
@pytest.mark.parametrize("source", ["run", "task", "chain", "chord"])
def test_every_run_catches_the_same_exception(timed, kit, error, source):
    def fail(*_):
        raise error

    child = timed._task("child", fail).s()
    signatures = {"task": child, "chain": child | timed.value.s(), "chord": chord([child], timed.total.s())}

    def flow(self):
        try:
            self.step.run("step", fail) if source == "run" else self.step.call("step", signatures[source])
        except type(error) as caught:
            timed.do((repr(caught), str(caught), getattr(caught, "code", None)))
            self.step.sleep("nap", 1)

    timed.flow(flow).delay()
    kit.run_to_the_end()
    assert timed.ran("value") == [(repr(error), str(error), getattr(error, "code", None))] * 2


@pytest.mark.parametrize("how", ["finally", "retry"])
def test_with_allow_a_failure_that_ends_the_run_is_repeated_even_if_a_step_followed_it(timed, kit, how):
    install(timed.app, allow="handled-step-retried:flow")

    def flow(self):
        try:
            return self.step.run("ship", timed.do, "ship")
        except OSError:
            timed.broken.clear()
            if how == "retry":
                self.step.run("note", timed.do, "note")
                raise self.retry() from None
            raise
        finally:
            self.step.run("note" if how == "finally" else "other", timed.do, "last")

    timed.broken.add("ship")
    result = timed.flow(flow, autoretry_for=(OSError,), max_retries=1, retry_steps=False).delay()
    kit.run_to_the_end()
    assert (timed.result(result), timed.ran("value").count("last")) == ("ship", 1)


def test_a_failure_stays_stored_while_the_step_that_handles_it_is_retried(timed, kit):
    def flow(self):
        try:
            return self.step.run("ship", timed.do, "ship")
        except OSError:
            return self.step.run("refund", timed.do, "refund")

    timed.broken |= {"ship", "refund"}
    result = timed.flow(flow, autoretry_for=(OSError,), retry_steps=False).delay()
    kit.drain_and_run_all()
    timed.broken.clear()
    kit.run_to_the_end()
    assert [timed.result(result)] == timed.ran("value") == ["refund"]


async def _skips_a_sleep(self):
    self.step.sleep("cool-off", "3d")
    await self.step.run("charge", pytest.fail, "it was charged")


async def _returns_a_step(self):
    return self.step.run("cool-off", int)


async def _waits_twice(self):
    await asyncio.gather(self.step.wait_for("pay"), self.step.wait_for("cancel"))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    ("flow", "says"),
    [(_skips_a_sleep, "'cool-off' was never awaited"), (_returns_a_step, "never awaited"), (_waits_twice, "one thing")],
)
def test_mistakes_in_an_async_task_fail_it(app, kit, flow, says):
    app.task(name="flow", bind=True)(flow).delay()
    kit.drain_and_run_all()
    kit.assert_dead("flow", says=says)


def test_overlapping_waits_fail_the_task_even_if_the_first_one_ends_at_once(app, kit, monkeypatch):
    """Newer versions of asyncio return a finished future if the thread was quick, and awaiting that does not yield."""

    def run_at_once(_executor, function, *args):
        future = task_loop().create_future()
        with ThreadPoolExecutor(1) as pool:
            ended = pool.submit(function, *args)
        if ended.exception() is None:
            future.set_result(ended.result())
        else:
            future.set_exception(ended.exception())
        return future

    monkeypatch.setattr(task_loop(), "run_in_executor", run_at_once)
    app.task(name="flow", bind=True)(_waits_twice).delay()
    kit.drain_and_run_all()
    kit.assert_dead("flow", says="one thing")
