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


def test_unsupported_worker_fires_and_stops_the_start(shop):
    add_worker(shop, "old@host", is_old=True)
    worker = shop.celery("worker", ready="[unsupported-worker]")
    wait_until(worker.poll, 20, "the worker exits with an error")
    assert "0.4.0 or earlier are running: old@host" in worker.log.read_text()


def test_a_worker_starts_beside_an_unsupported_one_if_that_is_allowed(shop):
    append(shop, "from outbox_core import install\ninstall(app, allow=['unsupported-worker'])\n")
    add_worker(shop, "old@host", is_old=True)
    assert "unsupported-worker" not in shop.worker().log.read_text()


def test_unsupported_worker_passes_for_a_later_or_a_stopped_worker(shop):
    add_worker(shop, "new@host", is_old=False)
    add_worker(shop, "old@host", is_old=True, stopped=True)
    assert "unsupported-worker" not in shop.worker().log.read_text()
