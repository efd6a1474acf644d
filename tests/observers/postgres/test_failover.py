"""A primary that turns read-only and keeps its connections open."""

from contextlib import ExitStack
from datetime import timedelta

import psycopg
import pytest

from outbox_core import TransientError
from outbox_core.observers.postgres import notifications
from tests.observers.postgres.deployment import Deployment, postgres_server
from tests.observers.postgres.observing import LISTENERS, catch_up, consumer
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("L24")


@pytest.fixture(scope="module")
def second_server():
    with postgres_server() as started:
        yield started


@pytest.fixture
def old(second_server):
    with ExitStack() as stack:
        deployment = Deployment(second_server, stack)
        yield deployment
        set_read_only(deployment, "off")


def set_read_only(deployment, value="on"):
    deployment.sql(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
    deployment.sql("SELECT pg_reload_conf()")

    def applied():
        with psycopg.connect(deployment.url) as connection:
            return connection.info.parameter_status("default_transaction_read_only") == value

    wait_until(applied)


def on_both(old, new, options=""):
    hosts = f"127.0.0.1:{old.server.port},127.0.0.1:{new.server.port}"
    return new.open(postgres_url=f"postgresql://app@{hosts}/postgres{options}")


@pytest.mark.parametrize("options", ["", "?target_session_attrs=read-write", "?target_session_attrs=primary"])
def test_an_idle_consumer_moves_to_the_new_primary(old, pg, options):
    one = consumer(on_both(old, pg, options))
    catch_up(one)
    catch_up(consumer(pg.outbox))
    set_read_only(old)
    pg.delete(1)
    assert [one.poll_once().poll for _ in range(2)] == ["idle", "observed"]
    assert (old.seen(), pg.seen()) == ([], [1])


def test_one_failed_write_replaces_every_pooled_connection(old, pg):
    store = on_both(old, pg).postgres
    with store.database.connection(), store.database.connection(), store.database.connection():
        pass
    set_read_only(old)
    with pytest.raises(TransientError, match="read-only"):
        store.maintenance.tick_due("prune", timedelta(hours=1))
    assert store.maintenance.tick_due("prune", timedelta(hours=1))
    assert pg.sql("SELECT name FROM outbox.ticks") == ["prune"]


def test_reads_work_while_no_host_is_writable_and_do_not_delay_the_move(old, pg):
    store = on_both(old, pg).postgres
    set_read_only(old)
    try:
        set_read_only(pg)
        assert store.pauses() == []
    finally:
        set_read_only(pg, "off")
    assert store.maintenance.tick_due("prune", timedelta(hours=1))


def test_an_observers_write_to_the_former_primary_is_transient(old):
    transactions = old.outbox.lifecycle.tenant("acme").transactions
    transactions("SELECT")
    set_read_only(old)
    with pytest.raises(TransientError, match="read-only"), transactions.begin() as transaction:
        transaction.session.execute("INSERT INTO seen (sequence) VALUES (1)")


def test_the_listener_moves_to_the_new_primary(old, pg, monkeypatch):
    monkeypatch.setattr(notifications, "_LISTENER_CHECK_S", 0)
    monkeypatch.setattr(notifications, "_RECONNECT_S", 0.05)
    woken = []
    pg.stack.callback(on_both(old, pg).postgres.watch_tenants(woken.append))
    wait_until(lambda: woken == [None])
    set_read_only(old)
    wait_until(lambda: woken == [None, None])
    pg.delete(1)
    wait_until(lambda: "acme" in woken)
    wait_until(lambda: not old.sql(f"SELECT 1 {LISTENERS}"))
