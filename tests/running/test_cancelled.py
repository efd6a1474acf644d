"""The error of a stopped call says whether its deadline has passed, wherever a caller sees it."""

from uuid import uuid4

import pytest
from celery import Celery, chord
from celery.exceptions import ChordError, TaskRevokedError

from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed
from tests.tasks.deadlines import effects, sweep

pytestmark = pytest.mark.promise("T33")


@pytest.fixture(params=["outbox", "cache+memory://"])
def app(request, app_settings):
    app = Celery("shop", broker="memory://", backend=request.param, set_as_current=False)
    with installed(app, app_settings, durable=["shop.*"]):
        yield app


@pytest.mark.parametrize("stop", ["deadline", "revoke"])
@pytest.mark.parametrize("how", ["waiting", "with an undo", "running"])
def test_the_error_says_why_a_call_was_stopped(app, how, stop):
    @app.task(name="shop.nothing", shared=False)
    def nothing(*_): ...

    @app.task(name="shop.install", bind=True, shared=False)
    def install(self):
        if how == "with an undo":
            self.step.add_undo("book", nothing.si())
            self.step.run("book", lambda: 1)
        if how == "running":
            self.step.run("work", stop_now, self.request.id)
        self.step.wait_for("ready")

    def stop_now(task_id):
        if stop == "revoke":
            app.outbox.revoke(task_id)
        else:
            effects(app).update_one({"event_id": task_id}, {"$set": {DEADLINE_AT: kit.now}})
            sweep(app)

    @app.task(name="shop.deploy", bind=True, shared=False)
    def deploy(self, call):
        try:
            self.step.call("install", app.signature(call))
        except TaskRevokedError as error:
            return str(error)

    ids = [str(uuid4()) for _ in range(3)]
    alone, called, member = (install.si().set(task_id=task_id, deadline="1h") for task_id in ids)
    with OutboxTest(app=app, real_clock=False) as kit:
        results = [alone.delay(), deploy.delay(called), chord([member], nothing.s()).delay()]
        kit.run_for("1m")
        if how != "running":
            for task_id in ids:
                stop_now(task_id)
        kit.run_for("1m")
        with pytest.raises(TaskRevokedError) as of_call:
            results[0].get(1)
        with pytest.raises(ChordError, match="TaskRevokedError") as of_chord:
            results[2].get(1, follow_parents=False)
        errors = [str(of_call.value), results[1].get(1), str(of_chord.value)]
    assert ["its deadline has passed" in error for error in errors] == [stop == "deadline"] * 3, errors


@pytest.mark.long
def test_a_worker_that_ends_a_run_at_its_deadline_says_so_in_redis(deploy):
    shop = deploy()
    shop.worker()
    assert shop.add.delay(1, 2).get(30) == 3
    with pytest.raises(TaskRevokedError, match="its deadline has passed"):
        shop.sleep.apply_async((600,), deadline=2).get(30)
