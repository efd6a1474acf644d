"""A task without undos pays no command for them."""

import pytest

from tests.simulation.test_round_trips import site  # noqa: F401 - a fixture

pytestmark = pytest.mark.promise("E57")

ENDINGS = {
    "succeeds": lambda _: None,
    "fails": lambda _: 1 / 0,
    "is revoked": lambda task: (task.app.outbox.revoke(task.request.id), task.step.run("last", int)),
}
COMMANDS = {"succeeds": [], "fails": [], "is revoked": []}
"""What is sent from the start of a task's only step until its worker is idle again."""


@pytest.mark.parametrize("ending", ENDINGS)
def test_the_commands_that_end_a_task_without_undos(site, ending):  # noqa: F811
    def work(task):
        task.step.run("work", site.note)
        ENDINGS[ending](task)

    site.run(site.define("work", work).delay)
    (started_at,) = site.starts
    sent = [" ".join(map(str, command)) for command in site.commands(started_at, started_at + 0.6)]
    print("SENT", ending, sent)
    assert sent == COMMANDS[ending]
