"""A call in a SQL transaction needs neither MongoDB nor the broker."""

import socket
import time

import pytest
from celery import chain, chord, group

from tests.tasks.sql.sessions import sender, stored

pytestmark = pytest.mark.long


@pytest.mark.parametrize("has_backend", [False, True])
@pytest.mark.parametrize("has_mongo", [False, True])
@pytest.mark.alone
def test_calls_do_not_wait_for_servers_that_are_down(server, connection, has_mongo, has_backend):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        redis = f"redis://{address}"
        settings = {"mongo_url": f"mongodb://{address}"} if has_mongo else {}
        with sender(server.url, broker=redis, backend=redis if has_backend else None, **settings) as add:
            sends = {
                "call": lambda: add.delay(1),
                "chain": lambda: chain(add.s(2), add.s()).delay(),
                "group": lambda: group(add.s(3), add.s(4)).delay(),
                "signal": lambda: add.app.outbox.signal("some-task", "go", 5),
                "chord": lambda: chord([add.s(6), add.s(7)], add.s()).delay(),
            }
            took = {}
            with add.app.outbox.using(connection):
                for name, send in sends.items():
                    if name == "chord":
                        assert stored(connection) == [1, 2, 3, 4, 5]
                    started = time.monotonic()
                    send()
                    took[name] = time.monotonic() - started
            assert connection.execute("SELECT count(*) FROM outbox.calls").fetchone() == (6,)
            assert max(took.values()) < 0.9, took


def test_a_group_is_subscribed_to_when_it_is_awaited(deploy, connection):
    shop = deploy()
    shop.worker()
    add = shop.add
    with connection.transaction(), shop.app.outbox.using(connection):
        flat = group(add.s(1, 1), add.s(2, 2)).delay()
        nested = group(add.s(1, 2), add.s(1, 1) | group(add.s(2), add.s(3))).delay()
    assert flat.get(15) == [2, 4]
    assert nested.get(15) == [3, [4, 5]]
