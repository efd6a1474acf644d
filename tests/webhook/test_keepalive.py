"""A connection is used again only where a new one would lead to the same place, and its loss costs no attempt."""

import os
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import httpcore
import pytest

from outbox_core.common.background import in_background
from outbox_core.errors import DefinitiveError, RetryLater
from outbox_core.webhook import keepalive, sending
from outbox_core.webhook.connections import Proxy, ssl_context
from outbox_core.webhook.sending import NotDeliveredError, Target, send
from tests.waiting import wait_until
from tests.webhook.gateway import Gateway
from tests.webhook.servers import QuietHandler, Server

pytestmark = pytest.mark.promise("E72")

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nSet-Cookie: session=1\r\n\r\nok"
HANG_UP = b""
TIMED_OUT = b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"


class Request(NamedTuple):
    connection: socket.socket
    headers: dict
    body: bytes


class Receiver(QuietHandler):
    """It sends the next of `server.answers`, or else OK. An answer can be a function that returns the bytes."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):  # noqa: N802 - inherited name
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.requests.append(Request(self.connection, dict(self.headers), body))
        answer = self.server.answers.pop(0) if self.server.answers else OK
        self.wfile.write(answer() if callable(answer) else answer)
        self.close_connection = answer == HANG_UP


@pytest.fixture
def receiver(request, monkeypatch):
    """Its connections do not expire unless the test says so."""
    monkeypatch.setattr(keepalive, "MAX_IDLE_S", 600)
    monkeypatch.setattr(keepalive, "MAX_AGE_S", 600)
    monkeypatch.setattr(sending, "_BODY_WAIT_S", 10)
    monkeypatch.setattr(keepalive, "in_background", lambda *_: None)
    keepalive.idle_connections.swap(None)
    server = Server(Receiver)
    server.answers = []
    server.scheme = getattr(request, "param", "http")
    if server.scheme == "https":
        certificate, key = request.getfixturevalue("certified")
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        ssl_context.cache_clear()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        server.socket = context.wrap_socket(server.socket, server_side=True)
    with server.running():
        yield server
        close_idle()
    if server.scheme == "https":
        ssl_context.cache_clear()


@pytest.fixture(autouse=True)
def lookups(monkeypatch):
    """The host names that were resolved. Each leads to this machine."""
    names = []
    resolve = socket.getaddrinfo

    def to_loopback(host, *args, **options):
        names.append(host)
        return resolve("127.0.0.1", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", to_loopback)
    return names


@pytest.fixture
def gateway():
    with Server(Gateway).running() as server:
        server.faults = {}
        yield server
        close_idle()


def close_idle():
    for connection in keepalive.idle_connections.get()._expires_at:
        connection.pool.close()
    keepalive.idle_connections.swap(None)


def post(receiver, body=b"event", *, host="hooks.test", path="a", allow=("127.0.0.1",), total_s=30, **options):
    target = Target.of(f"{receiver.scheme}://{host}:{receiver.server_port}/{path}", allow)
    return send(target, {}, body, connect_s=30, total_s=total_s, **options).status


def proxy_of(gateway, *, checks_addresses=False):
    return Proxy(httpcore.URL(f"http://127.0.0.1:{gateway.server_port}"), [], checks_addresses)


def connections(receiver):
    """Return the number of each request's connection."""
    used = [request.connection for request in receiver.requests]
    return list(map(list(dict.fromkeys(used)).index, used))


def wait_until_closed(request):
    wait_until(lambda: request.connection.fileno() == -1)


@pytest.mark.long_variants
@pytest.mark.parametrize("receiver", ["http", "https"], indirect=True)
@pytest.mark.parametrize(
    "answer",
    [
        OK,
        b"HTTP/1.1 204 No Content\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
    ],
    ids=["length", "empty", "chunked"],
)
def test_deliveries_share_a_connection_and_nothing_else(receiver, answer):
    receiver.answers = [answer] * 3
    for _ in range(3):
        post(receiver)
    assert connections(receiver) == [0, 0, 0]
    assert receiver.requests[2].headers == receiver.requests[0].headers


@pytest.mark.parametrize(
    "other", [{"tenant": "bolt"}, {"path": "b"}, {"host": "other.test"}, {"allow": ["hooks.test"]}], ids=str
)
def test_another_tenant_url_or_allowlist_gets_its_own_connection(receiver, other):
    for options in ({}, other, {}, other):
        post(receiver, **options)
    assert connections(receiver) == [0, 1, 0, 1]


def test_an_open_connection_is_not_used_once_its_address_is_no_longer_allowed(receiver):
    post(receiver)
    with pytest.raises(DefinitiveError, match="not public"):
        post(receiver, allow=[])
    assert len(receiver.requests) == 1


@pytest.mark.long
@pytest.mark.parametrize("receiver", ["https"], indirect=True)
def test_a_connection_is_used_only_with_the_proxy_and_check_that_it_was_opened_with(receiver, gateway):
    for _ in range(2):
        post(receiver)
        post(receiver, proxy=proxy_of(gateway))
        post(receiver, proxy=proxy_of(gateway, checks_addresses=True))
    assert connections(receiver) == [0, 1, 2, 0, 1, 2]
    assert gateway.requests == ["127.0.0.1", "hooks.test"]


def test_a_connection_that_the_server_has_closed_is_replaced_before_the_request(receiver, lookups):
    post(receiver)
    receiver.requests[0].connection.shutdown(socket.SHUT_RDWR)
    wait_until_closed(receiver.requests[0])
    checks = []
    assert post(receiver, before_request=lambda: checks.append(1)) == 200
    assert (connections(receiver), checks, lookups.count("hooks.test")) == ([0, 1], [1], 2)


@pytest.mark.parametrize("closing", [HANG_UP, TIMED_OUT], ids=["silently", "408"])
def test_a_request_that_meets_a_closing_connection_is_repeated_at_the_same_address(receiver, lookups, closing):
    receiver.answers = [OK, closing]
    assert [post(receiver, b"first"), post(receiver, b"second")] == [200, 200]
    assert [request.body for request in receiver.requests] == [b"first", b"second", b"second"]
    assert (connections(receiver), lookups.count("hooks.test")) == ([0, 0, 1], 1)


def test_a_request_on_a_new_connection_is_never_repeated(receiver):
    receiver.answers = [OK, HANG_UP, HANG_UP, HANG_UP]
    post(receiver)
    for _ in range(2):
        with pytest.raises(NotDeliveredError):
            post(receiver)
    assert connections(receiver) == [0, 0, 1, 2]


@pytest.mark.promise("E71")
def test_a_request_is_not_repeated_if_its_endpoint_is_held_meanwhile(receiver):
    def require_open():
        if len(receiver.requests) == 2:
            raise RetryLater(60)

    receiver.answers = [OK, HANG_UP]
    post(receiver)
    with pytest.raises(RetryLater):
        post(receiver, before_request=require_open)
    assert len(receiver.requests) == 2


def test_a_delivery_has_its_own_deadline_and_is_not_repeated_after_it(receiver):
    gave_up = threading.Event()
    receiver.answers = [OK, lambda: gave_up.wait(30) and HANG_UP]
    post(receiver)
    with pytest.raises(NotDeliveredError, match="Timeout"):
        post(receiver, total_s=0.2)
    gave_up.set()
    assert (post(receiver), connections(receiver)) == (200, [0, 0, 1])


UNUSABLE = {
    "failure": b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n",
    "close": b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
    "unfinished": b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok",
    "large": b"HTTP/1.1 200 OK\r\nContent-Length: 65536\r\n\r\n" + bytes(65_536),
    "surplus": OK + b"\n",
    "doubled": OK + OK,
    "204 with a body": b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n",
}


@pytest.mark.parametrize("answer", UNUSABLE)
def test_no_rest_of_a_response_is_taken_for_the_next_one(receiver, monkeypatch, answer):
    monkeypatch.setattr(sending, "_BODY_WAIT_S", 0.05)
    receiver.answers = [UNUSABLE[answer], b"HTTP/1.1 400 No\r\nContent-Length: 0\r\n\r\n"]
    assert [post(receiver), post(receiver)] == [int(UNUSABLE[answer].split()[1]), 400]
    assert connections(receiver) == [0, 1]


def test_concurrent_deliveries_do_not_share_a_connection(receiver):
    post(receiver)
    together = threading.Barrier(3, timeout=30)

    def answer_together():
        together.wait()
        return OK

    receiver.answers = [answer_together] * 3
    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(lambda _: post(receiver), range(3))) == [200] * 3
    assert sorted(connections(receiver)) == [0, 0, 1, 2]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_process_leaves_its_parents_connection_alone(receiver):
    post(receiver)
    pid = os.fork()
    if not pid:
        try:
            post(receiver)
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    post(receiver)
    assert connections(receiver) == [0, 1, 0]


def test_the_longest_idle_connection_is_closed_if_there_are_too_many(receiver, monkeypatch):
    monkeypatch.setattr(keepalive, "MAX_IDLE", 2)
    for path in "abacab":
        post(receiver, path=path)
    assert connections(receiver) == [0, 1, 0, 2, 0, 3]
    wait_until_closed(receiver.requests[1])


def test_an_idle_connection_is_closed_without_another_delivery(receiver, monkeypatch):
    monkeypatch.setattr(keepalive, "in_background", in_background)
    monkeypatch.setattr(keepalive, "MAX_IDLE_S", 0.01)
    for _ in range(2):
        post(receiver)
        wait_until_closed(receiver.requests[-1])
    assert connections(receiver) == [0, 1]


def test_the_name_is_resolved_and_checked_again_when_a_connection_is_old(receiver, monkeypatch, lookups):
    post(receiver)
    monkeypatch.setattr(keepalive, "MAX_AGE_S", 0)
    post(receiver)
    post(receiver)
    assert (connections(receiver), lookups.count("hooks.test")) == ([0, 0, 1], 2)


def test_the_sender_uses_a_connection_for_one_tenant_and_loses_no_attempt_with_it(receiver, kit):
    receiver.answers = [OK, OK, HANG_UP]
    kit.outbox.subscribe(
        "*", "all", "webhook", vars={"url": f"http://127.0.0.1:{receiver.server_port}", "secret": "shop"}
    )
    for tenant in ("acme", "bolt", "acme"):
        kit.publish("paid", {}, tenant=tenant)
        kit.drain_and_run_all()
    assert connections(receiver) == [0, 1, 0, 2]
    assert receiver.requests[2].headers["webhook-id"] == receiver.requests[3].headers["webhook-id"]
    assert {(effect.delivered, effect.attempts) for effect in kit.effects()} == {(True, 0)}
