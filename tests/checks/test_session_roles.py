"""The recommended roles are enough to verify a session whose client reaches another router than the outbox."""

from contextlib import closing

import pytest
from pymongo import MongoClient

from outbox_core import Outbox
from outbox_core.engine.mongo import sessions
from outbox_core.operations.health.store.deployment import ensure_roles
from outbox_core.settings import Settings
from tests.stores.conftest import admin  # noqa: F401 - pytest uses it

pytestmark = pytest.mark.long


def test_unverified_session_passes_for_the_application_and_worker_roles(admin, monkeypatch):  # noqa: F811
    server = sessions._server
    monkeypatch.setattr(sessions, "_server", lambda one: server(one)._replace(process_id=None))  # As two routers.
    with closing(Outbox.from_settings()) as outbox:
        outbox.ensure_schema()
    ensure_roles(admin.outbox)
    host, port = admin.address
    for role in ("application", "worker"):
        admin.admin.command({"createUser": role, "pwd": role, "roles": [f"outbox-{role}"]})
        url = f"mongodb://{role}:{role}@{host}:{port}/?directConnection=true"
        with (
            closing(Outbox.from_settings(Settings(mongo_url=url))) as outbox,
            MongoClient(url) as client,
            client.start_session() as session,
            session.start_transaction(),
        ):
            outbox.append("acme", type=role, session=session)
    assert admin.outbox.board_events.count_documents({}) == 2
