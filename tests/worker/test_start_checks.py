"""A worker that starts beside workers whose MongoDB URL names another database."""

from contextlib import nullcontext

import pytest
from celery import Celery

from outbox_core import ConfigurationError
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from outbox_core.worker.celery.start_checks import check_other_workers
from tests.harness.apps import installed
from tests.harness.workers import report
from tests.tasks.deployment import deployment
from tests.waiting import wait_until


@pytest.mark.parametrize(
    ("path", "chosen", "other", "starts"),
    [
        ("staging", {}, {"url_database": "prod"}, False),
        ("", {}, {"url_database": "prod"}, False),
        ("prod", {}, {"url_database": "prod"}, True),
        ("admin", {}, {"url_database": "outbox"}, True),
        ("staging", {"mongo_db": "outbox"}, {"url_database": "prod"}, True),
        ("staging", {}, {"url_database": ""}, True),
        ("staging", {}, {"url_database": "prod", "stopped": True}, True),
    ],
)
def test_only_a_live_worker_of_another_database_stops_the_start(monkeypatch, path, chosen, other, starts):
    monkeypatch.delenv("OUTBOX_MONGO_DB", raising=False)
    app = Celery(set_as_current=False)
    settings = Settings(mongo_url=f"mongodb://127.0.0.1:1/{path}", **chosen)
    with installed(app, settings), OutboxTest(app=app):
        app.outbox.store.workers.record(report("other@host", **other))
        with nullcontext() if starts else pytest.raises(ConfigurationError, match=r"other@host.*OUTBOX_MONGO_DB"):
            check_other_workers(app.outbox_installation)


@pytest.mark.long
def test_a_worker_of_staging_exits_beside_one_of_production(tmp_path, mongo_server):
    address, _, options = mongo_server.url.partition("?")
    with deployment(tmp_path, mongo_server) as shop:
        del shop.environment["OUTBOX_MONGO_DB"]
        production, staging = (f"{address.rstrip('/')}/{name}?{options}" for name in ("prod", "staging"))
        shared = shop.database.client["outbox"]
        try:
            first = shop.worker("-nprod@host", OUTBOX_MONGO_URL=production)
            wait_until(lambda: shared["workers"].find_one({"name": "prod@host"}), 20, "the first worker reports")
            second = shop.celery("worker", ready="that of prod@host for 'prod'", OUTBOX_MONGO_URL=staging)
            wait_until(second.poll, 20, "the second worker exits with an error")
            first.stop()
        finally:
            shared.client.drop_database(shared)
