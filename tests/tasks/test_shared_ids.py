"""Tenants that choose the same task id do not read each other's result from a backend with one result for each id."""

from contextlib import closing

import pytest
from celery import Celery, group

from outbox_core import InvalidInputError, StrictModeError, install
from outbox_core.engine.run.running import acting_for
from outbox_core.tasks.canvas.backend import extend_backend
from outbox_core.tasks.internals import using_backend
from outbox_core.testing import OutboxTest
from tests.tasks.thread_ways import in_thread

pytestmark = pytest.mark.long_variants


@pytest.fixture(params=["cache+memory://", "db+sqlite:///{}/results.db", "file://{}"])
def shop(request, tmp_path):
    app = Celery("shop", broker="memory://", backend=request.param.format(tmp_path), set_as_current=False)
    backend = app.backend
    getattr(getattr(backend, "client", None), "cache", {}).clear()

    with closing(install(app, durable=["shop.*"])):

        @app.task(name="shop.payroll", bind=True, shared=False)
        def payroll(self, divisor=1):
            return f"the payroll of {self.tenant}" * (1 // divisor)

        with OutboxTest(app=app, real_clock=False) as test, using_backend(app, extend_backend(backend)):
            yield payroll, test


def refused():
    return pytest.raises(InvalidInputError, match=r"another tenant has a task january.*put the tenant in the id")


def test_the_second_tenant_does_not_read_the_first_ones_result(shop):
    payroll, test = shop
    first = payroll.apply_async(task_id="january", tenant="acme")
    test.run_for("1m")
    assert (first.get(timeout=1), first.traceback) == ("the payroll of acme", None)
    with acting_for("initech"), refused():
        payroll.AsyncResult("january").get(timeout=1)
    second = payroll.apply_async(task_id="january", tenant="globex")
    members = group(payroll.s().set(task_id="january", tenant="globex")).delay()
    test.run_for("1m")
    for result in (second, members, payroll.AsyncResult("january")):
        with refused():
            result.get(timeout=1)


@pytest.mark.long
def test_the_result_is_withheld_before_the_second_call_is_stored(shop):
    payroll, test = shop
    payroll.apply_async(task_id="january", tenant="acme")
    test.run_for("1m")
    later = (payroll.si() | payroll.si().set(task_id="january")).apply_async(tenant="globex")
    with refused():
        later.get(timeout=1)


@pytest.mark.long
def test_a_thread_of_another_tenants_task_does_not_read_the_result(shop):
    payroll, test = shop
    payroll.apply_async(task_id="january", tenant="acme")
    test.run_for("1m")
    with acting_for("globex"), pytest.raises(StrictModeError, match="tenant-not-inherited"):
        in_thread(lambda: payroll.AsyncResult("january").get(timeout=1))


@pytest.mark.long
def test_a_call_is_not_reported_as_revoked_because_another_tenant_has_revoked_its_id(shop):
    payroll, test = shop
    payroll.backend.mark_as_revoked("january")  # As a worker does when it gets the broadcast.
    result = payroll.apply_async(task_id="january", tenant="acme")
    assert result.state == "PENDING"
    test.run_for("1m")
    assert result.get(timeout=1) == "the payroll of acme"


@pytest.mark.long
def test_a_state_that_was_stored_outside_the_run_is_withheld_too(shop):
    payroll, _test = shop
    payroll.apply_async(task_id="january", tenant="acme")
    payroll.update_state("january", "PROGRESS", {"paid": 17})
    with acting_for("globex"):
        assert isinstance(payroll.AsyncResult("january").result, InvalidInputError)


@pytest.mark.long
def test_a_failure_keeps_its_traceback(shop):
    payroll, test = shop
    result = payroll.apply_async([0], task_id="january", tenant="acme")
    test.run_for("1m")
    assert isinstance(result.result, ZeroDivisionError)
    assert result.traceback.endswith("by zero\n")
