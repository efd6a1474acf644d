"""Without OUTBOX_MONGO_URL. The default is replaced by a port of the test's own."""

import socket

import pytest
from celery import Celery

from outbox_core import DurableTask, Outbox, install
from outbox_core.common.system import retry_transient
from outbox_core.engine.mongo import client
from outbox_core.errors import NoDefaultServerError, UnreachableError


@pytest.fixture
def port(monkeypatch):
    """The default address, where nothing listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        monkeypatch.setattr("outbox_core.settings.DEFAULT_MONGO_URL", f"mongodb://{address(reserved)}/")
        monkeypatch.setattr(client, "_answered", set())
        monkeypatch.setattr(client, "_DEFAULT_WAIT_S", 0.1)
        yield reserved


def address(port):
    return f"127.0.0.1:{port.getsockname()[1]}"


def send():
    pass


@pytest.mark.parametrize("entry", ["call", "append", "transaction", "schema", "read"])
def test_each_entry_point_fails_after_one_try_and_names_the_variable(entry, port, monkeypatch):
    tries = []
    require_listener = client._require_listener
    monkeypatch.setattr(client, "_require_listener", lambda at: (tries.append(at), require_listener(at)))
    app = Celery("shop", broker="memory://", task_cls=DurableTask, set_as_current=False)
    outbox = install(app)
    entries = {
        "call": app.task(name="send", shared=False)(send).delay,
        "append": lambda: outbox.append("acme", type="order"),
        "transaction": lambda: outbox.run_in_transaction("acme", lambda transaction: transaction.append(type="order")),
        "schema": outbox.ensure_schema,
        "read": lambda: outbox.consumers("acme").all(),
    }
    with pytest.raises(NoDefaultServerError, match=f"OUTBOX_MONGO_URL is not set.*{address(port)}"):
        entries[entry]()
    outbox.close()
    assert len(tries) == 1


@pytest.mark.usefixtures("port")
def test_a_server_at_the_default_address_is_used(mongo_server, monkeypatch):
    monkeypatch.setattr("outbox_core.settings.DEFAULT_MONGO_URL", mongo_server.url)
    outbox = Outbox.from_settings()
    assert client.server_now(outbox.store.database)
    outbox.close()


def test_an_outage_of_a_default_server_that_has_answered_is_an_ordinary_one(port, monkeypatch):
    monkeypatch.setenv("OUTBOX_OP_TIMEOUT", "100ms")
    outbox = Outbox.from_settings()
    with pytest.raises(NoDefaultServerError):
        outbox.pending_schema()
    port.listen()
    with pytest.raises(UnreachableError, match=f"{address(port)}.*check OUTBOX_MONGO_URL"):
        outbox.pending_schema()
    port.close()
    with pytest.raises(UnreachableError, match="check OUTBOX_MONGO_URL"):
        outbox.pending_schema()
    outbox.close()


def test_an_explicit_url_is_retried_and_named_without_credentials(port, monkeypatch):
    monkeypatch.setenv("OUTBOX_MONGO_URL", f"mongodb://ada:hunter2@{address(port)}/")
    monkeypatch.setenv("OUTBOX_OP_TIMEOUT", "100ms")
    outbox = Outbox.from_settings()
    with pytest.raises(UnreachableError, match=f"{address(port)}.*check OUTBOX_MONGO_URL") as raised:
        outbox.pending_schema()
    outbox.close()
    assert "ada" not in str(raised.value)
    assert "hunter2" not in str(raised.value)
    errors = [raised.value]

    def fail_once():
        if errors:
            raise errors.pop()
        return "stored"

    assert retry_transient(client._clock, float("inf"), fail_once) == "stored"
