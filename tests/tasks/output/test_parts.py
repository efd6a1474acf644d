"""A reader that follows `is_first` shows each piece of output once, whichever thread, call or attempt wrote it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chain, chord, group

from outbox_core import ConfigurationError
from tests.tasks.output.reading import OPERATOR, shown, values
from tests.tasks.output.writing import app  # noqa: F401 - pytest uses it

# ruff: noqa: F811 - the imported fixture

pytestmark = pytest.mark.promise("T35")


@pytest.mark.parametrize("is_taken_in_step", [False, True])
def test_a_threads_items_belong_to_its_step(app, kit, is_taken_in_step):
    words = iter(["bad", "good"])

    @app.task(name="shop.agent", bind=True, autoretry_for=(ConnectionError,))
    async def agent(self):
        outer = self.output
        has_written, has_finished = asyncio.Event(), asyncio.Event()

        async def slow():
            word = next(words)
            output = self.output if is_taken_in_step else outer
            await asyncio.get_running_loop().run_in_executor(None, output.write, word)
            has_written.set()
            await has_finished.wait()
            if word == "bad":
                raise ConnectionError

        async def later():
            await has_written.wait()
            await self.step.run("quick", outer.write, "quick")
            has_finished.set()

        await asyncio.gather(self.step.run("slow", slow), later())

    result = agent.delay()
    kit.run_to_the_end()
    assert shown(app, result) == ["quick", "good"]


def test_beside_parallel_steps_a_thread_needs_the_output_of_its_step(app, kit):
    @app.task(name="shop.agent", bind=True)
    async def agent(self):
        outer = self.output
        both = asyncio.Barrier(2)

        async def speak(name):
            await both.wait()
            with ThreadPoolExecutor() as pool:
                pool.submit(self.output.write, name).result()
                assert isinstance(pool.submit(outer.write, "whose?").exception(), ConfigurationError)
            await both.wait()

        await asyncio.gather(*(self.step.run(name, speak, name) for name in "ab"))

    result = agent.delay()
    kit.drain_and_run_all()
    assert result.successful()
    assert sorted((item.step, item.value) for item in app.outbox.output(result.id)) == [("a", "a"), ("b", "b")]


def test_an_eager_calls_items_belong_to_the_step_that_makes_it(app, kit):
    @app.task(name="shop.inner", bind=True)
    def inner(self, text):
        self.step.run("generate", self.output.write, text)

    @app.task(name="shop.agent", bind=True)
    def agent(self):
        self.step.run("a", lambda: inner.apply(["A"]).state)
        self.step.sleep("rest", 1)
        self.step.run("b", lambda: inner.apply(["B"]).state)

    result = agent.delay()
    kit.run_to_the_end()
    assert shown(app, result) == ["A", "B"]


@pytest.mark.long
@pytest.mark.parametrize("where", [{"from_start": True}, {"from_step": "one"}])
def test_the_new_tasks_of_a_repeated_call_replace_the_items_of_the_old_ones(app, kit, say, where):
    failures = [ValueError()]

    @app.task(name="shop.inner", bind=True)
    def inner(self):
        self.output.write("inner")
        self.step.call("deep", say.si("deep"))
        raise self.replace(say.si("replaced") | say.si("replaced"))

    @app.task(name="shop.agent", bind=True)
    def agent(self):
        self.step.call("one", say.si("bad" if failures else "good"))
        self.step.call("many", group(say.si("same"), say.si("same"), chain(say.si("same"), inner.si())))
        if failures:
            raise failures.pop()

    result = agent.delay()
    kit.drain_and_run_all()
    app.outbox.find_tasks(result.id).change("retry", **OPERATOR, **where)
    kit.drain_and_run_all()
    assert len(values(app, result)) == 16
    assert sorted(shown(app, result)) == ["deep", "good", "inner", "replaced", "replaced", "same", "same", "same"]


def test_a_replacement_in_another_tenant_has_its_own_stream(app, kit, say):
    @app.task(name="shop.agent", bind=True)
    def agent(self):
        self.output.write("ours")
        raise self.replace(say.si("theirs").set(tenant="beta"))

    result = agent.delay()
    kit.drain_and_run_all()
    assert values(app, result, tenant="default") == ["ours"]
    assert values(app, result, tenant="beta") == ["theirs"]


def test_the_body_of_a_repeated_chord_replaces_the_items_of_the_old_one(app, kit, say):
    failures = [ValueError()]

    @app.task(name="shop.agent", bind=True)
    def agent(self):
        inner = chord([say.si(), say.si()], say.si("inner"))
        self.step.call("all", chord([inner, say.si()], say.si("body") | say.si("later")))
        if failures:
            raise failures.pop()

    result = agent.delay()
    kit.drain_and_run_all()
    app.outbox.find_tasks(result.id).change("retry", **OPERATOR, from_start=True)
    kit.drain_and_run_all()
    assert values(app, result) == ["inner", "body", "later"] * 2
    assert shown(app, result) == ["inner", "body", "later"]
