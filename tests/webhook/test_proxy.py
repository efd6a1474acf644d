"""Deliveries through an egress proxy, and who checks their addresses."""

import socket
import ssl
import threading

import httpcore
import pytest

from outbox_core.errors import ConfigurationError
from outbox_core.settings import load_settings
from outbox_core.webhook.connections import Proxy, ssl_context
from outbox_core.webhook.sending import NotDeliveredError, Target, send
from tests.webhook.servers import PROXY_LOGIN, Endpoints

pytestmark = pytest.mark.promise("E72")

both_checks = pytest.mark.parametrize("check", ["worker", "proxy"])


@pytest.fixture
def lookups(monkeypatch):
    """The names that were resolved. Each leads to this machine."""
    names = []
    resolve = socket.getaddrinfo

    def to_loopback(host, *args, **options):
        names.append(host)
        return resolve("127.0.0.1", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", to_loopback)
    return names


@pytest.fixture
def deliver(kit, proxy, monkeypatch, lookups):  # noqa: ARG001 - it keeps every lookup on this machine
    def run(given, check, proxy_url=proxy.url):
        monkeypatch.setenv("OUTBOX_WEBHOOK_PROXY", proxy_url)
        monkeypatch.setenv("OUTBOX_WEBHOOK_ADDRESS_CHECK", check)
        kit.subscribe("shop", "webhook", vars=given)
        kit.publish("paid", {"number": 1})
        kit.drain_and_run_all()
        return kit.effect()

    return run


def test_by_default_the_proxy_is_given_the_address_that_the_worker_has_checked(deliver, endpoints, proxy):
    assert load_settings().webhook_address_check == "worker"
    assert deliver(endpoints.vars("shop", "http://hooks.test"), "worker").delivered
    assert proxy.requests == [f"CONNECT 127.0.0.1:{endpoints.server_port}"]
    (request,) = endpoints.requests
    assert request.headers["host"] == f"hooks.test:{endpoints.server_port}"
    assert "proxy-authorization" not in request.headers


def test_a_proxy_that_checks_addresses_is_given_the_name(deliver, endpoints, proxy, lookups):
    assert deliver(endpoints.vars("shop", "http://hooks.test"), "proxy").delivered
    assert proxy.requests == [f"POST http://hooks.test:{endpoints.server_port}/shop"]
    assert "hooks.test" not in lookups


@pytest.mark.parametrize(("scheme", "line"), [("http", "POST http://[::1]:{}/shop"), ("https", "CONNECT [::1]:{}")])
def test_a_proxy_is_given_an_ipv6_address_in_brackets(deliver, endpoints, proxy, scheme, line):
    without_login = proxy.url.replace(f"{PROXY_LOGIN}@", "")
    assert "407" in deliver(endpoints.vars("shop", f"{scheme}://[::1]"), "proxy", without_login).error
    assert proxy.requests == [line.format(endpoints.server_port)]


@pytest.mark.parametrize(("check", "host"), [("worker", "hooks.test"), ("worker", "127.0.0.1"), ("proxy", "127.0.0.1")])
def test_a_private_address_is_refused_before_the_proxy_is_asked(deliver, endpoints, proxy, monkeypatch, check, host):
    monkeypatch.setenv("OUTBOX_WEBHOOK_ALLOW_PRIVATE", "off")
    effect = deliver(endpoints.vars("shop", f"http://{host}"), check)
    assert (effect.dead, proxy.requests) == (True, [])
    assert "not public" in effect.error


@both_checks
def test_a_refusal_by_the_proxy_is_retried_and_never_bypassed(deliver, endpoints, proxy, check):
    effect = deliver(endpoints.vars("shop"), check, proxy.url.replace(PROXY_LOGIN, "ann:mistyped-password"))
    assert (effect.waits, endpoints.requests) == (True, [])
    assert "407" in effect.error
    assert "mistyped" not in effect.error


@pytest.mark.long
@both_checks
@pytest.mark.parametrize(("host", "is_valid"), [("hooks.test", True), ("other.test", False)])
def test_tls_verifies_the_endpoints_name_through_the_proxy(deliver, request, monkeypatch, check, host, is_valid):
    certificate, key = request.getfixturevalue("certified")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    ssl_context.cache_clear()
    request.addfinalizer(ssl_context.cache_clear)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    endpoints = Endpoints()
    endpoints.socket = context.wrap_socket(endpoints.socket, server_side=True)
    with endpoints.running():
        effect = deliver(endpoints.vars("shop", f"https://{host}"), check)
    assert (effect.delivered, "CERTIFICATE_VERIFY_FAILED" in effect.error) == (is_valid, not is_valid)


@pytest.mark.parametrize(
    "url", ["proxy:3128", "socks5://ann:hidden@proxy", "http://ann:hidden@proxy:x", "http://p/hidden"]
)
def test_an_invalid_proxy_is_refused_without_being_repeated(monkeypatch, url):
    monkeypatch.setenv("OUTBOX_WEBHOOK_PROXY", url)
    with pytest.raises(ConfigurationError, match=r"OUTBOX_WEBHOOK_PROXY.*http or https URL") as raised:
        load_settings()
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("proxy_url", [None, "http://proxy.test:1"], ids=["endpoint", "proxy"])
def test_name_resolution_ends_at_the_deadline(monkeypatch, proxy_url):
    ended = threading.Event()

    def never_resolve(*_args, **_options):
        ended.wait(30)
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", never_resolve)
    proxy = proxy_url and Proxy(httpcore.URL(proxy_url), [], checks_addresses=True)
    with pytest.raises(NotDeliveredError, match="name resolution took more than"):
        send(Target.of("https://hooks.test", []), {}, b"", connect_s=0.2, total_s=0.2, proxy=proxy)
    ended.set()


@pytest.mark.parametrize("is_proxy", [False, True], ids=["tls", "connect"])
def test_a_handshake_with_a_silent_server_ends_at_the_deadline(is_proxy):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        proxy = Proxy(httpcore.URL(f"http://{address}"), [], checks_addresses=False) if is_proxy else None
        with pytest.raises(NotDeliveredError, match="Timeout"):
            send(Target.of(f"https://{address}", ["127.0.0.1"]), {}, b"", connect_s=0.2, total_s=0.2, proxy=proxy)
