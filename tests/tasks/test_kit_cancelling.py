"""`with_faults(cancel=True)` cancels a call at each step, and one `drain_and_run_all` runs its undos."""

import asyncio

import pytest
from celery import group

from outbox_core.testing import OutboxTest
from tests.tasks.kit_apps import installed_app

BEFORE = "has not begun when the call is cancelled"
DURING = "is running when the call is cancelled"
AFTER = "has just ended when the call is cancelled"


@pytest.fixture
def app():
    with installed_app() as app:
        yield app


@pytest.fixture
def log():
    return []


@pytest.fixture
def release(app, log):
    @app.task(name="shop.release")
    def release(result, name):
        log.append(f"undo {name}={result}")

    return release


def cancelled_logs(task, log, *, signal=""):
    """Return what has happened in each round that has cancelled the call, by its fault."""
    logs = {}
    for test in OutboxTest.with_faults(app=task.app, cancel=True):
        with test:
            log.clear()
            result = task.delay()
            start = test.now
            assert not test.is_cancelled
            test.drain_and_run_all()
            if signal and not test.is_cancelled:
                task.app.outbox.signal(result.id, signal, "yes")
                test.drain_and_run_all()
            assert test.is_cancelled == ("cancelled" in test.fault)
            assert (result.state, test.now) == ("REVOKED" if test.is_cancelled else "SUCCESS", start)
            if test.is_cancelled:
                logs[test.fault.partition(", step ")[2]] = list(log)
    return logs


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"rate_limit": "1/m"}, {"ordering_key": lambda: "order"}])
def test_a_step_is_cancelled_before_it_begins_and_so_that_it_finishes(app, log, release, options):
    @app.task(name="shop.order", bind=True, **options)
    def order(self):
        self.step.add_undo("rent", release.s("rent"))
        self.step.run("rent", lambda: log.append("rent") or 1)
        self.step.add_undo("book", release.s("book"))
        self.step.transaction("book", lambda _: log.append("book") or 2)

    assert cancelled_logs(order, log) == {
        f"'rent' {BEFORE}": ["undo rent=None"],
        f"'rent' {DURING}": ["rent", "undo rent=1"],
        f"'book' {BEFORE}": ["rent", "undo book=None", "undo rent=1"],
        f"'book' {AFTER}": ["rent", "book", "undo book=2", "undo rent=1"],
    }


@pytest.mark.long
def test_waits_and_calls_are_cancelled_too(app, log, release):
    @app.task(name="shop.price")
    def price():
        return 3

    @app.task(name="shop.order", bind=True)
    def order(self):
        self.step.sleep("pause", self.step.now())
        self.step.add_undo("ask", release.s("ask"))
        self.step.wait_for("ask")
        self.step.drop_undo("ask")
        self.step.add_undo("prices", release.s("prices"))
        self.step.call("prices", group(price.s(), price.s()))

    assert cancelled_logs(order, log, signal="ask") == {
        f"'pause' {BEFORE}": [],
        f"'pause' {AFTER}": [],
        f"'ask' {BEFORE}": ["undo ask=None"],
        f"'ask' {AFTER}": ["undo ask=yes"],
        f"'prices' {BEFORE}": ["undo prices=None"],
        f"'prices' {AFTER}": ["undo prices=[3, 3]"],
    }


def nested(app, release, innermost):
    """Return a workflow that calls a second one, which calls a third. Each has an undo."""

    def define(name, work):
        def run(self):
            self.step.add_undo(name, release.s(name))
            return work(self.step, name)

        return app.task(run, name=f"shop.{name}", bind=True)

    inner = define("inner", innermost)
    middle = define("middle", lambda step, name: step.call(name, inner.s()))
    return define("outer", lambda step, name: step.call(name, middle.s()))


@pytest.mark.long
def test_at_a_step_of_a_called_task_the_outermost_call_is_cancelled(app, log, release):
    logs = cancelled_logs(nested(app, release, lambda step, name: step.run(name, int, 1)), log)
    assert logs[f"'inner' {BEFORE}"] == ["undo inner=None", "undo middle=None", "undo outer=None"]
    assert logs[f"'inner' {DURING}"] == ["undo inner=1", "undo middle=None", "undo outer=None"]
    assert logs[f"'middle' {AFTER}"] == ["undo middle=1", "undo outer=None"]
    assert len(logs) == 6


@pytest.mark.long
def test_the_undos_of_nested_calls_need_no_time_after_a_test_has_revoked_them(app, log, release):
    outer = nested(app, release, lambda step, name: step.wait_for(name))
    with OutboxTest(app=app) as test:
        result = outer.delay()
        test.drain_and_run_all()
        app.outbox.revoke(result.id)
        test.drain_and_run_all()
        assert log == ["undo inner=None", "undo middle=None", "undo outer=None"]
        test.assert_quiet()


def test_an_async_task_has_the_undo_that_it_has_not_awaited(app, log, release):
    @app.task(name="shop.order", bind=True)
    async def order(self):
        self.step.add_undo("rent", release.s("rent"))
        await self.step.run("rent", asyncio.sleep, 0, "machine")

    expected = {f"'rent' {BEFORE}": ["undo rent=None"], f"'rent' {DURING}": ["undo rent=machine"]}
    assert cancelled_logs(order, log) == expected


def test_a_task_that_was_started_with_delay_is_cancelled_by_itself(app, log):
    @app.task(name="shop.mail", bind=True)
    def mail(self):
        self.step.run("send", log.append, "sent")

    @app.task(name="shop.order")
    def order():
        return mail.delay().id

    states = []
    for test in OutboxTest.with_faults(app=app, cancel=True):
        with test:
            result = order.delay()
            test.drain_and_run_all()
            if test.is_cancelled:
                states.append(mail.AsyncResult(result.get()).state)
    assert states == ["REVOKED", "REVOKED"]


def test_an_undo_is_never_cancelled(app, log):
    @app.task(name="shop.refund", bind=True)
    def refund(self):
        self.step.run("refund", log.append, "refunded")

    @app.task(name="shop.order", bind=True)
    def order(self):
        self.step.add_undo("pay", refund.si())
        raise KeyError

    for test in OutboxTest.with_faults(app=app, cancel=True):
        with test:
            log.clear()
            order.delay()
            test.drain_and_run_all()
            assert (log, test.is_cancelled) == (["refunded"], False)


def require_nothing_rented(task, rented):
    for test in OutboxTest.with_faults(app=task.app, cancel=True):
        with test:
            rented.clear()
            task.delay()
            test.drain_and_run_all()
            assert rented == []


def test_a_missing_undo_is_found(app, log):
    @app.task(name="shop.order", bind=True)
    def order(self):
        self.step.run("rent", log.append, "machine")
        self.step.run("release", log.clear)

    with pytest.raises(AssertionError) as caught:
        require_nothing_rented(order, log)
    assert caught.value.__notes__ == [f"The fault in this test: in task shop.order, step 'rent' {DURING}"]


@pytest.mark.long_variants
@pytest.mark.parametrize("options", [{}, {"autoretry_for": (Exception,)}])
def test_an_undo_that_cannot_take_none_is_found_although_nothing_is_left(app, log, options):
    @app.task(name="shop.release", **options)
    def release(machine):
        log.remove(machine.lower())

    @app.task(name="shop.order", bind=True)
    def order(self):
        self.step.add_undo("rent", release.s())
        self.step.run("rent", lambda: log.append("machine") or "machine")
        self.step.run("release", log.clear)

    with pytest.raises(AssertionError, match=rf"(?s)the undo shop.release has failed: .*NoneType.*'rent' {BEFORE}"):
        require_nothing_rented(order, log)
