"""A relay that dies, freezes or loses MongoDB does not keep another from moving its rows."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from outbox_core import Outbox
from outbox_core.common.limits import RELAY_LEASE
from outbox_core.errors import ContentionError, TransientError, UnreachableError
from outbox_core.settings import Settings
from outbox_core.tasks.sql import relay
from outbox_core.tasks.sql.relay import Relay
from tests.cluster.proxy import Proxy, ProxyThread
from tests.tasks.sql.relaying import committed, left_open, listener, send
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T15")

LOCKS = "SELECT pid FROM pg_locks WHERE locktype = 'advisory'"


@pytest.fixture
def proxy(mongo_server):
    with ProxyThread() as thread, closing(Proxy(thread, lambda: urlsplit(mongo_server.url).port)) as opened:
        yield opened


def url_of(proxy):
    return f"mongodb://{proxy.address}/?directConnection=true"


@pytest.mark.parametrize("count", [1, pytest.param(20, marks=pytest.mark.long)])
def test_the_next_relay_aborts_the_transaction_of_a_dead_one(flows, connection, count):
    send(flows, connection, count)
    with left_open(flows) as dead:
        with committed(flows, connection):
            flows.value.apply_async((count,), ordering_key="k")
            result = listener(flows, 2).delay()
            flows.app.outbox.signal(result.id, "note", 0)
            flows.app.outbox.signal(result.id, "note", 1)
        flows.work()
        with pytest.raises(ContentionError):
            dead.commit()
    assert flows.ran("value") == list(range(count + 1))
    assert (flows.result(result), flows.unfinished()) == ([0, 1], {})


def test_the_transaction_of_a_relay_from_another_database_is_left_alone(flows, connection):
    send(flows, connection, 1)
    session = flows.app.outbox.tenant("default").transactions.relay_session()
    with left_open(flows, "another database") as other, session.begin("this database"):
        session.end_others("this database", 30)
        other.commit()


@pytest.mark.parametrize("damage", [7, [7, None, {"id": 7}, {"at": "never"}]])
def test_a_damaged_record_of_sessions_is_replaced(flows, connection, mongo_harness, damage):
    mongo_harness.put_raw("ticks", {"_id": "relay_sessions", "sessions": damage})
    send(flows, connection, 1)
    with left_open(flows):
        flows.work()
    assert flows.ran("value") == [0]


@pytest.mark.long
def test_a_relay_gives_up_its_lock_when_mongodb_goes_silent(flows, connection, admin, server, proxy, mongo_harness):
    settings = Settings(mongo_url=url_of(proxy), mongo_db=mongo_harness.database.name, postgres_url=server.url)
    with closing(Outbox.from_settings(settings)) as outbox, ThreadPoolExecutor() as threads:
        outbox.store.maintenance.now()
        cut_off = Relay(outbox.postgres.calls, outbox.store, outbox.runtime)
        send(flows, connection, 3)
        with proxy.hanging():
            moving = threads.submit(cut_off.move)
            wait_until(lambda: admin.execute(LOCKS).fetchall(), what="the lock")
            wait_until(flows.relay.move, 8, "the other relay, before OP_TIMEOUT")
        with pytest.raises(UnreachableError, match="MongoDB does not answer"):
            moving.result()
        with committed(flows, connection):
            flows.value.apply_async((3,), ordering_key="k")
        assert cut_off.move() == 1
    flows.work()
    assert (flows.ran("value"), flows.unfinished()) == ([0, 1, 2, 3], {})


def test_a_relay_that_has_lost_its_lock_commits_nothing(flows, connection, admin, monkeypatch):
    send(flows, connection, 2)
    write = relay._write

    def write_and_lose_the_lock(*args):
        added = write(*args)
        admin.execute(f"SELECT pg_terminate_backend(pid, 5000) FROM ({LOCKS}) holders")
        assert joining.wait(30)
        return added

    joining = threading.Event()
    join = relay.Hold.join
    monkeypatch.setattr(relay, "_write", write_and_lose_the_lock)
    monkeypatch.setattr(relay.Hold, "join", lambda hold: (joining.set(), join(hold)))
    with pytest.raises(TransientError, match="PostgreSQL"):
        flows.relay.move()
    assert flows.unfinished() == {}
    assert flows.app.outbox.postgres.calls.backlog().rows == 2


@pytest.mark.long
def test_a_frozen_relay_loses_its_lock_and_a_slow_one_does_not(flows, connection, monkeypatch):
    lease_s = RELAY_LEASE.total_seconds()
    send(flows, connection, 1)
    with pytest.raises(TransientError, match="PostgreSQL"), flows.app.outbox.postgres.calls.taken(1):
        wait_until(flows.relay.move, 3 * lease_s, "the other relay")
    send(flows, connection, 1)
    monkeypatch.setattr(relay, "_revoke_late", lambda *_: time.sleep(lease_s + 1))
    assert flows.relay.move() == 1
    assert flows.app.outbox.postgres.calls.backlog().rows == 0


@pytest.mark.long
def test_a_worker_that_has_lost_mongodb_does_not_take_the_lock(deploy, connection, admin, proxy):
    shop = deploy()
    shop.app.outbox.ensure_schema()
    shop.worker(OUTBOX_MONGO_URL=url_of(proxy))
    with connection.transaction():
        first = shop.add.apply_async((1, 1), session=connection)
    assert first.get(30) == 2
    with proxy.hanging():
        time.sleep(4)  # Its next poll is then overdue.
        with connection.transaction():
            second = shop.add.apply_async((2, 2), session=connection)
        for _ in range(60):
            assert not admin.execute(LOCKS).fetchall()
            time.sleep(0.05)
    assert second.get(30) == 4
