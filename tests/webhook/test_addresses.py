"""A delivery tries its host's other addresses, but only until it has begun to send its request."""

import socket
import ssl
import threading

import httpcore
import pytest

from outbox_core.webhook.connections import Proxy, ssl_context
from outbox_core.webhook.sending import NotDeliveredError, Target, send
from tests.webhook.gateway import FIRST, SECOND, TUNNEL, Gateway
from tests.webhook.servers import QuietHandler, Server

pytestmark = pytest.mark.promise("E72")

CONNECT_S = 0.2


class Receiver(QuietHandler):
    def do_POST(self):  # noqa: N802 - inherited name
        self.server.requests.append(self.rfile.read(int(self.headers["content-length"])))
        self.server.closing.wait(self.server.delay_s)
        self.answer(204)


def stay_silent(client):
    while client.recv(4096):
        pass


def answer(text, then=lambda _: None):
    def fault(client):
        client.sendall(text)
        then(client)

    return fault


def be_slow(_client):
    return not threading.Event().wait(3 * CONNECT_S)


@pytest.fixture(autouse=True)
def two_addresses(monkeypatch):
    resolve = socket.getaddrinfo

    def lookup(host, *args, **options):
        names = [FIRST, SECOND] if host == "hooks.test" else [host]
        return [one for name in names for one in resolve(name, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", lookup)


@pytest.fixture
def receiver(request, monkeypatch):
    server = Server(Receiver)
    server.delay_s = 0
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
    ssl_context.cache_clear()


@pytest.fixture
def gateway():
    with Server(Gateway).running() as server:
        yield server


def post(receiver, gateway=None, connect_s=CONNECT_S):
    target = Target.of(f"{receiver.scheme}://hooks.test:{receiver.server_port}/", ["hooks.test"])
    proxy = gateway and Proxy(httpcore.URL(f"http://127.0.0.1:{gateway.server_port}"), [], checks_addresses=False)
    return send(target, {}, b"event", connect_s=connect_s, total_s=10, proxy=proxy).status


FAULTS = {
    "silent": stay_silent,
    "closed": answer(b""),
    "partial": answer(b"HTTP/1.1 200", stay_silent),
    "invalid": answer(b"no route\r\n\r\n"),
    **{str(status): answer(b"HTTP/1.1 %d No\r\n\r\n" % status) for status in (502, 503, 504)},
}


@pytest.mark.long_variants
@pytest.mark.parametrize("receiver", ["http", "https"], indirect=True)
@pytest.mark.parametrize("fault", FAULTS)
def test_the_second_address_is_used_if_the_proxy_opens_no_tunnel_to_the_first(receiver, gateway, fault):
    gateway.faults = {FIRST: FAULTS[fault]}
    assert (post(receiver, gateway), receiver.requests) == (204, [b"event"])


@pytest.mark.long
@pytest.mark.parametrize("receiver", ["https"], indirect=True)
@pytest.mark.parametrize("fault", ["silent", "closed"])
def test_the_second_address_is_used_if_the_handshake_in_a_tunnel_fails(receiver, gateway, fault):
    gateway.faults = {FIRST: answer(TUNNEL, FAULTS[fault])}
    assert (post(receiver, gateway), receiver.requests) == (204, [b"event"])


@pytest.mark.parametrize("receiver", ["https"], indirect=True)
def test_the_second_address_is_used_if_a_direct_handshake_hangs(receiver):
    with socket.create_server((FIRST, receiver.server_port)):
        assert (post(receiver), receiver.requests) == (204, [b"event"])


@pytest.mark.parametrize(("first", "second"), [(be_slow, FAULTS["502"]), (FAULTS["502"], be_slow)])
def test_a_slow_address_is_used_if_no_other_works(receiver, gateway, first, second):
    gateway.faults = {FIRST: first, SECOND: second}
    assert (post(receiver, gateway), receiver.requests) == (204, [b"event"])


@pytest.mark.long_variants
@pytest.mark.parametrize("receiver", ["http", "https"], indirect=True)
def test_the_response_has_the_whole_time(receiver, gateway):
    gateway.faults = {SECOND: FAULTS["502"]}
    receiver.delay_s = 3 * CONNECT_S
    assert (post(receiver, gateway), receiver.requests) == (204, [b"event"])


def test_a_request_that_may_have_arrived_is_not_sent_to_another_address(receiver, gateway):
    gateway.faults = {FIRST: answer(TUNNEL, lambda client: client.recv(4096))}
    with pytest.raises(NotDeliveredError):
        post(receiver, gateway, connect_s=10)
    assert (gateway.requests, receiver.requests) == ([FIRST], [])


def test_if_no_address_works_the_error_is_that_of_the_first(receiver, gateway):
    gateway.faults = {FIRST: FAULTS["502"], SECOND: FAULTS["504"]}
    with pytest.raises(NotDeliveredError, match=f"502 to CONNECT {FIRST}"):
        post(receiver, gateway, connect_s=10)
