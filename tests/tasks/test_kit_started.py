"""`with_faults` on a workflow that starts calls."""

import pytest

from outbox_core.testing import OutboxTest
from tests.tasks.kit_apps import installed_app

LOST = "is stored, and then the worker is lost"
BEFORE = "has not begun when the call is cancelled"
DURING = "is running when the call is cancelled"
AFTER = "has just ended when the call is cancelled"


@pytest.fixture
def app():
    with installed_app() as app:
        yield app


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
def test_each_start_get_and_revoke_has_its_faults_once(app, is_async):
    done = []

    @app.task(name="shop.job", bind=True)
    def job(self, name, seconds):
        self.step.sleep("wait", seconds)
        self.step.run("do", done.append, name)
        return name

    def race(self):
        fast, slow = self.step.start("fast", job.s("fast", 60)), self.step.start("slow", job.s("slow", 600))
        self.step.receive("first", [fast, slow])
        slow.revoke()
        return fast.get()

    async def race_async(self):
        fast, slow = await self.step.start("fast", job.s("fast", 60)), await self.step.start("slow", job.s("slow", 600))
        await self.step.receive("first", [fast, slow])
        await slow.revoke()
        return await fast.get()

    task = app.task(name="shop.race", bind=True, autoretry_for=(ConnectionError,))(race_async if is_async else race)
    faults = []
    for test in OutboxTest.with_faults(app=app, cancel=True, use_up_retries=True):
        with test:
            done.clear()
            result = task.delay()
            test.run_for("1h")
            test.assert_quiet()
            assert result.state == ("REVOKED" if test.is_cancelled else "FAILURE" if test.is_exhausted else "SUCCESS")
            assert done in ([[], ["fast"]] if test.is_cancelled or test.is_exhausted else [["fast"]])
            faults += test.fault.split("in task shop.race, step ")[1:]
    expected = {
        "fast": (BEFORE, LOST, AFTER),
        "slow": (BEFORE, LOST, AFTER),
        "first": (BEFORE, AFTER),
        "revoke:slow": (BEFORE, DURING, LOST),
        "get:fast": (BEFORE, AFTER),
    }
    assert faults == [f"{label!r} {what}" for label, kinds in expected.items() for what in kinds]


def test_the_call_of_a_failed_workflow_is_not_cancelled_with_it(app):
    @app.task(name="shop.job", bind=True)
    def job(self):
        self.step.run("do", int)

    @app.task(name="shop.fails", bind=True)
    def fails(self):
        self.step.start("job", job.s().set(countdown=60))
        raise KeyError

    for test in OutboxTest.with_faults(app=app, cancel=True):
        with test:
            result = fails.delay()
            test.run_for("1h")
            assert result.state == ("REVOKED" if test.is_cancelled else "FAILURE")
