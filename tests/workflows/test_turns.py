"""A backlog of signals is divided among several runs."""

import pytest

from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T13")


@pytest.mark.parametrize(
    ("options", "is_crowded", "read"),
    [
        ({}, False, [6]),
        ({}, True, [2, 4, 6]),
        ({"rate_limit": "100/s"}, True, [6]),
        ({"soft_time_limit": 3}, False, [1, 2, 3, 4, 5, 6]),
        ({"time_limit": 15}, False, [3, 6]),
    ],
    ids=str,
)
def test_a_run_ends_between_two_signals_when_its_turn_is_over(timed, kit, monkeypatch, options, is_crowded, read):
    runs, handled = [], []

    def handle(value):
        kit.advance(0.6)
        handled.append(value)

    def code(step):
        runs.append(0)
        while signal := step.receive("next", "add", 0):
            runs[-1] += 1
            step.run("handle", handle, signal.value)

    service = Service(timed, **options)
    service.release(code)
    monkeypatch.setattr(service.outbox.tasks, "is_crowded", lambda: is_crowded)
    service.task.apply_async(task_id="one")
    for value in range(6):
        service.outbox.signal("one", "add", value)
    kit.run_for("1m")
    assert (runs, handled, service.state) == (read, list(range(6)), "succeeded")
