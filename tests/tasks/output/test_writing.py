"""What `self.output.write` stores, in `OutboxTest`."""

# ruff: noqa: F811 - the fixtures are imported

import asyncio
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from celery import chain, chord, group
from celery.exceptions import Ignore, SoftTimeLimitExceeded

from outbox_core import Batch, ConfigurationError, DurableTask, EffectNotFoundError, InvalidInputError, OutputPage
from outbox_core.engine.run.running import time_limits
from outbox_core.errors import AccessDeniedError, RetryLater, WriteConflictError
from outbox_core.tasks.output.flushing import Flusher
from outbox_core.tasks.output.store.pages import MongoOutput
from outbox_core.testing import OutboxTest
from tests.tasks.output.reading import OPERATOR, pages, shown, values
from tests.tasks.output.writing import app  # noqa: F401 - pytest uses it

pytestmark = pytest.mark.promise("T35")


def test_values_are_read_as_they_were_written_from_any_offset(app, kit, say):
    said = ["half \\\ud83d", {"$ref": "a.b", "é": [None, 1.5]}, 2**70, None, *range(1_200)]
    result = say.delay(*said)
    assert values(app, result) == []
    kit.drain_and_run_all()

    first = next(app.outbox.output(result.id))
    assert (first.offset, first.task_id, first.step, first.is_first) == (1, result.id, "", True)
    for after in (0, 1, 2, 499, 500, 501, 502, 1_000, 1_203, 1_204, 5_000):
        assert values(app, result, after=after) == said[after:]

    async def read():
        return [item.value async for item in app.outbox.aoutput(result.id, after=3)]

    assert asyncio.run(read()) == said[3:]


def test_a_page_has_the_last_items_or_those_after_an_offset(app, kit, say):
    result = say.delay(*range(1, 701))
    assert app.outbox.output_page(result.id) == OutputPage((), has_ended=False)
    kit.drain_and_run_all()

    def page(**options):
        found = app.outbox.output_page(result.id, **options)
        return [item.value for item in found.items], found.has_ended

    assert page() == (list(range(501, 701)), True)
    assert page(after=0, limit=2) == ([1, 2], False)
    assert page(after=697, limit=2) == ([698, 699], False)
    assert page(after=698, limit=2) == ([699, 700], True)
    assert page(after=700) == ([], True)


def test_a_value_is_copied_when_it_is_written(app, kit):
    @app.task(name="shop.grow", bind=True)
    def grow(self):
        grown = []
        for number in range(2):
            grown.append(number)
            self.output.write(grown)

    result = grow.delay()
    kit.drain_and_run_all()
    assert values(app, result) == [[0], [0, 1]]


@pytest.mark.long
def test_each_fault_leaves_a_workflow_with_the_same_output(app, say):
    @app.task(name="shop.agent", bind=True, autoretry_for=(ConnectionError,))
    def agent(self):
        try:
            self.output.write("begin")
            self.step.run("think", self.output.write, "thought")
            self.output.write("between")
            self.step.call("tool", say.si("used"))
            self.step.transaction("book", lambda _: self.output.write("booked"))
            self.output.write("before sleeping")
            self.step.sleep("rest", 60)
        finally:
            self.output.write("end")

    for test in OutboxTest.with_faults(app=app):
        with test:
            result = agent.delay()
            test.run_to_the_end()
            assert shown(app, result) == ["begin", "thought", "between", "used", "booked", "before sleeping", "end"]


def test_a_retry_replaces_only_what_the_failed_attempt_wrote(app, kit):
    attempts = iter(["bad", "good"])

    @app.task(name="shop.agent", bind=True)
    def agent(self):
        def answer():
            word = next(attempts)
            self.output.write(word)
            self.output.write(f"very {word}")
            assert word == "good"

        self.output.write("begin")
        self.step.run("plan", self.output.write, "plan")
        self.step.run("answer", answer)

    result = agent.delay()
    kit.drain_and_run_all()
    assert app.outbox.output_page(result.id).has_ended
    app.outbox.find_tasks(result.id).change("retry", **OPERATOR)
    kit.drain_and_run_all()

    assert values(app, result) == ["begin", "plan", "bad", "very bad", "good", "very good"]
    assert shown(app, result) == ["begin", "plan", "good", "very good"]
    assert [item.step for item in app.outbox.output(result.id)][:3] == ["", "plan", "answer"]


def test_a_transaction_that_is_repeated_replaces_its_items(app, kit):
    conflicts = [WriteConflictError("conflict")]

    @app.task(name="shop.book", bind=True)
    def book(self):
        def body(_transaction):
            self.output.write(len(conflicts))
            if conflicts:
                raise conflicts.pop()

        self.step.transaction("book", body)

    result = book.delay()
    kit.drain_and_run_all()
    assert (values(app, result), shown(app, result)) == ([1, 0], [0])


def test_output_is_stored_before_its_step_and_before_a_transaction_commits(app, kit):
    @app.task(name="shop.steps", bind=True)
    def steps(self):
        self.step.run("one", lambda: [self.output.write(number) for number in range(3)])
        return values(app, self.request)

    @app.task(name="shop.atomic", bind=True, transactional=True, on_success=lambda self, *_: note(self))
    def atomic(self):
        self.output.write(0)
        self.output.write(1)

    def note(task):
        seen.extend(values(app, task.request))
        with pytest.raises(ConfigurationError, match="before its outcome is stored"):
            task.output.write("late")
        seen.append("refused")

    seen = []
    result = steps.delay()
    atomic.delay()
    kit.drain_and_run_all()
    assert (result.get(), seen) == ([0, 1, 2], [0, 1, "refused"])


def test_a_failure_handler_can_write(app, kit):
    @app.task(name="shop.fail", bind=True, on_failure=lambda self, *_: self.output.write("sorry"))
    def fail(self):
        self.output.write("trying")
        raise ValueError

    result = fail.delay()
    kit.drain_and_run_all()
    assert shown(app, result) == ["trying", "sorry"]


def test_threads_and_parallel_steps_write_to_the_run(app, kit):
    @app.task(name="shop.threads", bind=True)
    def threads(self):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda number: self.output.write(number), range(100)))  # noqa: PLW0108 - it is read in the thread

    @app.task(name="shop.parallel", bind=True)
    async def parallel(self):
        async def speak(name):
            for _ in range(2):
                self.output.write(name)
                await asyncio.sleep(0)

        self.output.write("begin")
        await asyncio.gather(*(self.step.run(name, speak, name) for name in "ab"))
        self.output.write("joined")
        await self.step.sleep("rest", 1)

    results = threads.delay(), parallel.delay()
    kit.run_to_the_end()
    assert sorted(shown(app, results[0])) == list(range(100))
    assert sorted(shown(app, results[1])) == ["a", "a", "b", "b", "begin", "joined"]


def test_canvases_in_a_call_and_a_replacement_share_the_stream(app, kit, say):
    @app.task(name="shop.inner", bind=True)
    def inner(self):
        self.step.call("deep", say.si("deep"))
        self.step.run("apart", lambda: say.delay("apart").id)
        raise self.replace(say.si("replaced"))

    @app.task(name="shop.agent", bind=True)
    def agent(self):
        self.output.write("begin")
        self.step.call("chain", chain(say.si("first"), inner.si(), say.si("last")))
        self.step.call("chord", chord([say.si("member"), say.si("member")], say.si("body")))
        raise self.replace(group(say.si("new"), say.si("new")) | say.si("end"))

    result = agent.apply_async(link=say.si("link"))
    kit.drain_and_run_all()

    expected = [
        "begin",
        "first",
        "deep",
        "replaced",
        "last",
        "member",
        "member",
        "body",
        "new",
        "new",
        "end",
    ]
    assert values(app, result) == shown(app, result) == expected
    child_id = list(app.outbox.output(result.id))[1].task_id
    assert values(app, app.AsyncResult(child_id)) == expected
    assert app.outbox.output_page(result.id).has_ended


def test_the_next_task_of_a_chain_and_a_repeated_call_have_their_own_streams(app, kit, say):
    second = chain(say.si("first"), say.si("second")).delay()
    kit.drain_and_run_all()
    app.outbox.find_tasks(second.id).change("again", **OPERATOR)
    kit.drain_and_run_all()
    streams = [[item.value for item in app.outbox.output(one.task_id)] for one in app.outbox.find_tasks(name=say.name)]
    assert sorted(streams) == [["first"], ["second"], ["second"]]


def test_reading_ends_when_the_canvas_that_replaced_the_call_fails(app, kit, say):
    @app.task(name="shop.fail")
    def fail():
        raise ValueError

    @app.task(name="shop.agent", bind=True)
    def agent(self):
        raise self.replace(say.si("said") | fail.si().set(countdown=60) | say.si("never"))

    result = agent.delay()
    kit.drain_and_run_all()
    assert not app.outbox.output_page(result.id).has_ended
    kit.run_for(60)
    assert app.outbox.output_page(result.id).has_ended
    assert values(app, result) == ["said"]


def test_tenants_with_the_same_id_have_their_own_streams(app, kit, say):
    for tenant in ("acme", "globex"):
        result = say.apply_async([tenant], task_id="one", tenant=tenant)
    kit.drain_and_run_all()
    assert values(app, result, tenant="acme") == ["acme"]
    with pytest.raises(InvalidInputError, match="several tenants"):
        values(app, result)
    with pytest.raises(EffectNotFoundError):
        values(app, result, tenant="other")


@pytest.mark.parametrize("value", [object(), b"bytes", float("nan"), "x" * 65_535, "é" * 40_000])
def test_a_value_that_is_not_json_or_too_large_is_refused(app, kit, value):
    @app.task(name="shop.bad", bind=True)
    def bad(self):
        with pytest.raises(InvalidInputError, match=r"output\.write takes"):
            self.output.write(value)
        self.output.write("x" * 65_534)

    result = bad.delay()
    kit.drain_and_run_all()
    assert values(app, result) == ["x" * 65_534]


@pytest.mark.long
@pytest.mark.parametrize("in_child", [False, True])
def test_a_full_stream_refuses_more_and_keeps_its_items(app, kit, say, in_child):
    @app.task(name="shop.flood", bind=True)
    def flood(self):
        for _ in range(256):
            self.output.write("x" * 65_534)
        if in_child:
            self.step.call("more", say.si("more"))
        self.output.write("more")

    result = flood.delay()
    kit.drain_and_run_all()
    with pytest.raises(InvalidInputError, match="16 MiB"):
        result.get()
    assert len(values(app, result)) == 256


@pytest.mark.parametrize("wait", ["sleep", "wait_for", "call"])
def test_a_run_whose_items_were_refused_fails_instead_of_waiting(app, kit, say, monkeypatch, wait):
    def deny(_pages):
        raise AccessDeniedError("not authorized")

    @app.task(name="shop.ask", bind=True)
    def ask(self):
        self.step.run("say", self.output.write, "question")
        getattr(self.step, wait)("answer", say.si("more") if wait == "call" else "1h")

    monkeypatch.setattr(app.outbox.store.part(MongoOutput), "insert", deny)
    result = ask.delay()
    kit.drain_and_run_all()
    assert result.state == "FAILURE"
    assert [task.name for task in app.outbox.find_tasks()] == ["shop.ask"]
    assert "not authorized" in str(result.result)


@pytest.mark.parametrize("ending", ["retry", "later", "suspension"])
def test_a_run_whose_items_were_refused_fails_instead_of_running_again(app, kit, monkeypatch, ending):
    def deny(_pages):
        raise AccessDeniedError("not authorized")

    runs = []

    @app.task(name="shop.ask", bind=True)
    async def ask(self):
        async def say_late():
            await asyncio.sleep(0.1)
            self.output.write("question")

        runs.append(ending)
        saying = self.step.run("say", say_late)
        await (asyncio.gather(saying, self.step.sleep("rest", 60)) if ending == "suspension" else saying)
        if len(runs) == 1:
            raise self.retry() if ending == "retry" else RetryLater(1)

    monkeypatch.setattr(app.outbox.store.part(MongoOutput), "insert", deny)
    result = ask.delay()
    kit.run_to_the_end()
    assert (result.state, len(runs)) == ("FAILURE", 1)
    assert "not authorized" in app.outbox.task(result.id).task.error


@pytest.mark.parametrize("interruption", [None, SoftTimeLimitExceeded()])
def test_a_task_that_has_returned_waits_for_its_items_beyond_its_soft_limit(app, kit, say, monkeypatch, interruption):
    flusher = app.outbox.store.part(Flusher)
    original = flusher.flush
    limits = []

    def flush(buffer):
        limits.append(time_limits.get())
        if interruption and len(limits) == 1:
            raise interruption  # As the prefork pool's signal does.
        original(buffer)

    monkeypatch.setattr(flusher, "flush", flush)
    result = say.apply_async(["said"], soft_time_limit=30)
    kit.drain_and_run_all()
    assert (result.state, values(app, result)) == ("SUCCESS", ["said"])
    assert set(limits) == {time_limits.get()}


def test_a_task_whose_items_were_refused_fails_its_chord(app, kit, say, monkeypatch):
    def deny(_pages):
        raise AccessDeniedError("not authorized")

    monkeypatch.setattr(app.outbox.store.part(MongoOutput), "insert", deny)
    result = chord([say.si("lost"), say.si()], say.si()).delay()
    kit.drain_and_run_all()
    assert result.state == "FAILURE"


def test_a_task_whose_items_were_refused_fails_instead_of_being_ignored(app, kit, monkeypatch):
    @app.task(name="shop.ask", bind=True)
    def ask(self):
        self.output.write("question")
        raise Ignore

    monkeypatch.setattr(
        app.outbox.store.part(MongoOutput), "insert", Mock(side_effect=AccessDeniedError("not authorized"))
    )
    result = ask.delay()
    kit.drain_and_run_all()
    assert result.state == "FAILURE"


def test_refused_items_of_a_handler_raise_an_alarm(app, kit, monkeypatch):
    def on_success(self, *_):
        self.output.write("goodbye")

    @app.task(name="shop.leave", on_success=on_success)
    def leave():
        pass

    alarm = Mock()
    monkeypatch.setattr(type(app.outbox.runtime.meters), "alarm", alarm)
    monkeypatch.setattr(
        app.outbox.store.part(MongoOutput), "insert", Mock(side_effect=AccessDeniedError("not authorized"))
    )
    result = leave.delay()
    kit.drain_and_run_all()
    assert result.state == "SUCCESS"
    alarm.assert_called_once_with(
        "failing_write", "refused output", f"output of task {result.id} of tenant default was refused: not authorized"
    )


def test_a_failed_attempts_items_are_cleared_in_a_full_stream(app, kit, monkeypatch):
    @app.task(name="shop.flood", bind=True)
    def flood(self):
        if not self.request.retries:
            self.output.write("x" * 98)
            raise self.retry(countdown=1)

    monkeypatch.setattr("outbox_core.tasks.output.buffers.MAX_STREAM_BYTES", 100)
    result = flood.delay()
    kit.run_to_the_end()
    assert (result.state, shown(app, result)) == ("SUCCESS", [""])


def test_a_batch_function_is_refused(app, kit):
    @app.task(name="shop.many", bind=True, batch=Batch(size=2, wait=0))
    def many(self, _calls):
        self.output.write("shared")

    result = many.delay()
    kit.drain_and_run_all()
    with pytest.raises(ConfigurationError, match="a batch function has no output"):
        result.get()


def test_direct_and_eager_calls_store_nothing_unless_a_run_makes_them(app, kit, say):
    @app.task(name="shop.outer")
    def outer():
        say("direct")

    say("direct")
    assert say.apply(["eager"]).successful()
    with pytest.raises(InvalidInputError):
        say(object())
    assert pages(app).count_documents({}) == 0
    result = outer.delay()
    kit.drain_and_run_all()
    assert values(app, result) == ["direct"]


def test_an_attribute_of_the_application_wins(app, kit):
    @app.task(name="shop.own", bind=True, output="declared")
    def own(self):
        return self.output

    @app.task(name="shop.assigned", bind=True)
    def assigned(self):
        self.output = "assigned"
        return self.output

    class Mixin:
        output = "inherited"

    class Base(DurableTask, Mixin):
        pass

    @app.task(name="shop.inherited", bind=True, base=Base)
    def inherited(self):
        return self.output

    results = own.delay(), assigned.delay(), inherited.delay()
    kit.drain_and_run_all()
    assert [result.get() for result in results] == ["declared", "assigned", "inherited"]


@pytest.mark.usefixtures("kit")
@pytest.mark.parametrize("options", [{"after": -1}, {"after": "3"}, {"after": 10**30}, {"tenant": "a|b"}])
def test_a_bad_argument_is_refused_before_the_first_item(app, options):
    with pytest.raises(InvalidInputError):
        app.outbox.output("one", **options)
