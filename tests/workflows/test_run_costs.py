"""A run does not do the work that a profile has shown to be needless."""

import gc
from unittest.mock import patch

from celery import signals

from outbox_core.running.run_steps import RunSteps
from tests.tasks.conftest import app, kit  # noqa: F401 - fixtures

# ruff: noqa: F811 - the fixtures are imported


def test_a_run_is_freed_without_a_garbage_collection(app, kit):
    @app.task(name="order", bind=True)
    def order(self, steps):
        return sum(self.step.run("add", abs, number) for number in range(steps))

    def runs():
        return {id(one) for one in gc.get_objects() if type(one) is RunSteps}

    gc.disable()
    try:
        before = runs()
        results = [order.delay(steps) for steps in (0, 3)]
        kit.run_for("1s")
        assert ([one.result for one in results], runs() - before) == ([0, 3], set())
    finally:
        gc.enable()


def test_a_suspension_formats_no_traceback_and_a_failure_does(app, kit):
    @app.task(name="order", bind=True)
    def order(self):
        self.step.sleep("rest", "1m")
        raise KeyError("declined")

    states = []
    result = order.delay()
    signals.task_postrun.connect(note := lambda state, **_: states.append(state), sender=order)
    try:
        with patch("billiard.einfo.Traceback", side_effect=AssertionError):
            kit.run_for("1s")
        kit.run_for("2m")
    finally:
        signals.task_postrun.disconnect(note, sender=order)
    assert (states, "KeyError: 'declined'" in result.traceback) == (["IGNORED", "FAILURE"], True)
