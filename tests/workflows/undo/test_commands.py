"""A task without undos pays no command for them."""

from collections import Counter

import pytest

from tests.simulation.conftest import site  # noqa: F401 - pytest uses it

pytestmark = pytest.mark.promise("E57")

ENDINGS = {
    "succeeds": lambda _: None,
    "fails": lambda _: 1 / 0,
    "is revoked": lambda task: (task.app.outbox.revoke(task.request.id), task.step.run("last", int)),
}
COMMANDS = {
    "succeeds": {"write": 2},
    "fails": {"write": 2},
    "is revoked": {"write": 9, "read": 6},
}
"""What is sent in the 0.6 simulated seconds after the task's first step has begun, including the revocation."""


@pytest.mark.parametrize("ending", ENDINGS)
def test_the_commands_that_end_a_task_without_undos(site, ending):  # noqa: F811
    def work(task):
        task.step.run("work", site.note)
        ENDINGS[ending](task)

    site.run(site.define("work", work).delay)
    (started_at,) = site.starts
    sent = site.commands(started_at, started_at + 0.6)
    assert Counter(kind for kind, _collection in sent) == COMMANDS[ending]
