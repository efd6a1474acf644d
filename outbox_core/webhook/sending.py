"""Send one POST to a public or allowed address, and map the response to an effect's outcome.

Time and reads are limited, and redirects and proxies are not used. To prevent DNS rebinding, the host is resolved once
and the connection uses the validated IP address. The Host header and TLS verification still use the host name.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import re
import socket
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import httpcore
import httpx
from standardwebhooks import Webhook

from outbox_core.common.limits import http_date
from outbox_core.errors import DefinitiveError, OutboxError, RetryLater

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from pydantic import SecretStr

MIN_RETRY_AFTER = timedelta(seconds=1)
MAX_RETRY_AFTER = timedelta(hours=1)
"""Retry-After is clamped to this range."""

_RETRYABLE = {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_EARLY, HTTPStatus.TOO_MANY_REQUESTS}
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
_WRITE_BYTES = 16 * 1024
_LAST_PORT = 65_535
_PORTS = {"http": 80, "https": 443}

_TRANSPORT_ERRORS = (httpcore.TimeoutException, httpcore.NetworkError, httpcore.ProtocolError)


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
    if status in _RETRY_AFTER_STATUSES and (delay := retry_after(response.headers, now)) is not None:
        raise RetryLater(delay, message)
    if HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in _RETRYABLE:
        raise DefinitiveError(message)
    raise NotDeliveredError(message)


def retry_after(headers: Mapping[str, str], now: datetime) -> timedelta | None:
    """Return the Retry-After delay, clamped to its range, or None if it is missing or invalid.

    A date is compared with the response's Date header, if present, to allow for clock skew.
    """
    text = headers.get("retry-after", "").strip()
    if _SECONDS.fullmatch(text):
        delay = MAX_RETRY_AFTER if len(text) > _MAX_DIGITS else timedelta(seconds=int(text))
    else:
        until = http_date(text)
        if until is None:
            return None
        delay = until - (http_date(headers.get("date", "")) or now)
    return max(MIN_RETRY_AFTER, min(delay, MAX_RETRY_AFTER))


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


def send(target: Target, headers: Mapping[str, str], body: bytes, *, connect_s: float, total_s: float) -> Response:
    """Post once and return the response, whatever its status.

    Raises NotDeliveredError if there is no response within `total_s` seconds (`connect_s` per connection), or
    DefinitiveError if the address is not allowed.
    """
    backend = _CheckedBackend(target.allowed, connect_s, time.monotonic() + total_s)
    url = httpcore.URL(scheme=target.scheme, host=target.host, port=target.port, target=target.target)
    try:
        with (
            httpcore.ConnectionPool(ssl_context=_ssl_context(), network_backend=backend) as pool,
            pool.stream("POST", url, headers=list(headers.items()), content=body) as response,
        ):
            excerpt = "" if 200 <= response.status < 300 else _excerpt(response)  # noqa: PLR2004 - HTTP success range
            response_headers = {
                name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers
            }
            return Response(target.origin, response.status, response_headers, excerpt)
    except _TRANSPORT_ERRORS as error:
        detail = " ".join(str(error).split())[:_EXCERPT_CHARS]
        raise NotDeliveredError(f"{target.origin}: {type(error).__name__}{': ' + detail if detail else ''}") from None


def _excerpt(response: httpcore.Response) -> str:
    """Return the start of the body as one printable line, ignoring read errors."""
    body = b""
    with contextlib.suppress(*_TRANSPORT_ERRORS):
        for chunk in response.iter_stream():
            body += chunk
            if len(body) >= MAX_READ_BYTES:
                break
    text = " ".join(body[:MAX_READ_BYTES].decode(errors="replace").split())
    return "".join(char if char.isprintable() else "?" for char in text[:_EXCERPT_CHARS])


@functools.cache
def _ssl_context() -> ssl.SSLContext:
    """Cache the context, which is slower to load than a request. Honours SSL_CERT_FILE and SSL_CERT_DIR."""
    return httpx.create_ssl_context()


class _CheckedBackend(httpcore.NetworkBackend):
    """Connects only to permitted addresses and applies one monotonic deadline to all I/O."""

    def __init__(self, allowed: Allowed, connect_s: float, deadline: float) -> None:
        self._inner = httpcore.SyncBackend()
        self._allowed = allowed
        self._connect_s = connect_s
        self._deadline = deadline

    def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[httpcore.SOCKET_OPTION] | None = None,
    ) -> httpcore.NetworkStream:
        """Connect to the first permitted address that is reachable."""
        del timeout
        failed: Exception | None = None
        for address in addresses_of(host, port, self._allowed):
            remaining = min(self._connect_s, _remaining(self._deadline, httpcore.ConnectTimeout))
            try:
                stream = self._inner.connect_tcp(address, port, remaining, local_address, socket_options)
            except (httpcore.ConnectError, httpcore.ConnectTimeout) as error:
                failed = error
            else:
                return _TimedStream(stream, self._deadline)
        raise failed or httpcore.ConnectError("no address")


class _TimedStream(httpcore.NetworkStream):
    """A stream with an overall deadline, which a slow peer cannot extend."""

    def __init__(self, inner: httpcore.NetworkStream, deadline: float) -> None:
        self._inner = inner
        self._deadline = deadline

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        del timeout
        return self._inner.read(max_bytes, _remaining(self._deadline, httpcore.ReadTimeout))

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        del timeout
        for start in range(0, len(buffer), _WRITE_BYTES):
            remaining = _remaining(self._deadline, httpcore.WriteTimeout)
            self._inner.write(buffer[start : start + _WRITE_BYTES], remaining)

    def close(self) -> None:
        self._inner.close()

    def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None
    ) -> httpcore.NetworkStream:
        del timeout
        remaining = _remaining(self._deadline, httpcore.ConnectTimeout)
        return _TimedStream(self._inner.start_tls(ssl_context, server_hostname, remaining), self._deadline)

    def get_extra_info(self, info: str) -> Any:  # noqa: ANN401 - inherited signature
        return self._inner.get_extra_info(info)


def _remaining(deadline: float, timed_out: type[httpcore.TimeoutException]) -> float:
    remaining = deadline - time.monotonic()
    if remaining <= 0:
        raise timed_out("out of time")
    return remaining
