"""A signal does not overtake those that an enclosing `batch` block has buffered."""

import threading
from contextlib import nullcontext
from contextvars import copy_context

import pytest

from outbox_core.tasks import api
from tests.tasks.signals.signal_rows import Table

pytestmark = pytest.mark.promise("T13")


@pytest.fixture
def read():
    return []


@pytest.fixture
def send(timed, read):
    def entity(task, _key):
        while signal := task.step.receive("next", ["add"], timeout="1h"):
            task.step.run("note", read.append, signal.value)

    task = timed.flow(entity, unique_key=lambda key: key, unique_until="finished")

    def send(*values, key="ann"):
        for value in values:
            timed.app.outbox.signal(task.s(key), "add", value)

    send.task = task
    return send


@pytest.mark.parametrize("has_own_batch", [False, True])
def test_a_signal_from_a_step_follows_the_buffered_ones(timed, kit, send, read, has_own_batch):
    outbox = timed.app.outbox

    def in_step():
        with outbox.batch() if has_own_batch else nullcontext():
            send(3)

    def sender(task):
        with outbox.batch():
            send(0, 1, 2)
            task.step.run("send", in_step)

    timed.flow(sender).delay()
    kit.run_for("1s")
    assert read == [0, 1, 2, 3]


def test_a_signal_outside_transactions_follows_the_buffered_ones(timed, kit, send, read):
    with timed.app.outbox.batch():
        send(0, 1, 2)
        with timed.app.outbox.outside_transaction():
            send(3)
    kit.run_for("1s")
    assert read == [0, 1, 2, 3]


def test_a_signal_follows_those_that_another_thread_is_storing(timed, kit, send, read, monkeypatch):
    store = api.store_batched_signals
    is_storing, may_store = threading.Event(), threading.Event()

    def slowly(*args):
        monkeypatch.setattr(api, "store_batched_signals", store)
        is_storing.set()
        may_store.wait(0.3)
        store(*args)

    with timed.app.outbox.batch():
        send(0, 1)
        monkeypatch.setattr(api, "store_batched_signals", slowly)
        other = threading.Thread(target=copy_context().run, args=(send, "bob"), kwargs={"key": "bob"})
        other.start()
        assert is_storing.wait(10)
        send(2)
    may_store.set()
    other.join()
    kit.run_for("1s")
    assert [value for value in read if value != "bob"] == [0, 1, 2]


@pytest.mark.parametrize("is_by_id", [False, True])
def test_a_signal_in_a_sql_transaction_follows_the_buffered_ones(timed, kit, send, read, is_by_id):
    outbox, table = timed.app.outbox, Table(kit, lambda: None)
    whom = send.task.delay("ann").id if is_by_id else send.task.s("ann")
    with table.installed():
        with outbox.batch():
            for value in range(3):
                outbox.signal(whom, "add", value)
            with table.transaction() as session:
                outbox.signal(whom, "add", 3, session=session)
            table.relay()
        kit.run_for("1s")
    assert read == [0, 1, 2, 3]


def test_a_signal_follows_those_of_an_outer_batch_in_its_transaction(timed, kit, send, read):
    outbox = timed.app.outbox

    def body(_transaction):
        with outbox.batch():
            send(0, 1, 2)
            with outbox.batch():
                send(3, 4)
            send(5)

    outbox.run_in_transaction("default", body)
    kit.run_for("1s")
    assert read == list(range(6))
