"""A part that succeeds without writing replaces what its failed attempts wrote."""

import pytest

from outbox_core import AccessDeniedError, RetryLater, TransientError
from outbox_core.errors import WriteConflictError
from outbox_core.tasks.output.store.pages import MongoOutput
from tests.tasks.output.reading import OPERATOR, shown, values
from tests.tasks.output.writing import app  # noqa: F401 - pytest uses it

# ruff: noqa: F811 - the imported fixture

pytestmark = pytest.mark.promise("T35")


def failing_once(error):
    """Return a function that writes and fails when it is first called, and then does nothing."""
    errors = [error]

    def call(task):
        if errors:
            task.output.write("bad")
            raise errors.pop()

    return call


@pytest.mark.parametrize("error", [ConnectionError(), RetryLater(1), ValueError()])
def test_a_task_without_steps(app, kit, error):
    answer = app.task(name="shop.answer", bind=True, autoretry_for=(ConnectionError,))(failing_once(error))
    result = answer.delay()
    kit.run_to_the_end()
    if isinstance(error, ValueError):
        app.outbox.find_tasks(result.id).change("retry", **OPERATOR)
        kit.run_to_the_end()
    assert (values(app, result), shown(app, result)) == (["bad", ""], [""])


def test_only_the_parts_that_have_failed_are_cleared(app, kit):
    in_step, between, at_end = (failing_once(ConnectionError()) for _ in range(3))
    in_transaction = failing_once(WriteConflictError("conflict"))

    def on_retry(self, *_):
        self.output.write("retrying")

    @app.task(name="shop.agent", bind=True, autoretry_for=(ConnectionError,), on_retry=on_retry)
    def agent(self):
        self.output.write("begin")
        self.step.run("plan", self.output.write, "plan")
        self.step.transaction("book", lambda _: in_transaction(self))
        self.step.run("answer", lambda: in_step(self))
        self.output.write("resting")
        self.step.sleep("rest", 1)
        between(self)
        self.step.run("silent", int)
        at_end(self)

    result = agent.delay()
    kit.run_to_the_end()
    assert result.successful()
    assert shown(app, result) == ["begin", "plan", "", "", "resting", "", "", ""]


@pytest.mark.parametrize("where", [{"from_start": True}, {"from_step": "one"}])
def test_the_new_task_of_a_repeated_call_clears_the_items_of_the_old_one(app, kit, say, where):
    said = ["bad"]

    @app.task(name="shop.agent", bind=True)
    def agent(self):
        self.step.call("one", say.si(*said))
        if said:
            raise ValueError(said.pop())

    result = agent.delay()
    kit.drain_and_run_all()
    app.outbox.find_tasks(result.id).change("retry", **OPERATOR, **where)
    kit.drain_and_run_all()
    assert shown(app, result) == [""]


def test_a_new_call_in_place_of_a_failed_one_clears_its_items(app, kit):
    @app.task(name="shop.tool", bind=True)
    def tool(self, fails):
        if fails:
            self.output.write("bad")
            raise ConnectionError

    @app.task(name="shop.agent", bind=True, autoretry_for=(ConnectionError,))
    def agent(self):
        self.step.call("one", tool.si(not self.request.retries))

    result = agent.delay()
    kit.run_to_the_end()
    assert result.successful()
    assert shown(app, result) == [""]


def test_tasks_that_never_write_read_nothing_when_they_are_retried_or_resumed(app, kit, say, monkeypatch):
    @app.task(name="shop.silent", bind=True)
    def silent(self):
        self.step.call("one", say.si())
        if not self.request.retries:
            raise self.retry()

    reads = []
    monkeypatch.setattr(app.outbox.store.part(MongoOutput), "parts", reads.append)
    result = silent.delay()
    kit.run_to_the_end()
    assert (result.state, reads) == ("SUCCESS", [])


def test_a_role_that_cannot_read_output_runs_a_task_that_writes_none(app, kit, say, monkeypatch):
    def deny(key):
        denied.append(key)
        raise AccessDeniedError("not authorized")

    denied = []
    monkeypatch.setattr(app.outbox.store.part(MongoOutput), "parts", deny)
    result = say.delay()
    app.outbox.store.database["trigger_effects"].update_many({}, {"$set": {"interrupted": True}})
    kit.run_to_the_end()
    assert (result.state, len(denied)) == ("SUCCESS", 1)


@pytest.mark.parametrize(("lasting_s", "alarms"), [(60, []), (0.01, [("failing_write", "output")])])
def test_a_lasting_failure_to_read_the_parts_raises_an_alarm(app, kit, say, monkeypatch, lasting_s, alarms):
    def parts(_key):
        if failures:
            raise failures.pop()
        return ()

    failures = [TransientError("its shard is down")] * 2
    raised = []
    monkeypatch.setattr("outbox_core.tasks.output.writing.LASTING_FAILURE_S", lasting_s)
    monkeypatch.setattr(app.outbox.runtime.meters, "alarm", lambda alarm, subject, _: raised.append((alarm, subject)))
    monkeypatch.setattr(app.outbox.store.part(MongoOutput), "parts", parts)
    result = say.delay()
    app.outbox.store.database["trigger_effects"].update_many({}, {"$set": {"interrupted": True}})
    kit.run_to_the_end()
    assert (result.state, raised) == ("SUCCESS", alarms)


def test_a_retry_replaces_the_items_before_sleeps_but_skips_those_before_a_result(app, kit):
    @app.task(name="shop.agent", bind=True, autoretry_for=(ConnectionError,))
    def agent(self):
        self.output.write("a")
        self.step.run("plan", int)
        self.output.write("b")
        self.step.sleep("rest", 1)
        self.output.write("c")
        if not self.request.retries:
            raise ConnectionError

    result = agent.delay()
    kit.run_to_the_end()
    assert (values(app, result), shown(app, result)) == (list("abcbc"), list("abc"))
