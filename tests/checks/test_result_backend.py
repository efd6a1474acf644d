"""A result backend that depends on the broker."""

import pytest

from tests.tasks.deployment import deployment
from tests.waiting import wait_until
from tests.worker.silent_broker import append

pytestmark = [pytest.mark.long, pytest.mark.promise("T29")]

STRICT = "app.outbox_installation.tasks.checks.configure(strict=True, allow=[])\n"


def log_of_a_run(folder, mongo_server, backend, **options):
    with deployment(folder, mongo_server, backend=backend) as shop:
        worker = shop.worker()
        result = shop.add.apply_async((1, 2), **options)
        wait_until(lambda: shop.row(result)["state"] == "done", 20, "the task succeeds")
        return worker.log.read_text()


def test_result_needs_broker_fires_in_the_first_run_and_only_warns(tmp_path, mongo_server):
    assert "[result-needs-broker:add]" in log_of_a_run(tmp_path, mongo_server, "rpc://")


@pytest.mark.parametrize(("backend", "ignore_result"), [("rpc://", True), ("outbox", False)])
def test_result_needs_broker_passes(tmp_path, mongo_server, backend, ignore_result):
    assert "result-needs-broker" not in log_of_a_run(tmp_path, mongo_server, backend, ignore_result=ignore_result)


def test_result_needs_broker_fires_when_a_worker_starts_with_strict(tmp_path, mongo_server):
    with deployment(tmp_path, mongo_server, backend="rpc://") as shop:
        append(shop, STRICT)
        worker = shop.celery("worker", ready="[result-needs-broker:")
        wait_until(worker.poll, 20, "the worker exits with an error")


def test_result_needs_broker_passes_with_strict_for_tasks_that_ignore_their_results(tmp_path, mongo_server):
    with deployment(tmp_path, mongo_server, backend="rpc://") as shop:
        append(shop, STRICT)
        append(shop, "for task in app.tasks.values():\n    task.ignore_result = True\n")
        assert "result-needs-broker" not in shop.worker().log.read_text()
