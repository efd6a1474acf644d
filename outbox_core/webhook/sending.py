"""Send one POST with time and read limits, without redirects or proxies.

To prevent DNS rebinding, the host is resolved once and the connection uses the validated IP address. The Host header
and TLS verification still use the host name.
"""

from __future__ import annotations

import contextlib
import functools
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import httpcore
import httpx

from outbox_core.domain.errors import DefinitiveError
from outbox_core.webhook.addresses import Allowed, addresses_of
from outbox_core.webhook.verdict import Answer, NotDeliveredError

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterable, Mapping

MOST_READ_BYTES = 64 * 1024
MOST_URL_CHARS = 2_000
_EXCERPT_CHARS = 200
_WRITE_BYTES = 16 * 1024
_LAST_PORT = 65_535
_PORTS = {"http": 80, "https": 443}

_TRANSPORT_ERRORS = (httpcore.TimeoutException, httpcore.NetworkError, httpcore.ProtocolError)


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
        if parsed.scheme not in _PORTS or not parsed.host or len(url) > MOST_URL_CHARS:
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


def send(target: Target, headers: Mapping[str, str], body: bytes, *, connect_s: float, total_s: float) -> Answer:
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
            return Answer(target.origin, response.status, response_headers, excerpt)
    except _TRANSPORT_ERRORS as error:
        detail = " ".join(str(error).split())[:_EXCERPT_CHARS]
        raise NotDeliveredError(f"{target.origin}: {type(error).__name__}{': ' + detail if detail else ''}") from None


def _excerpt(response: httpcore.Response) -> str:
    """Return the start of the body as one printable line, ignoring read errors."""
    body = b""
    with contextlib.suppress(*_TRANSPORT_ERRORS):
        for chunk in response.iter_stream():
            body += chunk
            if len(body) >= MOST_READ_BYTES:
                break
    text = " ".join(body[:MOST_READ_BYTES].decode(errors="replace").split())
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
