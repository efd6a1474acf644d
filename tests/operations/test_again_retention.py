"""`outbox tasks again` warns of the workers' retention, whatever its own settings are."""

import json
from datetime import timedelta

import pytest

from tests.events.conftest import command  # noqa: F401 - pytest uses it
from tests.harness.workers import report
from tests.simulation.workers.services import simulated_site

# ruff: noqa: F811 - fixtures


def do_nothing():
    pass


def warnings_of(command, options):
    return json.loads(command(f"tasks again {options} --dry-run --json").stdout)["warnings"]


def test_a_worker_reports_the_retention_of_each_task():
    def add_task(release):
        release.app.task(name="brief", shared=False, keep_for="1h")(do_nothing)

    with simulated_site() as site:
        site.start({"usual": set()}, prepare=add_task)
        (worker,) = site.outbox.store.workers.all()
    assert (worker.retentions["brief"], worker.retentions["usual"]) == (timedelta(hours=1), timedelta(days=7))


@pytest.mark.parametrize("selection", ["", "--name brief", "--subscription brief"])
def test_the_shortest_reported_retention_counts(kit, command, selection):
    for hours in (1, 5):
        retentions = {"brief": timedelta(hours=hours), "usual": timedelta(days=1)}
        kit.outbox.store.workers.record(report(f"worker-{hours}", retentions=retentions))
    (warning,) = warnings_of(command, f"{selection} --since 2h")
    assert "are kept for 1h" in warning
    assert warnings_of(command, "--name usual --since 2h") == []


def test_the_app_counts_until_a_worker_reports_the_task(app, kit, command):
    app.task(name="brief", shared=False, keep_for="1h")(do_nothing)
    assert "are kept for 1h" in command("tasks again --since 2h --dry-run").stderr
    kit.outbox.store.workers.record(report(retentions={"brief": timedelta(days=1)}))
    assert warnings_of(command, "--since 2h") == []
