"""A worker that starts beside one of a release that is too old."""

import pytest

from tests.tasks.deployment import deployment
from tests.tasks.test_services import report
from tests.waiting import wait_until
from tests.worker.test_silent_broker import append

pytestmark = [pytest.mark.long, pytest.mark.promise("T29")]


@pytest.fixture
def shop(tmp_path, mongo_server):
    with deployment(tmp_path, mongo_server) as shop:
        shop.app.outbox.ensure_schema()
        yield shop


def add_worker(shop, name, *, is_old, stopped=False):
    store = shop.app.outbox.store
    store.workers.record(report(name, stopped=stopped))
    if is_old:
        store.database["workers"].update_one({"name": name}, {"$unset": {"relays_staged": ""}})


def set_strict(shop, strict):
    append(shop, f"app.outbox_installation.tasks.checks.configure(strict={strict!r}, allow=[])\n")


def test_unsupported_worker_fires_and_stops_the_start_under_0_7(shop):
    set_strict(shop, "0.7")
    add_worker(shop, "old@host", is_old=True)
    worker = shop.celery("worker", ready="[unsupported-worker]")
    wait_until(worker.poll, 20, "the worker exits with an error")


def test_unsupported_worker_fires_as_a_warning_with_strict(shop):
    set_strict(shop, strict=True)
    add_worker(shop, "old@host", is_old=True)
    assert "0.4.0 or earlier are running: old@host" in shop.worker().log.read_text()


def test_unsupported_worker_passes_for_a_later_or_a_stopped_worker(shop):
    set_strict(shop, "0.7")
    add_worker(shop, "new@host", is_old=False)
    add_worker(shop, "old@host", is_old=True, stopped=True)
    assert "unsupported-worker" not in shop.worker().log.read_text()
