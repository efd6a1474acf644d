"""The stream of a stopped call ends when the tasks that it has called can no longer write."""

import pytest
from celery import group

from outbox_core.tasks.output.api import _cursor
from outbox_core.tasks.output.polling import read_batches
from outbox_core.tasks.output.store.pages import MongoOutput
from tests.tasks.output.reading import OPERATOR, values

pytestmark = pytest.mark.promise("T35")


@pytest.fixture
def call(app):
    @app.task(name="shop.call", bind=True)
    def call(self, signature):
        self.step.run("plan", int)
        self.step.call("work", app.signature(signature))

    return call


def has_ended(app, task_id):
    return app.outbox.output_page(task_id).has_ended


def cancel(app, task_id):
    app.outbox.find_tasks(task_id).change("cancel", **OPERATOR)


@pytest.mark.parametrize("depth", [1, 2])
def test_reading_waits_for_a_called_task_that_is_running(app, flows, call, depth):
    seen = []

    @app.task(name="shop.talk", bind=True)
    def talk(self):
        cancel(app, "run")
        seen.append((flows.row(result)["state"], has_ended(app, "run")))
        self.output.write("last")

    result = call.apply_async([talk.si() if depth == 1 else call.si(talk.si())], task_id="run")
    flows.work()
    assert seen == [("done", False)]
    assert has_ended(app, "run")
    assert values(app, result) == ["last"]


def test_reading_does_not_wait_for_called_tasks_that_will_never_run(app, flows, call, say):
    call.apply_async([group(say.si("now"), say.si("never").set(countdown=3_600))], task_id="run")
    flows.work()
    assert not has_ended(app, "run")
    cancel(app, "run")
    assert has_ended(app, "run")


def test_only_stopped_calls_cost_more_commands_and_they_share_them(app, flows, call, say):
    def commands(results):
        with app.outbox.store.part(MongoOutput).reading() as reads:
            batches = read_batches(reads, [_cursor(result.app.outbox, result.id, 0, None) for result in results])
        assert all(batch.has_ended for batch in batches.values())
        return reads.commands

    succeeded = [call.delay(say.si()) for _ in range(3)]
    stopped = [call.delay(say.si().set(countdown=3_600)) for _ in range(3)]
    flows.work()
    for result in stopped:
        cancel(app, result.id)
    assert (commands(succeeded), commands(stopped)) == (2, 4)
