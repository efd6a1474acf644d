"""The example project on SQLite, with a MongoDB that the outbox cannot use."""

from datetime import timedelta

import pytest

from outbox_core.dev import Supervisor, find_mongod
from outbox_core.dev.programs import runnable
from outbox_core.dev.servers import port_is_open
from tests.django.sqlite_calls import CALLS
from tests.tasks.deployment import free_ports


@pytest.mark.long
def test_a_call_that_a_standalone_server_cannot_take_is_raised_after_the_commit(shop, sqlite, tmp_path):
    shop.manage("migrate", settings=sqlite)
    (port,) = free_ports(1)
    folder = tmp_path / "mongo"
    folder.mkdir()
    argv = [runnable(find_mongod(), folder), "--dbpath", folder, "--bind_ip", "127.0.0.1", "--port", port]
    with Supervisor() as supervisor:
        server = supervisor.spawn("mongod", [*map(str, argv), "--nounixsocket"], log=tmp_path / "mongod.log")
        server.await_ready(lambda: port_is_open(port), timedelta(minutes=1))
        calls = CALLS.replace("TransientError", "ConfigurationError").replace('jobs.note.delay("outside")', "pass")
        output = shop.shell(calls, settings=sqlite, OUTBOX_MONGO_URL=f"mongodb://127.0.0.1:{port}")
    assert "raised; orders: 1" in output
    assert "--replSet" in output
