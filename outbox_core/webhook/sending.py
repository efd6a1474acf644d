"""Send one POST to a public or allowed address, and map the response to an effect's outcome.

Time and reads are limited, and redirects are not followed. To prevent DNS rebinding, the host is resolved once
and the connection uses the validated IP address. The Host header and TLS verification still use the host name.
A connection is used again only for the tenant, URL, allowlist and proxy with which it was opened.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

import httpcore
import httpx
from standardwebhooks import Webhook

from outbox_core.common.limits import http_date
from outbox_core.errors import DefinitiveError, OutboxError, RetryLater
from outbox_core.events.subscription_checks import SECRET_PREFIX
from outbox_core.subscriptions.endpoints import EndpointGoneError
from outbox_core.webhook.connections import Proxy, TimedBackend, TunnelBackend, resolved_by, ssl_context
from outbox_core.webhook.keepalive import Connection, idle_connections

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from datetime import datetime

    from pydantic import SecretStr

MIN_RETRY_AFTER = timedelta(seconds=1)
MAX_RETRY_AFTER = timedelta(hours=1)
"""Retry-After is clamped to this range."""

DEFAULT_PAUSE = timedelta(seconds=5)
"""The hold after a 429 that names no time in the future."""

_RETRYABLE = {
    HTTPStatus.NOT_FOUND,
    HTTPStatus.PROXY_AUTHENTICATION_REQUIRED,
    HTTPStatus.REQUEST_TIMEOUT,
    HTTPStatus.TOO_EARLY,
    HTTPStatus.TOO_MANY_REQUESTS,
}
_RETRY_AFTER_STATUSES = {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE}
_SECONDS = re.compile(r"\d+", re.ASCII)
_MAX_DIGITS = 9


_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
_Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_BLOCKED_NETWORKS = (
    ipaddress.ip_network("192.0.0.0/24"),  # IETF protocol assignments, also used for cloud metadata.
    ipaddress.ip_network("168.63.129.16/32"),  # Azure platform services, on a public address.
    ipaddress.ip_network("64:ff9b:1::/48"),  # Local-use NAT64, which can map to any address.
)
_NAT64 = ipaddress.ip_network("64:ff9b::/96")

MAX_READ_BYTES = 64 * 1024
MAX_URL_CHARS = 2_000
_EXCERPT_CHARS = 200
_LAST_PORT = 65_535
_PORTS = {"http": 80, "https": 443}
_MIN_SHARE_S = 2.0
"""The time that an address has to connect, however many addresses its host has."""
_BODY_WAIT_S = 0.005
"""How long the body of a successful response may take. After that, its connection is closed instead of kept."""

_TRANSPORT_ERRORS = (httpcore.TimeoutException, httpcore.NetworkError, httpcore.ProtocolError, httpcore.ProxyError)


class NotDeliveredError(OutboxError):
    """A delivery attempt failed and can be retried."""


@dataclass(frozen=True, slots=True)
class Response:
    """A response from `origin`, with lower-case header names and an excerpt of the body."""

    origin: str
    status: int
    headers: Mapping[str, str]
    excerpt: str


def raise_for_status(response: Response, now: datetime) -> None:
    """Raise RetryLater, NotDeliveredError or DefinitiveError unless the status is 2xx."""
    status = response.status
    if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        return
    message = f"{response.origin} answered {status}" + (f": {response.excerpt}" if response.excerpt else "")
    if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
        raise DefinitiveError(f"{message}; redirects are not followed: use the final URL in the subscription")
    if status == HTTPStatus.GONE:
        raise EndpointGoneError(message, response.origin)
    if status in _RETRY_AFTER_STATUSES and (delay := retry_after(response.headers, now)) is not None:
        raise RetryLater(delay, message)
    if HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in _RETRYABLE:
        raise DefinitiveError(message)
    raise NotDeliveredError(message)


def requested_pause(response: Response, now: datetime) -> timedelta | None:
    """Return for how long a response asks that its endpoint gets no deliveries."""
    if response.status not in _RETRY_AFTER_STATUSES:
        return None
    if response.status == HTTPStatus.TOO_MANY_REQUESTS and not _named_delay(response.headers, now):
        return DEFAULT_PAUSE
    return retry_after(response.headers, now)


def retry_after(headers: Mapping[str, str], now: datetime) -> timedelta | None:
    """Return the Retry-After delay, clamped to its range, or None if it is missing or invalid."""
    delay = _named_delay(headers, now)
    return None if delay is None else max(MIN_RETRY_AFTER, min(delay, MAX_RETRY_AFTER))


def _named_delay(headers: Mapping[str, str], now: datetime) -> timedelta | None:
    """Return the delay that Retry-After names, which is zero for a past date.

    A date is compared with the response's Date header, if present, to allow for clock skew.
    """
    text = headers.get("retry-after", "").strip()
    if _SECONDS.fullmatch(text):
        return MAX_RETRY_AFTER if len(text) > _MAX_DIGITS else timedelta(seconds=int(text))
    until = http_date(text)
    if until is None:
        return None
    return max(timedelta(0), until - (http_date(headers.get("date", "")) or now))


@dataclass(frozen=True, slots=True)
class Allowed:
    """The allowlist of non-public hosts and networks."""

    hosts: frozenset[str]
    networks: tuple[_Network, ...]

    @classmethod
    def of(cls, names: Iterable[str]) -> Allowed:
        """Split the setting into networks and host names."""
        hosts: set[str] = set()
        networks: list[_Network] = []
        for name in names:
            try:
                networks.append(ipaddress.ip_network(name, strict=False))
            except ValueError:
                hosts.add(name.casefold())
        return cls(frozenset(hosts), tuple(networks))

    def permits(self, host: str, address: str) -> bool:
        """Return whether connecting to this host at this IP address is allowed."""
        if host.casefold() in self.hosts:
            return True
        ip = ipaddress.ip_address(address)
        return all(
            _is_public(destination)
            or any(destination.version == network.version and destination in network for network in self.networks)
            for destination in _destinations(ip)
        )


def addresses_of(host: str, port: int, allowed: Allowed) -> list[str]:
    """Resolve a host once and return its permitted IP addresses.

    Raises NotDeliveredError if resolution fails, or DefinitiveError if no address is permitted.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise NotDeliveredError(f"{host} does not resolve: {error}") from None
    addresses = list(dict.fromkeys(str(info[4][0]) for info in found))
    permitted = [address for address in addresses if allowed.permits(host, address)]
    if not permitted:
        raise DefinitiveError(
            f"{host} is at {', '.join(addresses[:3])}, which is not public; to allow it, add the host or network to "
            "OUTBOX_WEBHOOK_ALLOW_PRIVATE"
        )
    return permitted


def _is_public(ip: _Address) -> bool:
    return (
        ip.is_global
        and not ip.is_multicast
        and not any(ip.version == network.version and ip in network for network in _BLOCKED_NETWORKS)
    )


def _destinations(ip: _Address) -> list[_Address]:
    """Return the addresses a packet may reach, including IPv4 addresses embedded in an IPv6 address."""
    if isinstance(ip, ipaddress.IPv4Address):
        return [ip]
    if ip.ipv4_mapped is not None:
        return [ip.ipv4_mapped]
    if ip in _NAT64:
        return [ipaddress.IPv4Address(int(ip) & 0xFFFFFFFF)]
    embedded = [ip.sixtofour] if ip.sixtofour is not None else list(ip.teredo or ())
    return [ip, *embedded]


def webhook_id(effect_id: str) -> str:
    """Return the effect id with `.` replaced by `~`.

    `.` separates the signed fields but may occur in caller-chosen ids. Ids never contain `~`, so the result is unique.
    `|` is valid in a header and is kept.
    """
    return effect_id.replace(".", "~")


def signed_headers(effect_id: str, at: datetime, body: str, secrets: Iterable[SecretStr]) -> dict[str, str]:
    """Return webhook-id, webhook-timestamp and webhook-signature: one signature for each secret, joined by spaces.

    `at` is aware UTC. During rotation both secrets sign, and the receiver accepts either signature.
    """
    message_id = webhook_id(effect_id)
    signatures = [Webhook(secret.get_secret_value()).sign(message_id, at, body) for secret in secrets]
    return {
        "webhook-id": message_id,
        "webhook-timestamp": str(int(at.timestamp())),
        "webhook-signature": " ".join(signatures),
    }


@dataclass(frozen=True, slots=True)
class Target:
    """A webhook destination. Errors show only `origin`, because the path or query may contain a token."""

    scheme: str
    host: str
    port: int
    target: bytes
    origin: str
    allowed: Allowed

    @classmethod
    def of(cls, url: str, allow_private: Iterable[str]) -> Target:
        """Parse a URL. Raises DefinitiveError if it is invalid, without echoing it."""
        try:
            parsed = httpx.URL(url)
        except (httpx.InvalidURL, UnicodeError):
            raise DefinitiveError("url is invalid; use for example https://example.com/hooks") from None
        if parsed.scheme not in _PORTS or not parsed.host or len(url) > MAX_URL_CHARS:
            raise DefinitiveError("url must be an http or https URL with a host, of up to 2,000 characters")
        if parsed.userinfo:
            raise DefinitiveError("url must not contain a user or password; keep secrets out of subscriptions")
        port = _PORTS[parsed.scheme] if parsed.port is None else parsed.port
        if not 0 < port <= _LAST_PORT:
            raise DefinitiveError("url has an invalid port; use 1 to 65535")
        host = parsed.raw_host.decode("ascii")
        shown = f"[{host}]" if ":" in host else host
        origin = f"{parsed.scheme}://{shown}" + ("" if parsed.port is None else f":{port}")
        return cls(parsed.scheme, host, port, parsed.raw_path, origin, Allowed.of(allow_private))


def send(  # noqa: PLR0913 - all but three are keywords
    target: Target,
    headers: Mapping[str, str],
    body: bytes,
    *,
    connect_s: float,
    total_s: float,
    proxy: Proxy | None = None,
    secrets: Iterable[SecretStr] = (),
    tenant: str = "",
    before_request: Callable[[], None] = lambda: None,
) -> Response:
    """Post and return the response, whatever its status. If the endpoint repeats `secrets`, they are hidden.

    A server can close an idle connection just as a request is sent on it. The request is then repeated once, on a new
    connection to the same address. `before_request` is called both times, and can raise to prevent the request.

    Raises NotDeliveredError if there is no response within `total_s` seconds (`connect_s` per connection), or
    DefinitiveError if the address is not allowed.
    """
    key = (tenant, target, proxy, ssl_context())  # Loading the context must not count as time that the endpoint takes.
    before_request()
    deadline = time.monotonic() + total_s
    try:
        connection = idle_connections.get().take(key)
        if connection is None:
            connection = _connection(key, target, proxy, connect_s)
        else:
            with contextlib.suppress(httpcore.NetworkError, httpcore.RemoteProtocolError):
                response = _post(connection, target, headers, body, deadline, secrets)
                if response.status != HTTPStatus.REQUEST_TIMEOUT:  # Some servers send it as they close.
                    return response
            before_request()
        return _post(connection, target, headers, body, deadline, secrets)
    except _TRANSPORT_ERRORS as error:
        detail = _without_secrets(" ".join(str(error).split()), secrets)[:_EXCERPT_CHARS]
        raise NotDeliveredError(f"{target.origin}: {type(error).__name__}{': ' + detail if detail else ''}") from None


def _connection(key: object, target: Target, proxy: Proxy | None, connect_s: float) -> Connection:
    """Return a connection that is not open yet. Raises DefinitiveError if a URL for the proxy has a private address."""
    timed = TimedBackend(connect_s, deadline=0.0)
    if proxy is not None and proxy.checks_addresses:
        with contextlib.suppress(ValueError):  # Only the proxy resolves a name.
            addresses_of(str(ipaddress.ip_address(target.host)), target.port, target.allowed)
        return Connection(key, proxy.pool(timed, scheme=target.scheme), target.scheme, timed)
    pool = httpcore.ConnectionPool(network_backend=_CheckedBackend(target, proxy, connect_s, timed))
    return Connection(key, pool, "http", timed)  # The backend starts TLS itself.


def _post(
    connection: Connection,
    target: Target,
    headers: Mapping[str, str],
    body: bytes,
    deadline: float,
    secrets: Iterable[SecretStr],
) -> Response:
    """Make one request. The connection is kept after a success, and is otherwise closed."""
    connection.timed.deadline = deadline
    url = httpcore.URL(scheme=connection.scheme, host=target.host, port=target.port, target=target.target)
    all_headers = [("host", urlsplit(target.origin).netloc), *headers.items()]  # httpcore omits IPv6's brackets.
    with contextlib.ExitStack() as closing:
        closing.callback(connection.pool.close)
        with connection.pool.stream("POST", url, headers=all_headers, content=body) as response:
            received = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers}
            if not httpx.codes.is_success(response.status):
                # A slow body must not delay the hold that the response asks for.
                asks_for_pause = response.status in _RETRY_AFTER_STATUSES and "retry-after" in received
                excerpt = "" if asks_for_pause else _excerpt(response, target, secrets)
                return Response(target.origin, response.status, received, excerpt)
            # A 204 must have no body. If it announces one, that could arrive in place of the next response.
            announces_body = received.get("content-length", "0") != "0" or "transfer-encoding" in received
            if not (response.status == HTTPStatus.NO_CONTENT and announces_body):
                connection.timed.deadline = min(deadline, time.monotonic() + _BODY_WAIT_S)
                _read_body(response)
        closing.pop_all()
    idle_connections.get().keep(connection)
    return Response(target.origin, response.status, received, "")


def _read_body(response: httpcore.Response) -> bytes:
    """Return the start of the body, ignoring read errors. httpcore closes the connection unless it has read all."""
    body = b""
    with contextlib.suppress(*_TRANSPORT_ERRORS):
        for chunk in response.iter_stream():
            body += chunk
            if len(body) >= MAX_READ_BYTES:
                break
    return body[:MAX_READ_BYTES]


def _without_secrets(text: str, secrets: Iterable[SecretStr]) -> str:
    for secret in secrets:
        text = text.replace(secret.get_secret_value().removeprefix(SECRET_PREFIX).rstrip("="), "***")
    return text


def _excerpt(response: httpcore.Response, target: Target, secrets: Iterable[SecretStr]) -> str:
    """Return the start of the body as one printable line."""
    text = _without_secrets(" ".join(_read_body(response).decode(errors="replace").split()), secrets)
    path, _, query = target.target.decode().partition("?")
    for part in (path, unquote(path), query, unquote(query)):  # Error pages repeat the URL, which may have a token.
        if len(part) > 1:
            text = text.replace(part, "***")
    return "".join(char if char.isprintable() else "?" for char in text[:_EXCERPT_CHARS])


class _CheckedBackend(httpcore.NetworkBackend):
    """Connects to one of the target's permitted addresses.

    It opens the tunnel and starts TLS itself, so that a failure of either leads to the next address. No part of the
    request has been sent by then. Once it has connected, it only connects to the same address again.
    """

    def __init__(self, target: Target, proxy: Proxy | None, connect_s: float, timed: TimedBackend) -> None:
        self._target = target
        self._proxy = proxy
        self._connect_s = connect_s
        self._timed = timed
        self._address = ""

    def connect_tcp(self, host: str, port: int, *_args: object, **_options: object) -> httpcore.NetworkStream:
        """Return a connection to the first address that works, or raise the error of the first address.

        Each address but the last has a share of the time. If the last one fails too, the first that ran out of time
        gets the rest, because it may only be slow.
        """
        deadline = self._timed.deadline
        if self._address:
            return self._connect(self._address, deadline)
        addresses = resolved_by(deadline, partial(addresses_of, host, port, self._target.allowed))
        equal_share_s = (deadline - time.monotonic()) / len(addresses)
        share_s = min(self._connect_s, max(equal_share_s, _MIN_SHARE_S))
        errors: dict[str, Exception] = {}
        for address in addresses:
            ready_by = deadline if address == addresses[-1] else time.monotonic() + share_s
            try:
                return self._connect(address, min(ready_by, deadline))
            except (httpcore.ConnectError, httpcore.ConnectTimeout) as error:
                errors[address] = error
        slow = [address for address in addresses[:-1] if isinstance(errors[address], httpcore.ConnectTimeout)]
        if slow and time.monotonic() < deadline:
            return self._connect(slow[0], deadline)
        raise errors[addresses[0]]

    def _connect(self, address: str, ready_by: float) -> httpcore.NetworkStream:
        timed = self._timed
        backend = timed if self._proxy is None else TunnelBackend(self._proxy, timed)
        deadline = timed.deadline
        timed.deadline = ready_by
        try:
            stream = backend.connect_tcp(address, self._target.port)
            if self._target.scheme == "https":
                with contextlib.ExitStack() as on_error:
                    on_error.callback(stream.close)
                    stream = stream.start_tls(ssl_context(), self._target.host)
                    on_error.pop_all()
        finally:
            timed.deadline = deadline
        self._address = address
        return stream
