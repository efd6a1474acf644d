"""The whole values that Flower's value page shows."""

import pytest

from outbox_core.operations.tasks.lookup import find_task
from outbox_core.operations.tasks.values import whole_value
from tests.tasks.conftest import app, kit, timed  # noqa: F401 - fixtures

# ruff: noqa: F811 - the fixtures are imported


@pytest.mark.parametrize("line", ["hunter2+/=", 'hunter2é"\n'])
@pytest.mark.parametrize("length", [5_000, 300_000])
def test_a_long_secret_argument_is_masked_in_a_steps_result(app, timed, line, length):
    @timed.app.task(name="sign", bind=True)
    def sign(self, private_key):
        self.step.run("load", str, f"loaded {private_key}.")
        self.step.wait_for("go")

    result = sign.delay(line * (length // len(line)))
    timed.work()
    task = find_task(app.outbox.store, result.id, None)
    assert whole_value(app.outbox.store, task, "step", "load")[:50] == '"loaded ***."'
