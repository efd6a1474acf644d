"""A revoked call is dropped whatever its task's code, limits and arguments are."""

from datetime import timedelta

import pytest

from outbox_core import Outbox
from outbox_core.engine.model.effect import NewTask
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

pytestmark = pytest.mark.promise("T05")
OPERATOR = {"by": "ann", "why": "test"}


def outcomes(kit):
    return [effect.outcome or effect.state for effect in kit.effects()]


@pytest.mark.parametrize("how", ["revoked", "expired"])
def test_a_call_of_a_removed_task_frees_its_key(app, kit, echo, how):
    orphan = app.send_task("removed", durable=True, ordering_key="order-1", expires=60)
    following = echo.apply_async(("next",), ordering_key="order-1")
    kit.drain_and_run_all()
    assert outcomes(kit) == ["pending", "blocked"]
    if how == "revoked":
        app.outbox.revoke(orphan.id)
    else:
        kit.advance(timedelta(minutes=1))
    kit.drain_and_run_all()
    assert outcomes(kit) == [how, "delivered"]
    assert (orphan.state, following.get(1)) == ("REVOKED", ["next"])


def test_a_process_without_celery_tasks_drops_a_call_too():
    outbox = Outbox.local(bots={})
    outbox.enqueue(NewTask(tenant_id="acme", task_id="t", bot_id="removed", message="{}", due=timedelta(days=1)))
    outbox.revoke("t")
    outbox.settle_all()
    assert outbox.tenant("acme").part(MongoAdministeredEffects).counts() == {"done:revoked": 1}


def test_arguments_that_cannot_be_decoded_do_not_make_a_dropped_call_a_dead_letter(app, kit, echo):
    result = echo.apply_async((1,), serializer="pickle")
    app.outbox.revoke(result.id)
    kit.drain_and_run_all()
    assert (outcomes(kit), result.state) == (["revoked"], "REVOKED")


def test_dropping_a_call_needs_no_permit(app, kit):
    hourly = app.task(name="hourly", rate_limit="1/h")(lambda *_: None)
    hourly.delay()
    kit.drain_and_run_all()
    direct = hourly.delay()
    step = (app.task(name="first")(lambda: None).s() | hourly.s().set(countdown=600)).delay()
    app.outbox.revoke(direct.id, step.id)
    kit.drain_and_run_all()
    assert outcomes(kit) == ["delivered", "revoked", "delivered", "revoked"]


def test_on_mongodb_a_dropped_call_leaves_its_limited_queue_and_its_pause(app, work):
    hourly = app.task(name="hourly", rate_limit="1/h")(lambda: None)
    free = app.task(name="free")(lambda: None)
    app.outbox.pause_bot("free", **OPERATOR)
    results = [hourly.apply_async(countdown=600), free.delay()]
    work()
    assert app.outbox.tenant("default").part(MongoAdministeredEffects).counts() == {"pending": 1, "paused": 1}
    app.outbox.revoke(*(result.id for result in results))
    work()
    assert app.outbox.tenant("default").part(MongoAdministeredEffects).counts() == {"done:revoked": 2}


def test_the_retry_of_a_revoked_run_waits_for_neither_its_countdown_nor_a_permit(app, kit):
    @app.task(name="quitting", bind=True, rate_limit="1/h")
    def quitting(self):
        app.outbox.revoke(self.request.id)
        raise self.retry(countdown=600)

    quitting.delay()
    kit.drain_and_run_all()
    assert outcomes(kit) == ["revoked"]
