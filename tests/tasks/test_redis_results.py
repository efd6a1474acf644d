"""The order of results that reach a Redis result backend late."""

import base64
import socket
import threading
from datetime import UTC, datetime, timedelta

import pytest
import redis

from outbox_core import InvalidInputError
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.tasks.redis_results import STORED_AT
from outbox_core.tasks.waits import NoAnswerError
from tests.waiting import wait_until

NOW = datetime(2030, 1, 1, tzinfo=UTC)
EARLIER = (NOW - timedelta(seconds=1)).isoformat()
LATER = (NOW + timedelta(seconds=1)).isoformat()


def write_late(backend, state):
    fields = (backend.get_key_for_task("one"), backend.encode({"status": state, "result": None}).encode())
    backend.write_late(*(base64.b64encode(field).decode() for field in fields), 60, state, NOW.isoformat())


def state_in(client):
    return client.get("celery-task-meta-one")


@pytest.mark.parametrize(
    ("present", "deferred", "expected"),
    [
        ({"status": "STARTED", STORED_AT: EARLIER}, "RETRY", "RETRY"),
        ({"status": "STARTED", STORED_AT: LATER}, "RETRY", "STARTED"),
        ({"status": "STARTED", STORED_AT: LATER}, "FAILURE", "STARTED"),
        ({"status": "FAILURE", "date_done": LATER}, "RETRY", "FAILURE"),
        ({"status": "FAILURE", "date_done": EARLIER}, "RETRY", "RETRY"),
        ({"status": "SUCCESS", "date_done": EARLIER}, "FAILURE", "SUCCESS"),
        ({"status": "REVOKED", "date_done": LATER}, "SUCCESS", "SUCCESS"),
        ({"status": "STARTED"}, "RETRY", "STARTED"),
        ({"status": "STARTED"}, "FAILURE", "FAILURE"),
    ],
)
def test_a_deferred_state_overwrites_only_an_earlier_one(deploy, present, deferred, expected):
    backend = deploy().app.backend
    backend.client.set(backend.get_key_for_task("one"), backend.encode({"result": None, **present}))
    write_late(backend, deferred)
    assert backend.decode(state_in(backend.client))["status"] == expected


@pytest.mark.long
def test_a_write_that_has_timed_out_does_not_overwrite_a_later_one(deploy):
    shop = deploy()
    release = threading.Event()
    delivered = threading.Event()

    def forward(listener):
        """Hold the transaction until `release` is set."""
        with listener.accept()[0] as client, socket.create_connection(("127.0.0.1", shop.redis.port)) as server:
            server.settimeout(2)
            while b"MULTI" not in (data := client.recv(65536)):
                server.sendall(data)
                client.sendall(server.recv(65536))
            release.wait(30)
            server.sendall(data)
            server.recv(65536)
            delivered.set()

    with socket.create_server(("127.0.0.1", 0)) as listener, redis.Redis.from_url(shop.redis.url) as client:
        threading.Thread(target=forward, args=[listener], daemon=True).start()
        shop.app.backend.connparams["port"] = listener.getsockname()[1]
        with pytest.raises(NoAnswerError):
            write_late(shop.app.backend, "RETRY")
        client.set("celery-task-meta-one", "later")
        release.set()
        wait_until(delivered.is_set, 10, "the held write arrives")
        assert state_in(client) == b"later"


def test_tenants_with_one_id_do_not_read_each_others_result(deploy):
    shop = deploy()
    shop.worker()
    assert shop.add.apply_async((1, 2), task_id="sum", tenant="acme").get(timeout=30) == 3
    with assigned(current_tenant, "initech"):
        assert isinstance(shop.app.AsyncResult("sum").result, InvalidInputError)
    with pytest.raises(InvalidInputError, match="put the tenant in the id"):
        shop.add.apply_async((3, 4), task_id="sum", tenant="globex").get(timeout=30)
    assert shop.add.apply_async((3, 4), task_id="globex-sum", tenant="globex").get(timeout=30) == 7
    assert shop.add.apply_async((1, 2), task_id="total").get(timeout=30) == 3
    with pytest.raises(InvalidInputError, match="put the tenant in the id"):
        shop.add.apply_async((3, 4), task_id="total", tenant="acme").get(timeout=30)
