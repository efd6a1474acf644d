"""The MongoDB commands of real workers stay within their targets as workers are added."""

import pytest

from benchmarks.cases.fleet import IDLE_WORKERS, MODES, divided, fleet, idle, lone_event, steady
from benchmarks.fleet_app import QUEUES
from benchmarks.targets import ADDED_COMMANDS, EVENT_COMMANDS, IDLE_COMMANDS, TASK_COMMANDS
from outbox_core.subscriptions.bots import registry

# Load from other tests would stretch a run, and so add background commands to each job.
pytestmark = pytest.mark.soak

INSTALL = pytest.param("durable", id="install")
READY_MADE = pytest.param("outbox", id="ready-made")


@pytest.fixture(autouse=True)
def _own_bots(monkeypatch):
    monkeypatch.setattr(registry, "_handlers", dict(registry._handlers))


def costs(system, folder, workers, kinds):
    folder = folder / str(workers)
    folder.mkdir()
    with fleet(system, folder, divided(workers)) as started:
        return {kind: steady(started, kind) for kind in kinds}


def test_a_job_costs_few_commands_with_one_four_and_sixteen_workers(tmp_path):
    one = costs("durable", tmp_path, 1, MODES)
    four = costs("durable", tmp_path, 4, ["task"])
    many = costs("durable", tmp_path, 16, MODES)
    checks = {
        "task, 1 worker": (one["task"], TASK_COMMANDS),
        "task, 4 workers": (four["task"], TASK_COMMANDS),
        "task, 16 workers": (many["task"], TASK_COMMANDS),
        "bot, 16 workers": (many["bot"], one["bot"].commands + ADDED_COMMANDS),
        "limited task, 16 workers": (many["limited"], one["limited"].commands + ADDED_COMMANDS),
    }
    missed = [
        f"{name}: {cost.commands:.1f} commands, limit {limit:.1f}: {cost.by_name}"
        for name, (cost, limit) in checks.items()
        if not 1 < cost.commands <= limit
    ]
    assert not missed, "\n".join(missed)


def test_sixteen_workers_of_the_ready_made_app_add_few_commands_to_a_bot_run(tmp_path):
    one = costs("outbox", tmp_path, 1, ["bot"])["bot"]
    many = costs("outbox", tmp_path, 16, ["bot"])["bot"]
    assert 1 < many.commands <= one.commands + ADDED_COMMANDS, (one.by_name, many.by_name)


@pytest.mark.parametrize("system", [INSTALL, READY_MADE])
def test_a_lone_event_costs_few_commands(system, tmp_path):
    with fleet(system, tmp_path, (2,)) as started:
        cost = lone_event(started)
    assert 1 < cost.commands <= EVENT_COMMANDS, cost.by_name


@pytest.mark.parametrize(
    ("system", "queues"),
    [("durable", ()), ("durable", QUEUES), ("outbox", ())],
    ids=["install", "install-20-queues", "ready-made"],
)
def test_an_idle_worker_sends_few_commands(system, queues, tmp_path):
    with fleet(system, tmp_path, divided(IDLE_WORKERS), queues) as started:
        cost = idle(started)
    assert 0 < cost.commands <= IDLE_COMMANDS, cost.by_name
