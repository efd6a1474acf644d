"""Messages between workers on a real broker."""

from queue import Queue

import pytest
import redis
from celery import Celery

from outbox_core.worker.celery.mailbox import BrokerMailbox
from tests.waiting import wait_until


@pytest.fixture
def client(redis_server):
    with redis.Redis.from_url(redis_server.url) as client:
        yield client


@pytest.fixture
def opened(redis_server, client, monkeypatch):
    monkeypatch.setattr("outbox_core.worker.celery.mailbox._RECONNECT_S", 0.01)
    monkeypatch.setattr("outbox_core.worker.celery.mailbox._CLOSE_S", 20)
    mailboxes = []

    def open_mailbox(worker_id, **options):
        app = Celery(broker=redis_server.url, set_as_current=False)
        app.conf.update(broker_transport_options=options, accept_content=["pickle"])
        mailbox, received = BrokerMailbox(app), Queue()
        mailboxes.append(mailbox)
        subscribed = client.pubsub_numpat()
        mailbox.open(worker_id, received.put)
        wait_until(lambda: client.pubsub_numpat() > subscribed, 20, "the subscription")
        return mailbox, received

    yield open_mailbox
    for mailbox in mailboxes:
        mailbox.close()
    assert not client.keys("*outbox.workers*")


@pytest.mark.parametrize("options", [{}, {"global_keyprefix": "shop:"}, {"fanout_patterns": False}])
def test_a_message_reaches_only_its_worker(opened, options):
    first, first_received = opened("*", **options)
    _, second_received = opened("second", **options)
    for worker_id in ("gone", "second", "*"):
        first.send(worker_id, worker_id.encode())
    assert second_received.get(timeout=20) == b"second"
    assert first_received.get(timeout=20) == b"*"


def test_messages_arrive_again_after_the_broker_has_lost_its_data_and_connections(opened, client):
    mailbox, received = opened("first")
    mailbox.send("first", b"before")
    assert received.get(timeout=20) == b"before"
    client.flushall()
    for kind in ("normal", "pubsub"):
        client.client_kill_filter(_type=kind, skipme=True)
    wait_until(lambda: mailbox.send("first", b"after") or not received.empty(), 20, "a message")
    assert received.get() == b"after"


def test_the_end_of_a_logged_failure_is_logged_once(opened, monkeypatch, caplog):
    def time_out_once(_mailbox, _connection):
        monkeypatch.setattr(BrokerMailbox, "_read", read)
        raise TimeoutError

    read = BrokerMailbox._read
    monkeypatch.setattr(BrokerMailbox, "_read", time_out_once)
    mailbox, received = opened("first")
    wait_until(lambda: mailbox.send("first", b"after") or received.qsize() > 1, 20, "two messages")
    assert caplog.text.count("cannot reach this one") == 1
    assert caplog.text.count("can reach this one through the broker again") == 1


def test_another_kind_of_broker_is_not_used():
    mailbox = BrokerMailbox(Celery(broker="memory://", set_as_current=False))
    mailbox.open("first", pytest.fail)
    mailbox.send("first", b"lost")
    assert not mailbox.is_open
    mailbox.close()
